"""The cache's limits on connections, replies, memory and work. scale/test_redis_sizes.py has more on requests."""

import pytest

from limits.helpers import KIB, MIB, await_usage, redis_client, rejected, start

pytestmark = pytest.mark.long


def test_input_size(cluster):
    """The commands that a MULTI has queued count as input.

    `--maxmemory` would close the connection earlier on a small machine.
    """
    redis = redis_client(cluster, start(cluster, "--maxmemory=0")).client()
    redis.execute_command("MULTI")
    value = bytes(MIB - KIB)
    for _ in range(1_024):
        assert redis.echo(value) == b"QUEUED"
    with rejected("Connection"):
        redis.echo(value * 2)


def test_reply_size(cluster):
    redis = redis_client(cluster, start(cluster))
    value = bytes(MIB - KIB)
    redis.set("k", value)
    assert redis.mget(["k"] * 512) == [value] * 512


def test_script_reply_size(cluster):
    redis = redis_client(cluster, start(cluster))
    script = "local t = {} for i = 1, ARGV[2] do t[i] = ARGV[1] end return t"
    value = bytes(MIB - KIB)
    assert redis.eval(script, 0, value, 256) == [value] * 256
    with rejected("256 MiB"):
        redis.eval(script, 0, value, 258)


def test_subscriber_backlog(cluster):
    redis = redis_client(cluster, start(cluster))
    subscriber = redis.pubsub()
    subscriber.subscribe("c")
    messages = subscriber.listen()
    assert next(messages)["type"] == "subscribe"
    value = bytes(MIB - KIB)
    for _ in range(32):
        assert redis.publish("c", value) == 1
    for _ in range(32):
        assert next(messages)["data"] == value


def test_string_growth(cluster):
    redis = redis_client(cluster, start(cluster))
    redis.set("k", bytes(64 * MIB - KIB))
    assert redis.append("k", bytes(KIB)) == 64 * MIB
    bits = 8 * 64 * MIB
    assert redis.setbit("k", bits - 1, 1) == 0
    assert redis.execute_command("BITFIELD", "k", "SET", "u8", bits - 8, 0) == [1]
    for command in ["APPEND", "k", "x"], ["SETRANGE", "k", 64 * MIB, "x"], ["SETBIT", "k", bits, 1]:
        with rejected("exceeds"):
            redis.execute_command(*command)


def test_swapdb_keys(cluster):
    redis = redis_client(cluster, start(cluster))
    for first in range(0, 80_000, 10_000):
        redis.mset(dict.fromkeys(range(first, first + 10_000), "v"))
    redis.swapdb(0, 1)
    assert redis.dbsize() == 0
    redis.mset(dict.fromkeys(range(20_000), "v"))
    with rejected("would block the log"):
        redis.swapdb(0, 1)


def test_swapdb_size(cluster):
    redis = redis_client(cluster, start(cluster))
    for number in range(165):
        redis.set(number, bytes(1_000_000))
    redis.swapdb(0, 1)
    assert redis.dbsize() == 0


def test_xreadgroup_entries(cluster):
    redis = redis_client(cluster, start(cluster))
    redis.xgroup_create("k", "g", mkstream=True)
    for _ in range(30):
        redis.eval("for _ = 1, 10000 do redis.call('xadd', KEYS[1], '*', 'f', 'v') end", 1, "k")
    redis.xreadgroup("g", "c", {"k": ">"})
    assert redis.xpending("k", "g")["pending"] == 300_000


@pytest.mark.timed
def test_largest_request_size(cluster):
    redis = redis_client(cluster, start(cluster, "--cache-request-size-max=128MiB"))
    value = bytes(128 * MIB - 100)
    redis.set("k", value)
    with rejected("request is too large"):
        redis.set("k", bytes(128 * MIB))
    for member in cluster.members:
        assert redis_client(cluster, member).get("k") == value


def test_cached_scripts(single):
    redis = redis_client(single, start(single))

    def load(number):
        return redis.script_load(f"return {number}".ljust(MIB - KIB))

    hashes = [load(number) for number in range(32)]
    assert all(redis.script_exists(*hashes))
    load(32)
    assert redis.script_exists(*hashes) == [False] * 16 + [True] * 16


def test_tracked_keys(single):
    redis = redis_client(single, start(single)).client()
    redis.client_tracking_on()
    for number in range(256):
        redis.get(str(number).ljust(MIB - KIB))
    await_usage(single, 0, "cache.tracking_bytes_max", 256 * (MIB - KIB))


def test_fill_tokens(single):
    redis = redis_client(single, start(single))

    def miss(number):
        return redis.execute_command("FILL.GET", str(number).ljust(64 * KIB - 200), 3_600_000, 0)

    for number in range(256):
        assert miss(number)[1]
    assert miss(256) is None


def test_invalidated_keys(single):
    redis = redis_client(single, start(single, "--cache-invalidation-window=1h"))
    keys = [f"{number:03}".ljust(64 * KIB - 200) for number in range(514)]
    # The request that crosses the limit is still accepted.
    for key in keys[:-1]:
        redis.execute_command("INVALIDATE", key)
    with rejected("too many keys were invalidated recently"):
        redis.execute_command("INVALIDATE", keys[-1])
    assert redis.pipeline().set(keys[0], "v").ttl(keys[0]).execute()[1] == 1


def test_script_function_arguments(single):
    """The four functions that have this limit share one check."""
    redis = redis_client(single, start(single))
    script = "local t = {} for i = 1, ARGV[2] do t[i] = ARGV[1] end return string.format('', unpack(t))"
    assert redis.eval(script, 0, bytes(MIB), 256) == b""
    with rejected("exceed 256 MiB"):
        redis.eval(script, 0, bytes(MIB), 257)


def test_script_growth(single):
    redis = redis_client(single, start(single, "--maxmemory=16MiB"))
    redis.set("k", bytes(MIB - KIB))
    script = "for i = 1, 200 do if redis.pcall('copy', 'k', i) ~= 1 then return end end"
    redis.eval(script, 0)
    # The write that crosses the limit is still accepted.
    assert redis.dbsize() in (16 + 128, 16 + 128 + 1)


def test_default_maxmemory(single):
    redis = redis_client(single, start(single, "--memory-budget=1GiB"))
    value = bytes(MIB - KIB)
    # The write that crosses the limit is still accepted.
    for number in range(256 + 1):
        redis.set(number, value)
    with rejected("maxmemory"):
        redis.set("more", value)


def test_script_work(single):
    """Each LREM searches 16 MB, which counts as 1,000 of the 8 times 500,000."""
    redis = redis_client(single, start(single))
    redis.rpush("k", *[bytes(1_000_000)] * 16)
    script = "for _ = 1, ARGV[1] do redis.call('rpush', 'k', 'v') redis.call('lrem', 'k', 0, 'v') end"
    redis.eval(script, 0, 3_990)
    with rejected("would block the log"):
        redis.eval(script, 0, 4_010)
