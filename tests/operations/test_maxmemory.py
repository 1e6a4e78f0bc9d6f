"""`--maxmemory` limits the keys on a member, however they are divided among its groups."""

import json
import random
from itertools import accumulate, count
from subprocess import run

import pytest
from redis import OutOfMemoryError, ResponseError
from redis.crc import key_slot

from support.processes import output
from support.redis_client import connect

LIMIT = 4 << 20
VALUE = b"x" * 10_000
POLICIES = ["noeviction", "allkeys-lru", "allkeys-lfu", "allkeys-random"]
POLICIES += ["volatile-lru", "volatile-lfu", "volatile-random", "volatile-ttl"]
JOBS = "{jobs}:waiting"
SPREAD = "slots", "spread", "--database=0", "--force"


@pytest.fixture
def start(new_cluster):
    """A function that starts a cluster, and returns it with a client of its first member."""

    def start(policy, size=3):
        flags = [f"--maxmemory={LIMIT}", f"--maxmemory-policy={policy}", "--consensus-replace-after=5s"]
        cluster = new_cluster(flags, proxied=False, size=size)
        cluster.start_all()
        return cluster, client_of(cluster)

    return start


def client_of(cluster, database=0):
    return connect(f"redis://{cluster.addresses('redis')[0]}/{database}")


def spread(cluster):
    cluster.admin(*SPREAD)
    await_balance(cluster)


def await_balance(cluster):
    def is_balanced():
        found = cluster.placement()
        return found["is_balanced"] and all(it["leader"] == it["voters"][0] for it in data_groups(found))

    cluster.until("the groups are balanced", is_balanced)


def data_groups(placement):
    return [it for it in placement["groups"] if it["is_data"]]


def used(cluster):
    """The memory of the keys on each running member."""
    running = [member for member in cluster.members if f"m{member}" in cluster.processes]
    return [cluster.metric(member, "triune_cache_used_bytes") for member in running]


def evicted(cluster):
    return sum(cluster.metric(member, "triune_cache_evicted_total") for member in cluster.members)


