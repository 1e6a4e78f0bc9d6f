"""Staleness stays bounded behind any number of invalidations, because they wait for room for their marks."""

import pytest
from redis import ResponseError

from commit.stores import FLAGS, Stores, connect_application

pytestmark = pytest.mark.gate

FULL = "too many keys were invalidated recently"


def start(new_cluster, window, postgres=None, bytes_max=256 << 10):
    """By default the member has room for about 1,400 marks."""
    flags = [f"--cache-invalidation-window={window}", f"--limit-override=cache.invalidation_bytes_max={bytes_max}"]
    cluster = new_cluster([*FLAGS, *flags], proxied=False, size=1)
    if postgres:
        cluster.add_source(postgres)
    cluster.start_all()
    return Stores(cluster, postgres)


def stale_value_expires(redis, key):
    return 0 < redis.pipeline().set(key, "stale").pttl(key).execute()[1] <= 1000


def test_bulk_requests_are_rejected_before_small_ones(new_cluster):
    redis = start(new_cluster, "1h").redis

    def fill(prefix, size):
        """Returns the number of requests that are accepted."""
        for request in range(100):
            try:
                redis.execute_command("INVALIDATE", *(f"{prefix}:{request}:{number}" for number in range(size)))
            except ResponseError as error:
                assert FULL in str(error)
                return request
        pytest.fail("no request is rejected")

    assert fill("bulk", 101) > 0
    assert fill("small", 100) > 0
    assert fill("single", 1) == 0
    assert stale_value_expires(redis, "bulk:0:0")


def test_source_waits_for_room(new_cluster, postgres):
    stores = start(new_cluster, "3s", postgres)
    stores.redis.set("row:2999", "old")
    with connect_application(postgres) as sql:
        for first in range(0, 3000, 1000):
            sql.execute(f"SELECT triune.invalidate(0, 'row:' || n) FROM generate_series({first}, {first + 999}) n")
            if first == 0:
                stores.catch_up()
    stores.cluster.until("the second thousand is applied", lambda: stale_value_expires(stores.redis, "row:1999"))
    assert stale_value_expires(stores.redis, "row:0")
    stores.catch_up()
    assert stores.redis.get("row:2999") is None
    assert postgres.sql("SELECT reason FROM triune.rejected") == []


def test_old_values_do_not_wait_for_room(new_cluster, postgres):
    # The last quarter of the table must be larger than one batch.
    stores = start(new_cluster, "1h", postgres, bytes_max=4 << 20)
    stores.redis.mset({"row:25000": "old", "single": "old"})
    postgres.sql("SELECT triune.invalidate(0, 'row:' || n) FROM generate_series(1, 25000) n")
    postgres.sql("SELECT triune.invalidate(0, 'single')")
    stores.cluster.until("both are deleted", lambda: stores.redis.exists("row:25000", "single") == 0)
    assert stale_value_expires(stores.redis, "row:1")
    assert stale_value_expires(stores.redis, "single")
