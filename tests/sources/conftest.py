import itertools
from contextlib import closing
from functools import cache

import pytest

from sources.source import MEMBER_FLAGS, POSTGRES_SETTINGS, Application, Source
from sources.tracking import Servers
from support import install
from support.cluster import Cluster
from support.fixtures import exit_stack
from support.postgres import Postgres

APPLICATION_NUMBERS = itertools.count()


@pytest.fixture
def start_servers(new_cluster, new_postgres):
    """A factory of `Servers`. Its arguments are lines of postgresql.conf."""

    def start(*settings):
        postgres = new_postgres(*POSTGRES_SETTINGS, *settings)
        return Servers(new_cluster(MEMBER_FLAGS, proxied=False, size=1), postgres)

    return start


@pytest.fixture(scope="package")
def source_on(request, binary):
    """A function that returns the shared `Source` for a version of PostgreSQL."""
    with exit_stack(request) as stack:

        @cache
        def start(version):
            cluster = stack.enter_context(Cluster(MEMBER_FLAGS, proxied=False, size=1))
            postgres = Postgres([next(cluster.free_ports)], POSTGRES_SETTINGS, install.postgres(version))
            return Source(cluster, stack.enter_context(postgres))

        yield start


@pytest.fixture
def source(source_on, postgres_version):
    return source_on(postgres_version)


@pytest.fixture
def app(source):
    with closing(Application(source, f"app{next(APPLICATION_NUMBERS)}")) as app:
        yield app
