"""Scaling out and in: up to nine members in three zones, with 24 data groups."""

import itertools
import re
import time
from collections import defaultdict
from statistics import median
from subprocess import run

import pytest

from faults import commit_workload, queue_workload
from faults.zoned_cluster import DATA_GROUPS, PARTITIONS, RECORD_BYTES, ZONES, ZonedCluster
from support import effort
from support.cluster import FAULT_SECONDS, background, du

pytestmark = pytest.mark.timed

SHARE_MAX = {3: 1.1, 6: 0.55, 9: 0.37}
MOVED_MAX = 1.2
# The default limit of the log, and room for its newest segments and the other files.
OTHER_MIB_MAX = 512 + 256


def measure(size, is_placed, mib):
    """Returns the largest share that a member stores, the CPU microseconds for each record, and the most other MiB."""
    with ZonedCluster(["--listeners=etcd,kafka,admin"]) as cluster:
        cluster.start_all(DATA_GROUPS if is_placed else 0)
        while len(cluster.members) < size:
            cluster.add(*([] if is_placed or len(cluster.members) < 5 else ["--learner"]))
        cluster.await_ready()
        if is_placed:
            cluster.await_balance()
        before = cluster.cpu_seconds()
        count, copies = cluster.fill(mib), 3 if is_placed else size
        cluster.until(
            "all replicas have all records", lambda: cluster.total("triune_mq_records_total") == copies * count
        )
        cluster.until("all records are in files", lambda: cluster.total("triune_mq_unwritten_bytes") == 0)
        micros = (cluster.cpu_seconds() - before) / count * 1e6
        records = {member: du(cluster.directory / f"m{member}" / "mq") for member in cluster.members}
        other = max(du(cluster.directory / f"m{member}") - size for member, size in records.items())
        return max(records.values()) / (mib << 20), micros, other / (1 << 20)


@pytest.mark.case("long", mib=1024, rounds=3)
@pytest.mark.usefixtures("binary")
def test_capacity(mib, rounds):
    """Measures disk and CPU usage on 3, 6 and 9 members, with data groups and without. Needs 20 times `mib` of disk."""
    results = defaultdict(list)
    for number, is_placed, size in itertools.product(range(rounds), [True, False], SHARE_MAX):
        results[is_placed, size].append(found := measure(size, is_placed, mib))
        print(
            f"round {number + 1}, {size} members, data groups: {is_placed}: {found[0]:.3f}, {found[1]:.1f} µs",
            flush=True,
        )
    medians = {key: list(map(median, zip(*found))) for key, found in results.items()}
    print(f"\n{mib} MiB in records of {RECORD_BYTES} bytes, median of {rounds} rounds")
    print("data groups  members  largest share of the data       CPU per record  against 3 members  log and others")
    for (is_placed, size), (share, micros, other) in medians.items():
        ratio = micros / medians[is_placed, 3][1]
        print(
            f"{DATA_GROUPS * is_placed:11}  {size:7}  {share:25.3f}  {micros:16.1f} µs  "
            f"{ratio:17.2f}  {other:10.0f} MiB"
        )
    for size, share_max in SHARE_MAX.items():
        assert medians[True, size][0] <= share_max, f"one of {size} members stores more than {share_max}"
        assert medians[True, size][2] <= OTHER_MIB_MAX, f"one of {size} members has too much beside its records"


