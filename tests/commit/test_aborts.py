"""A transaction across the stores aborts on any error of any step. A plain MULTI stays as in Redis."""

import pytest
from redis import ResponseError

from commit.stores import multi, txn_exec

pytestmark = pytest.mark.gate

# With these, a transaction has cache keys in each group.
TAGS = "abcdefgh"


@pytest.mark.parametrize("send", [multi, txn_exec])
@pytest.mark.parametrize("tags", ["a", TAGS], ids=["one-group", "all-groups"])
def test_failed_step_changes_nothing_and_spends_no_id(stores, name, send, tags):
    jobs, counters = f"{{a}}{name}:jobs", [f"{{{tag}}}{name}" for tag in tags]
    order = [
        ["TXN.ONCE", name, 600],
        ["KV.PUT", name, "paid"],
        *(["INCR", counter] for counter in counters),
        ["LPUSH", jobs, "ship"],
        ["MQ.PRODUCE", name, "key", "paid"],
    ]
    stores.redis.set(jobs, "a string")
    with pytest.raises(ResponseError, match=r'discarded because of: REJECTED LPUSH ".*jobs" failed: WRONGTYPE'):
        send(stores.redis, *order)
    assert (stores.key(name), stores.redis.exists(*counters), stores.values(name)) == (None, 0, [])

    stores.redis.delete(jobs)
    assert send(stores.redis, *order)
    assert (stores.key(name), stores.values(name)) == (b"paid", [b"paid"])
    assert stores.redis.mget(counters) == [b"1"] * len(tags)


def test_error_that_an_earlier_step_causes(stores, name):
    stores.redis.set(name, 1, ex=600)
    with pytest.raises(ResponseError, match="REJECTED INCR .* failed: .*not an integer"):
        multi(stores.redis, ["KV.PUT", name, "v"], ["SET", name, "text"], ["INCR", name])
    assert (stores.key(name), stores.redis.get(name)) == (None, b"1")
    assert stores.redis.ttl(name) > 0


def test_txn_exec_aborts_with_only_cache_commands(stores, name):
    with pytest.raises(ResponseError, match="REJECTED LPUSH"):
        txn_exec(stores.redis, ["SET", name, "v"], ["LPUSH", name, "v"])
    assert not stores.redis.exists(name)


def test_plain_multi_stays_as_in_redis(stores, name):
    replies = multi(stores.redis, ["SET", name, "v"], ["LPUSH", name, "v"], ["APPEND", name, "w"])
    assert "WRONGTYPE" in str(replies[1])
    assert stores.redis.get(name) == b"vw"


def test_script_aborts_unless_it_catches_the_error(stores, name):
    def run(call):
        script = f"redis.call('set', KEYS[1], 'v') redis.{call}('lpush', KEYS[1], 'v') return 1"
        return multi(stores.redis, ["KV.PUT", name, call], ["EVAL", script, 1, name])

    with pytest.raises(ResponseError, match="REJECTED.*WRONGTYPE"):
        run("call")
    assert (stores.key(name), stores.redis.get(name)) == (None, None)
    assert run("pcall")[1] == 1
    assert (stores.key(name), stores.redis.get(name)) == (b"pcall", b"v")


def test_reserved_keys(stores, name):
    stores.redis.set(name, "a string")
    puts = [f"put {name} paid", f"put .triune/cache/0;command=lpush/{name} ship", f"put .triune/mq/{name}//key paid"]
    with pytest.raises(RuntimeError, match="WRONGTYPE"):
        stores.etcd_txn([], puts)
    assert (stores.key(name), stores.values(name)) == (None, [])


def test_sql_transaction_is_rejected_whole_but_invalidates(stores, name):
    stores.redis.mset({f"{name}:jobs": "a string", f"{name}:row": "stale"})
    stores.postgres.sql(f"""
        SELECT triune.put('{name}', 'paid'), triune.redis(0, 'INCR', '{name}:count');
        SELECT triune.invalidate(0, '{name}:row'), triune.redis(0, 'LPUSH', '{name}:jobs', 'ship');
        SELECT triune.publish('{name}', 'key', 'paid');
    """)
    stores.postgres.sql(f"SELECT triune.publish('{name}', 'key', 'next')")
    stores.catch_up()
    assert (stores.key(name), stores.values(name)) == (None, [b"next"])
    assert not stores.redis.exists(f"{name}:count", f"{name}:row")
    rejected = stores.postgres.sql("SELECT command FROM triune.rejected_calls WHERE reason LIKE '%WRONGTYPE%'")
    assert {"KV.PUT", "INCR", "LPUSH", "MQ.PRODUCE"} <= {command for [command] in rejected}

    stores.redis.delete(f"{name}:jobs")
    stores.triune("source retry shop")
    stores.catch_up()
    assert (stores.key(name), stores.values(name)) == (b"paid", [b"next", b"paid"])
    assert (stores.redis.get(f"{name}:count"), stores.redis.llen(f"{name}:jobs")) == (b"1", 1)
