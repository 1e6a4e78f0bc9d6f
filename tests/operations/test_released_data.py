"""This build reads the data directories, the backup and the archive of each release, and of itself."""

import subprocess

import psycopg
import pytest
from confluent_kafka import ShareConsumer

from operations import killed_members, released_data
from operations.released_data import (
    NAMES,
    RELEASE_0_4,
    RELEASES,
    check_contents,
    new_cluster,
    redis,
    restore,
    triune,
    unpack,
)
from support.cluster import TIMEOUT_SECONDS
from support.isolation import PRIVATE_NETWORK
from support.postgres import migration

pytestmark = [pytest.mark.isolated(*PRIVATE_NETWORK), pytest.mark.usefixtures("binary")]

# None stands for this build. That also tests tests/make_fixture.py, which otherwise runs only for a release.
each_release = pytest.mark.parametrize(
    "release", [*RELEASES, None], ids=lambda path: path.name if path else "unreleased"
)


def fixture_of(release, tmp_path):
    if release:
        return release
    fixture = tmp_path / "unreleased"
    released_data.make(fixture)
    return fixture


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


@each_release
@pytest.mark.gate
def test_directories_archive_and_backup(release, tmp_path):
    fixture = fixture_of(release, tmp_path)
    check_directories_and_archive(fixture)
    check_backup(fixture, members=5)


@pytest.fixture
def database_url(new_postgres):
    return killed_members.socket_url(new_postgres(*killed_members.POSTGRES_SETTINGS))


@pytest.mark.case("gate", members=1)
@pytest.mark.case("long", members=3)
@pytest.mark.case("long", members=5)
def test_backup_of_0_4(members):
    check_backup(RELEASE_0_4, members)


@pytest.mark.gate
def test_backup_of_0_4_with_jobs_delays_and_a_source(database_url):
    """0.4.0 wrote it with two data groups, a sharded database 0, and an open transaction in partition 1 of `orders`."""
    with new_cluster(1) as cluster, psycopg.connect(database_url, autocommit=True) as database:
        restore(RELEASE_0_4 / "more.backup", cluster)
        database.execute(migration())
        cluster.flags.append(f"--source=shop={database_url}")
        cluster.start_all()

        once = ["MULTI", "TXN.ONCE order-17 60", "SET order:17 twice", "EXEC"]
        assert "COMMITTED" in redis(cluster, once)
        assert redis(cluster, ["KV.GET order/17"]).count('"paid"') == 1
        replies = redis(cluster, ["AUTH anna secret", "GET order:17", "GET other"]).splitlines()
        assert replies[:2] == ['"OK"', '"paid"']
        assert "NOPERM" in replies[2]
        assert triune(cluster, "consume later") == "in 2100\n"

        worker = ShareConsumer({"bootstrap.servers": cluster.addresses("kafka")[0], "group.id": "jobs"})
        worker.subscribe(["jobs"])
        jobs = cluster.until("the unfinished job arrives", lambda: list(worker.poll(1)))
        assert [job.value() for job in jobs] == [b"released"]
        worker.close()

        cluster.until("the source stops at the new schema", lambda: "stopped" in triune(cluster, "source list"))
        triune(cluster, "source resume shop")
        database.execute("SELECT triune.publish('orders', 'key', 'sql 3', partition => 0)")
        cluster.until("the source continues", lambda: "sql 3" in triune(cluster, "consume orders"))
        assert triune(cluster, "consume orders").splitlines() == [f"sql {n}" for n in range(4)]


@pytest.mark.parametrize("release", RELEASES, ids=lambda path: path.name)
@pytest.mark.gate
def test_members_that_were_killed_at_different_entries_agree(release, database_url):
    killed_members.check(release / "killed", database_url)


@pytest.mark.long
def test_killed_members_of_this_build_agree(tmp_path, database_url):
    killed_members.make(tmp_path / "killed", database_url)


@each_release
@pytest.mark.long
def test_backup_on_few_members(release, tmp_path):
    fixture = fixture_of(release, tmp_path)
    for members in 1, 3:
        check_backup(fixture, members)


@each_release
@pytest.mark.long
def test_restored_cluster_has_a_backup_and_an_archive(release, tmp_path):
    fixture = fixture_of(release, tmp_path)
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
