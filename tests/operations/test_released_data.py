"""This build reads the data directories, the backup and the archive of each release."""

import shutil

import pytest

from operations.released_data import NAMES, RELEASES, check_contents, new_cluster, run, triune, unpack
from support.isolation import PRIVATE_NETWORK


@pytest.mark.gate
@pytest.mark.isolated(*PRIVATE_NETWORK)
@pytest.mark.parametrize("fixture", RELEASES, ids=lambda path: path.name)
def test_contents(binary, fixture):
    with new_cluster() as cluster:
        unpack(fixture, cluster)
        cluster.start_all()
        check_contents(fixture, cluster, "the data directory")
        # A restored cluster is a new one, and has no name.
        assert triune(cluster, "cluster-name") == "fixture\n"
        for what, source in ("the backup", fixture / "backup"), ("the archive", cluster.directory / "archive"):
            cluster.stop(*NAMES)
            for name in NAMES:
                shutil.rmtree(cluster.directory / name)
                run(binary, "restore", source, "--exact", f"--data-dir={cluster.directory / name}")
            cluster.start_all()
            check_contents(fixture, cluster, what)