def fill(client, size, prefix="page", **options):
    """Writes keys with values of about `size` bytes in all."""
    keys = [f"{prefix}{number}" for number in range(int(size) // len(VALUE))]
    for first in range(0, len(keys), 10):
        pipeline = client.pipeline(transaction=False)
        for key in keys[first : first + 10]:
            pipeline.set(key, VALUE, **options)
        pipeline.execute()
    return keys


def push_until_full(client):
    """Returns the greatest size of the list before a push is rejected or the list is evicted."""
    for length in count(0, 4):
        assert length * len(VALUE) < 2 * LIMIT, "the list has no limit"
        try:
            if client.rpush(JOBS, *[VALUE] * 4) != length + 4:
                return length * len(VALUE)
        except OutOfMemoryError:
            return length * len(VALUE)


def each_policy(test):
    for policy in POLICIES:
        test = pytest.mark.case("long", policy=policy)(test)
    return test


@each_policy
@pytest.mark.case("gate", policy="noeviction")
def test_one_list_can_fill_a_member(start, policy):
    cluster, client = start(policy)
    # The list and its copy do not fit together.
    elements = int(0.7 * LIMIT) // len(VALUE)
    for _ in range(elements // 10):
        length = client.rpush(JOBS, *[VALUE] * 10)
    cluster.spawn("spread", [cluster.binary, *SPREAD, f"--endpoints={cluster.addresses('admin')[0]}"])
    while cluster.processes["spread"].poll() is None:
        length += 1
        assert client.rpush(JOBS, "job") == length
        assert client.set(f"page{length % 20}", "text", ex=600)
    assert cluster.processes.pop("spread").returncode == 0, cluster.log("spread")
    assert client.rpush(JOBS, VALUE) == length + 1
    assert evicted(cluster) == 0

    client.delete(JOBS)
    size = push_until_full(client)
    print(f"the largest list has {size / LIMIT:.2f} of the limit")
    assert size >= 0.9 * LIMIT


@pytest.mark.long
def test_all_groups_and_databases_share_the_limit(start):
    cluster, client = start("noeviction")
    spread(cluster)
    other = client_of(cluster, database=1)
    fill(other, 0.5 * LIMIT)
    with pytest.raises(OutOfMemoryError):
        fill(client, 0.6 * LIMIT)
    cluster.until("the members are full", lambda: all(LIMIT <= it <= 1.05 * LIMIT for it in used(cluster)))

    def rejects_all():
        script = "return redis.call('set', KEYS[1], 1)"
        writes = [lambda it, key: it.set(key, 1), lambda it, key: it.eval(script, 1, key)]
        writes.append(lambda it, key: it.pipeline().set(key, 1).set("d", 1).execute())
        return all(is_rejected(write, it, key) for write in writes for it in (client, other) for key in "abc")

    cluster.until("every group rejects writes", rejects_all)
    other.flushdb()
    cluster.until("the memory is free for other groups", lambda: not is_rejected(client.set, "a", 1))
    fill(client, 0.4 * LIMIT, prefix="more")


def is_rejected(write, *arguments):
    try:
        write(*arguments)
    except ResponseError as error:
        assert "maxmemory" in str(error)
        return True
    return False


def fill_to(cluster, client, fraction):
    """Adds keys until the fullest member has that part of the limit."""
    for number in count():
        if max(used(cluster)) >= fraction * LIMIT:
            return
        fill(client, LIMIT / 40, prefix=f"page{number}:")


@pytest.mark.long
def test_no_removal_or_replacement_overfills_a_member(start):
    cluster, client = start("noeviction", size=4)
    spread(cluster)
    fill_to(cluster, client, 0.79)

    endpoints = f"--endpoints={cluster.addresses('etcd')[0]}"
    removal = run([cluster.binary, "member", "remove", "m3", endpoints], capture_output=True, text=True, timeout=60)
    assert removal.returncode != 0
    assert "no other member has memory" in removal.stderr
    assert "--maxmemory" in removal.stderr

    cluster.stop("m3")

    def waiting():
        groups = [it for it in data_groups(cluster.placement()) if "m3" in it["voters"]]
        return all(it["waits_for"] == "a running member with free memory" and it["leader"] for it in groups) and groups

    assert len(cluster.until("its groups wait for memory", waiting)) == 3
    status = run([cluster.binary, "status", f"--endpoints={cluster.addresses('admin')[0]}"], capture_output=True)
    assert b"free memory" in status.stdout
    fill(client, 0.05 * LIMIT, prefix="more")

    client.flushdb()
    cluster.until("the groups have three voters", lambda: has_replaced(cluster, "m3"))


def has_replaced(cluster, name):
    groups = data_groups(cluster.placement())
    return all(len(it["voters"]) == 3 and name not in it["voters"] and not it["target"] for it in groups)


@pytest.mark.case("long", cause="failure")
@pytest.mark.case("long", cause="removal")
def test_a_full_cache_evicts_to_restore_three_voters(start, cause):
    cluster, client = start("allkeys-lru", size=4)
    spread(cluster)
    jobs = client_of(cluster, database=1)
    jobs.rpush(JOBS, *[VALUE] * 40)
    for number in range(20):
        fill(client, LIMIT / 10, prefix=f"page{number}:")
        jobs.rpush(JOBS, "job")
    assert evicted(cluster) > 0

    if cause == "removal":
        output(cluster.binary, "member", "remove", "m3", f"--endpoints={cluster.addresses('etcd')[0]}")
    cluster.stop("m3")
    cluster.until("all groups have leaders", lambda: not {"m3", None} & leaders(cluster))

    def has_three_voters():
        # The queue is in use, so it must outlive the pages.
        assert jobs.rpush(JOBS, "job") > 60
        client.set("hot", VALUE)
        return has_replaced(cluster, "m3")

    cluster.until("the groups have three voters", has_three_voters)
    cluster.until("each member is full", lambda: all(0.85 * LIMIT <= it <= LIMIT for it in used(cluster)))
    assert jobs.llen(JOBS) > 60


def leaders(cluster):
    return {it["leader"] for it in cluster.placement()["groups"]}


def hit_ratio(client, seed):
    """Reads keys with a Zipf distribution, and stores the missing ones. They take five times the limit."""
    value, generator = VALUE[:1000], random.Random(seed)
    keys = [b"page%d" % number for number in range(5 * LIMIT // len(value))]
    weights = list(accumulate(1 / rank**0.9 for rank in range(1, len(keys) + 1)))
    slots, hits = {key: key_slot(key) for key in keys}, []
    for _ in range(300):
        chosen = sorted(generator.choices(keys, cum_weights=weights, k=100), key=slots.get)
        pipeline = client.pipeline(transaction=False)
        for key in chosen:
            pipeline.touch(key)
        found = pipeline.execute()
        for key in dict.fromkeys(key for key, is_hit in zip(chosen, found) if not is_hit):
            pipeline.set(key, value)
        pipeline.execute()
        hits += found
    # The first half fills the cache.
    return sum(hits[len(hits) // 2 :]) / (len(hits) // 2)


@pytest.mark.long
def test_a_spread_keeps_the_hit_ratio(start):
    cluster, client = start("allkeys-lru")
    before = hit_ratio(client, seed=1)
    client.flushdb()
    spread(cluster)
    after = hit_ratio(client, seed=1)
    print(f"the hit ratio is {before:.3f} before the spread, and {after:.3f} after it")
    assert 0.5 < before < 0.9
    assert after >= before - 0.02
    cluster.until("no member is above the limit", lambda: max(used(cluster)) <= LIMIT)


@pytest.mark.long
def test_a_nearly_full_cache_takes_half_as_much_on_six_members(start):
    cluster, client = start("noeviction")
    spread(cluster)
    for first in range(0, 3000, 100):
        client.mset({f"page{number}": VALUE[:1000] for number in range(first, first + 100)})
    before = max(used(cluster))
    assert before > 0.75 * LIMIT

    new = [cluster.reserve_member() for _ in range(3)]
    output(cluster.binary, "member", "set", cluster.peers(range(6)), f"--endpoints={cluster.addresses('etcd')[0]}")
    for member in new:
        cluster.join(member)
    cluster.await_ready()
    cluster.until("all members have groups", lambda: all(it["data_groups"] for it in cluster.placement()["members"]))
    await_balance(cluster)
    spread(cluster)
    cluster.until("the old copies are gone", lambda: sum(used(cluster)) < 3.05 * before)
    print(f"the fullest of six members has {max(used(cluster)) / before:.2f} of the keys of three")
    assert max(used(cluster)) <= 0.58 * before
    assert json.loads(cluster.admin("slots", "list", "--json"))["moves"] == []
