"""A retry with the same id, user and commands gets the reply of the first attempt."""

import pytest
from redis import Redis, ResponseError

from commit.lossy_proxy import LossyProxy
from commit.stores import FLAGS, Stores, multi, txn_exec
from support import HOST
from support.cluster import MEMBERS

pytestmark = pytest.mark.gate

OTHER_REQUEST = "REJECTED the id was used by another user, or for other commands"


def order(name, tags="abcdefgh"):
    """By default it has cache keys in each group, and each of them gives another reply."""
    counters = (["INCRBY", f"{{{tag}}}{name}", amount] for amount, tag in enumerate(tags, 1))
    return [["TXN.ONCE", name, 600], ["KV.PUT", name, "paid"], *counters, ["MQ.PRODUCE", name, "key", "paid"]]


def test_retry_of_redis_py_is_invisible(stores, name, enter):
    proxy = enter(LossyProxy(stores.cluster, drops=lambda number: number == 0))
    with Redis(HOST, proxy.port) as redis:
        pipeline = redis.pipeline()
        for command in order(name, "a"):
            pipeline.execute_command(*command)
        replies = pipeline.execute()
    assert proxy.dropped == 1
    assert replies[2:] == [1, [0, 0]]
    assert stores.values(name) == [b"paid"]


@pytest.mark.parametrize("send", [multi, txn_exec])
@pytest.mark.parametrize("tags", ["", "a", "abcdefgh"], ids=["no-cache-key", "one-group", "all-groups"])
def test_first_reply_at_any_member(stores, name, send, tags):
    first = send(stores.redis, *order(name, tags))
    assert [send(stores.redis_at(member), *order(name, tags)) for member in MEMBERS] == [first] * len(MEMBERS)
    assert stores.values(name) == [b"paid"]


def test_id_is_checked_before_other_guards(stores, name):
    commands = ["TXN.ONCE", name, 600], ["KV.CHECK", name, "MOD", 0], ["KV.PUT", name, "paid"]
    first = multi(stores.redis, *commands)
    assert first
    assert multi(stores.redis, *commands) == first


def test_failed_guard_spends_no_id(stores, name):
    commands = ["TXN.ONCE", name, 600], ["KV.CHECK", name, "MOD", 0], ["INCR", name]
    stores.redis.execute_command("KV.PUT", name, "taken")
    assert multi(stores.redis, *commands) is None
    stores.redis.execute_command("KV.DEL", name)
    assert multi(stores.redis, *commands)[2] == 1


def test_retry_does_not_publish_again(stores, name):
    with stores.redis_at(1).pubsub() as subscriber:
        subscriber.subscribe(name)
        assert subscriber.get_message(timeout=30)["type"] == "subscribe"
        first, second = (multi(stores.redis, *order(name), ["PUBLISH", name, "paid"]) for _ in range(2))
        stores.redis.publish(name, "end")
        assert [subscriber.get_message(timeout=30)["data"] for _ in range(2)] == [b"paid", b"end"]
    # The message is not part of the commit, so its reply counts the receivers of each attempt.
    assert (second[:-1], first[-1], second[-1]) == (first[:-1], 1, 0)


def test_other_commands_get_an_error(stores, name):
    multi(stores.redis, *order(name))
    with pytest.raises(ResponseError, match=OTHER_REQUEST):
        multi(stores.redis, *order(name), ["SET", name, "more"])
    assert (stores.redis.get(name), stores.values(name)) == (None, [b"paid"])


def test_other_user_gets_an_error(new_cluster):
    cluster = new_cluster(FLAGS, proxied=False, size=1)
    cluster.start_all()
    stores = Stores(cluster)
    for user in "root", "ann", "bob":
        stores.etcdctl("user", "add", f"{user}:password-of-{user}")
        stores.etcdctl("user", "grant-role", user, "root")
    stores.etcdctl("auth", "enable")
    ann, bob = (stores.redis_at(0, f"{user}:password-of-{user}@") for user in ("ann", "bob"))
    commands = ["TXN.ONCE", "id", 600], ["INCR", "count"]
    first = multi(ann, *commands)
    with pytest.raises(ResponseError, match=OTHER_REQUEST):
        multi(bob, *commands)
    assert multi(ann, *commands) == first


def test_reply_that_is_too_large_to_keep(stores, name):
    stores.redis.set(f"{name}:large", bytes(65 << 10))
    commands = *order(name), ["GET", f"{name}:large"]
    assert len(multi(stores.redis, *commands)[-1]) == 65 << 10
    with pytest.raises(ResponseError, match="^COMMITTED .*already committed"):
        multi(stores.redis, *commands)
    assert stores.values(name) == [b"paid"]


def test_first_reply_after_a_failover_and_a_restart(stores, name):
    cluster = stores.cluster
    first = multi(stores.redis, *order(name))
    leader = cluster.leader()
    cluster.stop(f"m{leader}")
    try:
        for group in 0, *cluster.data_group_ids:
            cluster.leader(group)
        assert multi(stores.redis_at((leader + 1) % len(MEMBERS)), *order(name)) == first
    finally:
        cluster.stop(*cluster.processes)
        cluster.start_all()
        stores.redis.connection_pool.disconnect()
    assert multi(stores.redis_at(leader), *order(name)) == first
    assert stores.values(name) == [b"paid"]
