import pytest

from faults.regions import Regions
from support import install
from support.buckets import Server
from support.cluster import SIZE


@pytest.fixture
def start_object_store(add_to_path):
    """A function that starts an S3 server with an empty bucket, as a process of a cluster."""

    def start(cluster, kind):
        add_to_path(install.object_stores())
        server = Server(cluster, kind)
        server.create()
        return server

    return start


@pytest.fixture
def new_regions(enter, start_object_store):
    """A factory of `Regions`."""

    def create(store="minio", data_groups=0, size=SIZE):
        regions = Regions(enter, data_groups, size)
        if store != "directory":
            regions.use_server(start_object_store(regions.primary, store))
        return regions

    return create
