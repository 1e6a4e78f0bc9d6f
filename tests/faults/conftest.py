import pytest

from support import install
from support.buckets import Server


@pytest.fixture
def start_object_store(add_to_path):
    """A function that starts an S3 server with an empty bucket, as a process of a cluster."""

    def start(cluster, kind):
        add_to_path(install.object_stores())
        server = Server(cluster, kind)
        server.create()
        return server

    return start