class Resizing:
    """One run from 6 to 9 to 6 members. Each change of a member gets its part of the faults, from its first move on."""

    def __init__(self, cluster, postgres, kafka_jars, faults):
        self.cluster, self.faults, self.injected, self.changes, self.leaving = cluster, faults, 0, 0, []
        assert cluster.triune("topic", "create", commit_workload.TOPIC, "--partitions=6")
        self.queue = queue_workload.Workload(cluster, kafka_jars, partitions=DATA_GROUPS)
        self.orders = commit_workload.ThrottledWorkload(cluster, postgres)
        self.share = self.queue.start(queue_workload.librdkafka("share"), "share")
        self.await_progress()

    def await_progress(self):
        self.queue.await_progress()
        self.orders.await_progress()

    def grow(self):
        for _ in range(ZONES):
            self.cluster.add()
            self.inject_faults()

    def shrink(self):
        for member in range(3, 6):
            self.cluster.members.remove(member)
            self.leaving = [member]
            removal = background(self.remove, f"m{member}")
            self.inject_faults()
            self.cluster.until(f"m{member} is removed", lambda: not removal.is_alive())
            assert f"m{member}" not in self.cluster.names()
            self.cluster.stop(*{f"m{member}"} & self.cluster.processes.keys())
            self.leaving = []

    def remove(self, name):
        self.cluster.until(
            f"{name} is removed",
            lambda: self.cluster.triune("member", "remove", name) or name not in self.cluster.names(),
        )

    def inject_faults(self):
        def has_begun():
            groups, names = self.cluster.data_groups().values(), {f"m{member}" for member in self.cluster.members}
            return any(group["target"] for group in groups) or names == {name for it in groups for name in it["voters"]}

        self.changes += 1
        self.cluster.until("a group moves", has_begun)
        while self.injected < -(-self.faults * self.changes // 6):
            self.inject_fault()
            self.cluster.await_ready()
            self.await_progress()

    def inject_fault(self):
        cluster, chance = self.cluster, self.cluster.random
        running = [member for member in cluster.members + self.leaving if f"m{member}" in cluster.processes]
        moves = [group for group in cluster.data_groups().values() if group["target"]]
        busy = {name for group in moves for name in [group["leader"], *set(group["target"]) - set(group["voters"])]}
        action = "kill the zone of" if self.injected % 10 == 0 else chance.choice(["kill", "pause"])
        victim = chance.choice([member for member in running if f"m{member}" in busy] or running)
        seconds, self.injected = chance.uniform(*FAULT_SECONDS), self.injected + 1
        now = time.strftime("%T", time.gmtime())
        print(
            f"{now} fault {self.injected} of {self.faults}: {action} m{victim}, during {len(moves)} moves", flush=True
        )
        if action == "pause":
            return cluster.inject(action, [victim], seconds)
        victims = [victim] if action == "kill" else [member for member in running if member % ZONES == victim % ZONES]
        cluster.stop(*(f"m{member}" for member in victims))
        time.sleep(seconds)
        if action != "kill":
            # Everything must continue without the zone, except for the clients that know only a member in it.
            roles, self.orders.roles = self.orders.roles, [role for role in self.orders.roles if role[1] not in victims]
            self.await_progress()
            self.orders.roles = roles
        for member in victims:
            if member in cluster.members or f"m{member}" in cluster.names():
                cluster.start(member)

    def run(self, change):
        """Without faults, also counts the bytes that have moved."""
        cluster, began, old = self.cluster, time.monotonic(), set(self.cluster.members)
        sizes = {number: (group["bytes"], group["voters"]) for number, group in cluster.data_groups().items()}
        copies, received = self.copies(), self.received()
        change()
        cluster.await_ready()
        cluster.await_balance()
        self.await_progress()
        for group in cluster.data_groups().values():
            assert len({int(name[1:]) % ZONES for name in group["voters"]}) == ZONES, f"a zone has no voter: {group}"
        print(f"{len(old)} to {len(cluster.members)} members in {time.monotonic() - began:.0f} s", flush=True)
        if self.faults:
            return
        gone = {f"m{member}" for member in old - set(cluster.members)}
        least = sum(size * len(gone & set(voters)) for size, voters in sizes.values())
        least = least or sum(size * len(voters) for size, voters in sizes.values()) * (
            1 - len(old) / len(cluster.members)
        )
        moved = sum(sizes[group][0] * (count - copies[group]) for group, count in self.copies().items())
        traffic = sum(count - received.get(member, 0) for member, count in self.received().items())
        print(f"  {least / 2**20:.1f} MiB had to move, and {moved / least:.2f} times that did.", end=" ")
        print(f"With the clients' writes, the members received {traffic / least:.2f} times that.", flush=True)
        assert moved <= MOVED_MAX * least

    def copies(self):
        """How often each data group has got a replica, including those that have moved on since."""
        counts = defaultdict(int)
        for member in range(len(self.cluster.ports)):
            for group in re.findall(r"group=\D?(\d+) is_hosted=true", self.cluster.log(f"m{member}")):
                counts[int(group)] += 1
        assert len(counts) == DATA_GROUPS, "the logs do not tell which member has got which group"
        return counts

    def received(self):
        metric = "etcd_network_peer_received_bytes_total"
        return {member: self.cluster.metric(member, metric) for member in self.cluster.members}

    def finish(self):
        commits, unknown = self.orders.finish(), sum(txn.committed is None for txn in self.orders.history)
        self.queue.stop(self.queue.producers)
        stored, share = set(self.queue.produced("acknowledged")), self.share["share"]
        self.cluster.until("the share consumer has read all records", lambda: set(share.update().read) >= stored)
        assert set(share.read) == stored, "the share consumer has read records that were not committed"
        self.queue.stop(self.share)
        records = self.queue.finish()
        errors = [name for name in self.queue.producers if "KafkaError" in self.cluster.log(name)]
        assert self.faults or not (unknown or errors), (
            f"{unknown} outcomes were unknown, and these saw errors: {errors}"
        )
        return f"{records}, no rebalance; {commits} commits across stores, {unknown} outcomes were unknown"


@pytest.mark.case("long", faults=0, mib=512)
@pytest.mark.case("long", faults=effort(10, 50), mib=512)
def test_resize_under_load(enter, postgres, kafka_jars, faults, mib):
    """Goes from 6 to 9 to 6 members. The first fault kills a zone.

    Without faults, no client may see an error, and little more than the minimum of bytes may move.
    """
    cluster = enter(ZonedCluster(["--listeners=etcd,redis,kafka,admin"]))
    commit_workload.add_source(cluster, postgres)
    cluster.start_all(DATA_GROUPS)
    cluster.spread_slots()
    for _ in range(ZONES):
        cluster.add()
    cluster.await_balance()
    cluster.fill(mib)
    # Slow moves overlap with more faults.
    assert not faults or cluster.triune("group", "throttle", "4MiB") is not None
    resizing = Resizing(cluster, postgres, kafka_jars, faults)
    resizing.run(resizing.grow)
    resizing.run(resizing.shrink)
    print(resizing.finish())


@pytest.mark.case("long", mib=2048)
def test_tiered_records_are_not_copied(tmp_path, enter, mib):
    """A new member receives only the records that are still local."""
    flags = ["--listeners=etcd,kafka,admin", f"--mq-bucket={tmp_path}", "--mq-cleanup-interval=500ms"]
    cluster = enter(ZonedCluster([*flags, f"--consensus-log-retention-size={mib // 4}MiB"]))
    cluster.start_all(DATA_GROUPS)
    local_bytes = (mib << 20) // PARTITIONS // 16
    count = cluster.fill(mib, "remote.storage.enable=true", f"local.retention.bytes={local_bytes}")
    cluster.until("most is only in the bucket", lambda: cluster.total("triune_mq_stored_bytes") < mib << 20)
    cluster.add()
    cluster.await_balance()
    received = cluster.metric(3, "etcd_network_peer_received_bytes_total")
    tails = cluster.metric(3, "triune_mq_stored_bytes")
    print(f"the new member received {received / tails:.3f} times its local records of {tails / 2**20:.0f} MiB")

    def fetched():
        return cluster.metric(3, 'triune_mq_bucket_downloaded_bytes_total{purpose="fetch"}')

    assert fetched() == 0
    # Consumers read from leaders, and a member is given no leadership in its first seconds.
    cluster.until("m3 leads a group", lambda: any(group["leader"] == "m3" for group in cluster.data_groups().values()))
    read = ["kcat", "-Cqe", "-b", cluster.addresses("kafka")[3], "-t", "filled", "-f", "%p %o %S\\n"]
    found = run(read, capture_output=True, text=True, check=True).stdout.splitlines()
    assert sorted(found) == sorted(f"{n % PARTITIONS} {n // PARTITIONS} {RECORD_BYTES}" for n in range(count))
    assert fetched() > RECORD_BYTES, "the new member has served no record from the bucket"
    assert received <= MOVED_MAX * tails, "the new member has received much more than its local records"
