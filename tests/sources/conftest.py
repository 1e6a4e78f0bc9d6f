import pytest

from sources.tracking import CACHE_DATABASE, Servers


@pytest.fixture
def start_servers(new_cluster, new_postgres):
    """A factory of `Servers`. Its arguments are lines of postgresql.conf."""

    def start(*settings):
        flags = ["--listeners=redis,kafka,admin", f"--cache-memory-databases={CACHE_DATABASE}"]
        # PostgreSQL needs no fsync, because only processes are killed.
        postgres = new_postgres("fsync = off", "deadlock_timeout = 20ms", "timezone = 'UTC'", *settings)
        return Servers(new_cluster(flags, proxied=False, size=1), postgres)

    return start
