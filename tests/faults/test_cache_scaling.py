"""A cluster spreads its cache, grows from three members to nine, spreads it again, shrinks, and gathers it in group 0.

Every ten seconds a member is killed, paused or partitioned. A command that fails is run again. All plain clients use
the first three members, each of which has a third of the data groups when there are nine.

1. The transactions across the stores are strictly serializable.
2. Every job that BullMQ has acknowledged completes once. It starts again only after BullMQ has found it stalled.
3. The keys that were written before keep their values, on nine members and in the end.
"""

import itertools
import json
import subprocess
import time
from collections import Counter
from contextlib import suppress
from functools import partial

import pytest
import redis

from clients.redis.programs import framework_program
from faults import commit_workload
from faults.zoned_cluster import DATA_GROUPS, ZonedCluster
from support.cluster import FAULT_SECONDS, MEMBERS, background
from support.redis_client import connect

pytestmark = pytest.mark.timed

SIZE_MAX = 9
ACTIONS = ["kill", "pause", "isolate"]
FAULT_INTERVAL_SECONDS = 10
STEP_SECONDS_MAX = 600


class Keys:
    """Keys in the sharded database. A batch shares a hash tag, so one command covers it."""

    BATCHES = 1000

    def __init__(self, cluster, count):
        self.cluster, self.count = cluster, count
        with self.connect() as client:
            for batch in range(self.BATCHES):
                client.mset(self.entries(batch))

    def connect(self):
        return connect(f"redis://{self.cluster.addresses('redis')[0]}")

    def entries(self, batch):
        return {f"stored:{{{batch}}}:{number}": b"%032d" % number for number in range(batch, self.count, self.BATCHES)}

    def check(self):
        with self.connect() as client:
            for entries in map(self.entries, range(self.BATCHES)):
                values = retry(partial(client.mget, entries))
                wrong = [(key, value) for key, value in zip(entries, values, strict=True) if value != entries[key]]
                assert not wrong, f"{len(wrong)} keys of a batch are wrong, such as {wrong[0]}"
            assert retry(lambda: len(set(client.scan_iter("stored:*", count=10_000)))) == self.count


class Jobs:
    """Two BullMQ processes, each of which adds and runs the jobs of four queues."""

    PORTS = {"plain": "redis", "cluster": "redis-cluster"}
    QUEUES = "abcd"

    def __init__(self, cluster):
        self.cluster, self.program = cluster, framework_program("bullmq", "tagged")
        for kind, port in self.PORTS.items():
            cluster.spawn(kind, [*self.program, "run", kind, str(cluster.ports[1][port])])

    def events(self, name, kinds=PORTS):
        """Counts the complete lines that begin with this word, by their remainder."""
        texts = [(self.cluster.directory / f"{kind}.out").read_text() for kind in kinds]
        lines = [line.split(" ", 1) for text in texts for line in text.split("\n")[:-1]]
        return Counter(rest for first, rest in lines if first == name)

    def await_progress(self):
        """Each queue must complete a new job of each process."""
        before = self.events("queued")

        def has_progressed():
            origins = {job.rpartition("-")[0] for job in self.events("completed") if job not in before}
            return len(origins) == len(self.QUEUES) * len(self.PORTS)

        self.cluster.until("new jobs complete", has_progressed)

    def finished(self):
        """The jobs in each state, or None if some have not finished."""
        command = [*self.program, "list", "plain", str(self.cluster.ports[0]["redis"])]
        jobs = json.loads(subprocess.run(command, stdout=subprocess.PIPE, check=True).stdout)
        return None if any(jobs[state] for state in ("delayed", "prioritized", "waiting", "active")) else jobs

    def finish(self):
        for kind in self.PORTS:
            self.cluster.processes[kind].stdin.close()
        self.cluster.until("the producers end", lambda: len(self.events("ended")) == len(self.PORTS))
        # A job that changes its state can escape one listing, but not the next.
        self.cluster.until("all jobs have finished", self.finished)
        jobs = self.cluster.until("all jobs have finished", self.finished)
        self.cluster.stop(*self.PORTS)

        queued, unknown, completed = set(self.events("queued")), set(self.events("failed")), set(jobs["completed"])
        assert not jobs["failed"], f"failed: {jobs['failed']}"
        assert queued <= completed, f"lost: {queued - completed}"
        assert completed <= queued | unknown, f"invented: {completed - queued - unknown}"
        starts = self.events("started")
        assert {start.split()[0] for start in starts} == completed
        for event in "started", "completed":
            repeats = [job for job, count in self.events(event).items() if count > 1]
            assert not repeats, f"{event} twice: {repeats}"
        assert all(self.events("completed", [kind]) for kind in self.PORTS), "a process has completed no job"
        return f"{len(queued)} jobs, {len(unknown)} not acknowledged, {len(starts) - len(completed)} runs after a stall"


