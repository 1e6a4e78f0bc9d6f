"""This build reads the data directories, the backup and the archive of each release.

Of a release that ran with several global groups, it reads only the backup.
"""

import subprocess

import pytest

from operations import released_data
from operations.released_data import NAMES, RELEASES, check_contents, new_cluster, restore, triune, unpack
from support.cluster import TIMEOUT_SECONDS
from support.isolation import PRIVATE_NETWORK

pytestmark = [pytest.mark.isolated(*PRIVATE_NETWORK), pytest.mark.usefixtures("binary")]

each_release = pytest.mark.parametrize("fixture", RELEASES, ids=lambda path: path.name)


def check_backup(fixture, members):
    with new_cluster(members) as cluster:
        restore(fixture / "backup", cluster)
        cluster.start_all()
        check_contents(fixture, cluster, "the backup")


def check_directories_and_archive(fixture):
    with new_cluster() as cluster:
        unpack(fixture, cluster)
        cluster.start_all()
        check_contents(fixture, cluster, "the data directory")
        # A restored cluster is a new one, and has no name.
        assert triune(cluster, "cluster-name") == "fixture\n"
        cluster.stop(*NAMES)
        restore(cluster.directory / "archive", cluster)
        cluster.start_all()
        check_contents(fixture, cluster, "the archive")


def check_both_are_rejected(fixture):
    """The error must advise a backup, which the old release can take only if its files are unchanged."""

    def files():
        return {path: path.read_bytes() for path in cluster.data_dir(0).rglob("*") if path.is_file()}

    with new_cluster() as cluster:
        unpack(fixture, cluster)
        before = files()
        cluster.start(0)
        status = cluster.processes["m0"].wait(TIMEOUT_SECONDS)
        cluster.stop("m0")
        assert files() == before

        command = [cluster.binary, "restore", cluster.directory / "archive", f"--data-dir={cluster.directory}/new"]
        restored = subprocess.run(command, capture_output=True, text=True, timeout=TIMEOUT_SECONDS)
        for code, error in (status, cluster.log("m0").splitlines()[-1]), (restored.returncode, restored.stderr):
            assert code == 1, error
            assert all(word in error for word in ("groups", "backup", "restore")), error


@each_release
@pytest.mark.case("gate", members=5)
@pytest.mark.case("long", members=3)
@pytest.mark.case("long", members=1)
def test_backup(fixture, members):
    check_backup(fixture, members)


@each_release
@pytest.mark.long
def test_restored_cluster_has_a_backup_and_an_archive(fixture):
    with new_cluster() as cluster:
        archive, backup = cluster.directory / "archive", cluster.directory / "backup"
        archive.mkdir()
        restore(fixture / "backup", cluster)
        cluster.flags += [f"--archive={archive}"]
        cluster.start_all()
        check_contents(fixture, cluster, "the backup")
        triune(cluster, f"backup {backup}")
        listing = [cluster.binary, "archive", "list", archive]
        cluster.until(
            "the archive has a restore point",
            lambda: (
                " restore " in subprocess.run(listing, capture_output=True, text=True, timeout=TIMEOUT_SECONDS).stdout
            ),
        )
        cluster.flags.pop()
        for source in archive, backup:
            cluster.stop(*NAMES)
            restore(source, cluster)
            cluster.start_all()
            check_contents(fixture, cluster, f"the restored cluster's {source.name}")


@each_release
@pytest.mark.gate
def test_directories_and_archive(fixture):
    if released_data.has_global_groups(fixture):
        check_both_are_rejected(fixture)
    else:
        check_directories_and_archive(fixture)


@pytest.mark.long
def test_fixture_of_this_build(tmp_path):
    """tests/make_fixture.py runs only for a release, which is too late to find that it is broken."""
    fixture = tmp_path / "unreleased"
    released_data.make(fixture)
    check_directories_and_archive(fixture)
    check_backup(fixture, members=5)
