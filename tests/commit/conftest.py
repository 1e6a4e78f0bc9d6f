import itertools

import pytest

from commit.stores import FLAGS, Stores
from support import install
from support.cluster import Cluster
from support.fixtures import exit_stack
from support.postgres import Postgres

NUMBERS = itertools.count()


@pytest.fixture(scope="package")
def stores(request, binary):
    """Three members that read a database. The cache's slots and the topics are in two data groups."""
    with exit_stack(request) as stack:
        cluster = stack.enter_context(Cluster(FLAGS, proxied=False))
        postgres = stack.enter_context(Postgres([next(cluster.free_ports)], ["fsync = off"], install.postgres()))
        cluster.add_source(postgres)
        cluster.start_all(data_groups=2)
        cluster.spread_slots()
        yield Stores(cluster, postgres)


@pytest.fixture
def name(stores):
    """The name of an empty topic, which the test also uses for its keys, ids and consumer group."""
    name = f"test{next(NUMBERS)}"
    stores.create_topic(name)
    return name
