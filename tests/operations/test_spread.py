"""A spread cache has one data group for each member, however the cluster has grown and whichever member has failed."""

import json
from collections import Counter

import pytest

from support.cluster import SIZE
from support.processes import output
from support.redis_client import connect

SIZE_AFTER, KEYS = 6, 3000


def spread(cluster, *flags):
    return cluster.admin("slots", "spread", "--database=0", *flags)


def groups_with_slots(cluster):
    return {it["group"] for it in json.loads(cluster.admin("slots", "list", "--json"))["ranges"]}


def await_even(cluster, groups):
    """Waits until the planner rests. The groups must then have different leaders, and be evenly placed."""

    def settled():
        found = cluster.placement()
        data = [it for it in found["groups"] if it["is_data"]]
        has_all_members = sum(bool(it["data_groups"]) for it in found["members"]) == len(cluster.members)
        return found["is_balanced"] and has_all_members and all(it["leader"] == it["voters"][0] for it in data) and data

    cache = [it for it in cluster.until("the groups are balanced", settled) if it["group"] in groups]
    assert len({it["leader"] for it in cache}) == len(groups), cache
    replicas = Counter(name for it in cache for name in it["voters"])
    assert len(replicas) == len(cluster.members), cache
    assert max(replicas.values()) - min(replicas.values()) <= 1, cache


def grow(cluster):
    new = [cluster.reserve_member() for _ in range(SIZE_AFTER - SIZE)]
    endpoints = f"--endpoints={cluster.addresses('etcd')[0]}"
    output(cluster.binary, "member", "set", cluster.peers(range(SIZE_AFTER)), endpoints)
    for member in new:
        cluster.join(member)
    cluster.await_ready()


@pytest.mark.case("long", data_groups=0)
@pytest.mark.case("long", data_groups=11)
def test_one_group_for_each_member(cluster, data_groups):
    cluster.start_all(data_groups)
    client = connect(f"redis://{cluster.addresses('redis')[0]}")
    client.mset({key: key for key in range(KEYS)})
    assert "spreading gains nothing" in spread(cluster)
    first = groups_with_slots(cluster)
    assert len(first) == SIZE
    await_even(cluster, first)

    grow(cluster)
    await_even(cluster, first)
    # The command that is run again finds the same goal, although the planner has begun to move replicas.
    assert "gains nothing" not in spread(cluster, "--no-wait")
    spread(cluster)
    second = groups_with_slots(cluster)
    assert len(second) == SIZE_AFTER
    assert first < second
    await_even(cluster, second)
    assert len(cluster.placement()["groups"]) == 1 + max(data_groups, SIZE_AFTER)

    def fullest():
        plan = json.loads(spread(cluster, "--dry-run", "--json"))["plan"]
        assert plan["slots"] == 0
        return max(it["keys_before"] for it in plan["members"])

    cluster.until("each member has about half of the keys", lambda: fullest() <= 0.55 * KEYS)

    cluster.stop("m4")
    cluster.until("others lead", lambda: not {"m4", None} & {it["leader"] for it in cluster.placement()["groups"]})
    cluster.start(4)
    cluster.await_ready()
    await_even(cluster, second)
    assert client.dbsize() == KEYS
