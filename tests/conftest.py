"""Fixtures for the binary, clusters and peers. A missing peer is installed; if that fails, so does the test."""

import os
import signal
from contextlib import closing

import pytest

from support import install
from support.binary import triune_binary
from support.cluster import Cluster, free_ports
from support.fixtures import exit_stack
from support.postgres import Postgres

pytest_plugins = ["support.plugin"]


@pytest.fixture(scope="session", autouse=True)
def _environment():
    """Provides the command-line clients, and makes SIGTERM stop the servers as Ctrl-C does."""
    install.programs(*install.COMMAND_LINE_CLIENTS)
    os.environ["PATH"] += ":/usr/sbin"
    signal.signal(signal.SIGTERM, signal.default_int_handler)


@pytest.fixture(scope="session")
def binary(request):
    """The path in TRIUNE. By default a debug build, or a release build if a `long` test is selected."""
    has_long_tests = any(item.get_closest_marker("long") for item in request.session.items)
    return triune_binary("release" if has_long_tests else "dev")


@pytest.fixture
def enter(request, binary):
    """A function that enters a context manager, such as a subclass of `Cluster`, until the test ends."""
    with exit_stack(request) as stack:
        yield stack.enter_context


@pytest.fixture
def new_cluster(enter):
    """A factory with the arguments of `Cluster`. The test starts the members."""
    return lambda *arguments, **options: enter(Cluster(*arguments, **options))


@pytest.fixture
def cluster(new_cluster):
    """Three members without proxies. The test starts them."""
    return new_cluster(proxied=False)


@pytest.fixture
def ports():
    """An iterator of free ports, which stay reserved until the test ends."""
    with closing(free_ports()) as ports:
        yield ports


@pytest.fixture
def postgres_version():
    """A test overrides this by parametrization."""
    return "system"


@pytest.fixture
def postgres_bin(postgres_version):
    return install.postgres(postgres_version)


@pytest.fixture
def new_postgres(ports, enter, postgres_bin):
    """A factory of running PostgreSQL servers. Its arguments are lines of postgresql.conf."""

    def start(*settings, standbys=0):
        return enter(Postgres([next(ports) for _ in range(1 + standbys)], settings, postgres_bin))

    return start


@pytest.fixture
def postgres(new_postgres):
    """A running PostgreSQL server with default settings."""
    return new_postgres()


@pytest.fixture(scope="session")
def mariadb():
    install.mariadb()


@pytest.fixture(scope="session")
def debezium():
    return install.debezium()


@pytest.fixture(scope="session")
def kafka_jars():
    """The directory of Apache Kafka's Java client."""
    return install.kafka_java_client()


@pytest.fixture
def add_to_path(monkeypatch):
    """A function that puts a directory first in PATH until the test ends, and returns it."""

    def add(directory):
        monkeypatch.setenv("PATH", str(directory), prepend=os.pathsep)
        return directory

    return add


@pytest.fixture
def etcd_bin(add_to_path):
    """Puts the reference etcd in PATH. Its etcdctl is newer than the system's."""
    return add_to_path(install.etcd())


@pytest.fixture
def go_bin(add_to_path):
    return add_to_path(install.go())


@pytest.fixture
def kubernetes_bin(add_to_path):
    """Puts Kubernetes' servers, kubectl and Helm in PATH."""
    return add_to_path(install.kubernetes())
