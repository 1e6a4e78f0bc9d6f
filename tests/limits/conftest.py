import gc
import resource
from contextlib import contextmanager

import pytest

from support.cluster import Cluster


@pytest.fixture(autouse=True)
def _open_files_limit():
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
    yield
    # Clients in reference cycles still hold thousands of sockets.
    gc.collect()
    resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))


@contextmanager
def surviving(size):
    with Cluster(proxied=False, size=size) as cluster:
        yield cluster
        cluster.await_ready()


@pytest.fixture
def cluster(enter):
    """Three members, which the test starts. All must still be ready at its end."""
    return enter(surviving(3))


@pytest.fixture
def single(enter):
    """The same with one member, for a limit that does not depend on replication."""
    return enter(surviving(1))