class Scaling:
    """Faults come from the test's thread, so the steps that block run on another."""

    def __init__(self, cluster, workloads):
        self.cluster, self.workloads = cluster, workloads
        self.actions, self.faults, self.next_fault = itertools.cycle(ACTIONS), 0, time.monotonic()

    def spread(self):
        self.command("slots", "spread", "--database=0", "--force")
        assert len(self.groups_with_slots() - {0}) == len(self.cluster.members)

    def grow(self):
        cluster = self.cluster
        new = [cluster.reserve_member() for _ in range(SIZE_MAX - len(MEMBERS))]
        self.command("group", "throttle", "--pause")
        self.command("member", "set", cluster.peers(range(SIZE_MAX)))
        for member in new:
            cluster.join(member)
        cluster.await_ready()
        self.command("group", "throttle", "--resume")
        self.until("the groups are balanced", cluster.is_balanced)

    def shrink(self):
        cluster = self.cluster
        cluster.members, leaving = list(MEMBERS), {f"m{member}" for member in range(len(MEMBERS), SIZE_MAX)}
        self.command("member", "set", cluster.peers(MEMBERS))
        assert cluster.names() == {f"m{member}" for member in MEMBERS}
        cluster.stop(*leaving & cluster.processes.keys())
        self.until("the groups are balanced", cluster.is_balanced)

    def gather(self):
        self.command("slots", "gather")
        assert self.groups_with_slots() == {0}

    def groups_with_slots(self):
        listed = self.cluster.until("the slots are listed", lambda: self.cluster.triune("slots", "list", "--json"))
        return {it["group"] for it in json.loads(listed)["ranges"]}

    def command(self, *words):
        def repeat():
            deadline = time.monotonic() + STEP_SECONDS_MAX
            while self.cluster.triune(*words) is None:
                assert time.monotonic() < deadline, f"{words} keeps failing; see commands.log"
                time.sleep(0.5)

        self.call(f"`triune {' '.join(words[:2])}` has ended", repeat)

    def call(self, what, function):
        errors = []

        def run():
            try:
                function()
            except Exception as error:
                errors.append(error)

        thread = background(run)
        self.until(what, lambda: not thread.is_alive())
        if errors:
            raise errors[0]

    def until(self, what, condition):
        """Injects faults until the condition is true."""
        began = time.monotonic()
        while not condition():
            assert time.monotonic() < began + STEP_SECONDS_MAX, f"timed out waiting until {what}"
            if time.monotonic() >= self.next_fault:
                self.inject_fault()
            time.sleep(0.2)
        print(f"{time.strftime('%T', time.gmtime())} {what}, after {time.monotonic() - began:.0f} s", flush=True)

    def inject_fault(self):
        cluster, action = self.cluster, next(self.actions)
        self.faults, self.next_fault = self.faults + 1, time.monotonic() + FAULT_INTERVAL_SECONDS
        # A member that has been removed exits by itself.
        running = [n for n in range(len(cluster.ports)) if (it := cluster.processes.get(f"m{n}")) and it.poll() is None]
        victim, seconds = cluster.random.choice(running), cluster.random.uniform(*FAULT_SECONDS)
        now = time.strftime("%T", time.gmtime())
        print(f"{now} fault {self.faults}: {action} m{victim} for {seconds:.1f} s", flush=True)
        cluster.inject(action, [victim], seconds)
        cluster.await_ready()
        for workload in self.workloads:
            workload.await_progress()


def retry(read):
    """Repeats a read that a fault has interrupted."""
    deadline = time.monotonic() + STEP_SECONDS_MAX
    while time.monotonic() < deadline:
        with suppress(redis.ConnectionError, redis.exceptions.TryAgainError):
            return read()
        time.sleep(0.2)
    return read()


@pytest.mark.case("long", keys=1_000_000)
def test_three_to_nine_members_and_back(enter, postgres, keys):
    assert keys >= Keys.BATCHES
    cluster = enter(ZonedCluster(["--listeners=etcd,redis,kafka,admin"], proxied=True))
    commit_workload.add_source(cluster, postgres)
    cluster.start_all(DATA_GROUPS)
    assert cluster.triune("topic", "create", commit_workload.TOPIC, "--partitions=6")
    stored = Keys(cluster, keys)
    orders, jobs = commit_workload.ThrottledWorkload(cluster, postgres), Jobs(cluster)
    orders.await_progress()
    jobs.await_progress()

    scaling, began = Scaling(cluster, [orders, jobs]), time.monotonic()
    scaling.spread()
    scaling.grow()
    scaling.spread()
    scaling.call("nine members have all keys", stored.check)
    scaling.shrink()
    scaling.gather()
    print(f"{scaling.faults} faults in {time.monotonic() - began:.0f} s")

    commits, unknown = orders.finish(), sum(txn.committed is None for txn in orders.history)
    print(f"{commits} commits across stores, {unknown} outcomes were unknown; {jobs.finish()}")
    stored.check()
