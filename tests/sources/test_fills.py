"""An invalidation from SQL revokes a fill token, so a reader that has loaded the old row cannot cache it."""

import pytest

from sources.source import CACHE_DATABASE


@pytest.mark.gate
def test_invalidation_revokes_token(start_servers):
    servers = start_servers()
    with servers.cache() as cache:

        def miss(key):
            _, token = cache.execute_command("FILL.GET", key, 3_600_000, 0)
            return token

        revoked = miss("changed")
        kept = miss("unchanged")
        # The key is missing, so there is no value to delete.
        servers.postgres.sql(f"SELECT triune.invalidate({CACHE_DATABASE}, 'changed')")
        servers.await_source()

        assert cache.execute_command("FILL.SET", "changed", revoked, "stale") == 0
        assert cache.execute_command("FILL.SET", "unchanged", kept, "old") == 1
        assert cache.execute_command("FILL.SET", "changed", miss("changed"), "new") == 1
        assert cache.mget("changed", "unchanged") == ["new", "old"]
