"""A soak test: no data is lost, and resource usage stops growing. Needs 10 GB of disk.

Six members in three zones run with data groups, tiering and a SQL source, and get one fault each minute.

Three loads run throughout, and each checks what it reads:
- Records: a Kafka producer writes 20 GB in two hours. One consumer follows it, and another stays so far behind that it
  reads the bucket.
- Rewrites: a million keys in two hours, a tenth of them in the key-value store, are each written four times.
- Orders: the transactions of commit_workload.py, from Redis, etcd and SQL clients.

A shorter run has the same rates. Memory, disk and open files are measured from outside before each fault. Member m0 is
never killed, because a restart would hide its leaks.
"""

import itertools
import os
import random
import signal
import time
from dataclasses import dataclass
from pathlib import Path

import pytest
import redis
from confluent_kafka import OFFSET_BEGINNING, Consumer, Producer, TopicPartition
from redis.backoff import NoBackoff
from redis.retry import Retry

from faults import commit_workload
from faults.zoned_cluster import DATA_GROUPS, ZONES, ZonedCluster
from support import HOST
from support.cluster import background, du

FULL_MINUTES = 120
TOPIC, PARTITIONS = "records", 24
RECORD_BYTES = 8192
RECORDS_PER_SECOND = 20e9 / RECORD_BYTES / (FULL_MINUTES * 60)
LOCAL_RETENTION_SECONDS = 45
LATE_READER_SECONDS = 120
# A pause drops what the consumer has fetched ahead, so short ones would read everything many times.
PAUSE_SECONDS = 30
# A consumer may have fetched this many records of a partition ahead of those that it has returned.
PREFETCHED_RECORDS = 10 * RECORDS_PER_SECOND / PARTITIONS
RETENTION_SECONDS = 300
FULL_KEYS, ROUNDS, BATCH_KEYS = 1_000_000, 4, 200
ALL_DISKS_BYTES_MAX = 10e9
# The last third of a run may exceed the middle third by this factor. A shorter run does not fill its retention before
# that third.
GROWTH_MAX = 1.2
GROWTH_MINUTES_MIN = 18
FAULT_SECONDS = (3, 15)
MEGABYTE = 1e6


class Load:
    """Threads that run until `stopping` is set. The first error of any fails the run."""

    def __init__(self):
        self.stopping, self.errors, self.threads = False, [], []

    def start(self, work, *arguments):
        def guarded():
            try:
                work(*arguments)
            except Exception as error:
                self.errors.append(error)
                raise

        self.threads.append(background(guarded))

    def is_over(self):
        assert not self.errors, self.errors
        return not any(thread.is_alive() for thread in self.threads)


class Records(Load):
    """The producer is idempotent and never gives up, so the record at each offset is known."""

    def __init__(self, cluster):
        super().__init__()
        self.brokers = {"bootstrap.servers": ",".join(cluster.addresses("kafka")), "log_level": 2}
        self.noise = os.urandom(1 << 20)
        self.acknowledged, self.is_complete = 0, False
        self.read = {0: 0, LATE_READER_SECONDS: 0}
        self.offsets = {delay_seconds: [0] * PARTITIONS for delay_seconds in self.read}
        self.start(self.produce)
        for delay_seconds in self.read:
            self.start(self.consume, delay_seconds)

    def value(self, partition, offset):
        name = b"%d/%d/" % (partition, offset)
        start = offset * 4099 % (len(self.noise) - RECORD_BYTES)
        return name + self.noise[start : start + RECORD_BYTES - len(name)]

    def produce(self):
        def on_delivery(error, _):
            assert error is None, error
            self.acknowledged += 1

        producer = Producer(self.brokers | {"enable.idempotence": True, "message.timeout.ms": 0, "linger.ms": 200})
        began = time.monotonic()
        for number in itertools.count():
            if self.stopping:
                break
            while number > (time.monotonic() - began) * RECORDS_PER_SECOND:
                producer.poll(0.05)
            offset, partition = divmod(number, PARTITIONS)
            producer.produce(TOPIC, self.value(partition, offset), partition=partition, on_delivery=on_delivery)
        assert producer.flush(120) == 0, "some records were never acknowledged"
        self.is_complete = True

    def consume(self, delay_seconds):
        settings = {
            "group.id": f"after-{delay_seconds}",
            "auto.offset.reset": "error",
            "queued.max.messages.kbytes": 16384,
        }
        consumer = Consumer(self.brokers | settings)
        consumer.assign([TopicPartition(TOPIC, partition, OFFSET_BEGINNING) for partition in range(PARTITIONS)])
        offsets = self.offsets[delay_seconds]
        # Each partition waits for itself. If the whole consumer waited, a partition that fell behind would never catch
        # up.
        paused = {}
        while not (self.is_complete and self.read[delay_seconds] == self.acknowledged):
            for partition, due in list(paused.items()):
                if self.stopping or time.time() > due:
                    del paused[partition]
                    consumer.resume([TopicPartition(TOPIC, partition)])
            record = consumer.poll(0.2)
            if record is None:
                continue
            assert record.error() is None, record.error()
            partition = record.partition()
            assert record.offset() == offsets[partition], (
                f"lost: partition {partition} skips offset {offsets[partition]}"
            )
            assert record.value() == self.value(partition, record.offset()), (
                f"{partition}/{record.offset()} is another record"
            )
            offsets[partition] += 1
            self.read[delay_seconds] += 1
            due = record.timestamp()[1] / 1000 + delay_seconds
            if not self.stopping and time.time() < due:
                consumer.pause([TopicPartition(TOPIC, partition)])
                paused[partition] = due + PAUSE_SECONDS
        consumer.close()

    def progress(self):
        return [self.acknowledged, self.read[0]]


class Rewrites(Load):
    """Goes over all keys several times. Each write first checks that its key has the value of the round before."""

    def __init__(self, cluster, minutes):
        super().__init__()
        self.ports = [ports["redis"] for ports in cluster.ports]
        self.keys = FULL_KEYS * minutes // FULL_MINUTES
        self.written, self.checked = 0, 0
        self.start(self.rewrite, minutes * 60 / ROUNDS / self.keys)

    def rewrite(self, seconds_per_key):
        began = time.monotonic()
        for round, first in itertools.product(range(ROUNDS), range(0, self.keys, BATCH_KEYS)):
            while not self.stopping and time.monotonic() < began + self.written * seconds_per_key:
                time.sleep(0.05)
            numbers = range(first, min(first + BATCH_KEYS, self.keys))
            self.check(numbers, round - 1)
            self.call([(self.commands(number)[1], self.key(number), self.value(number, round)) for number in numbers])
            self.written += len(numbers)
        for first in range(0, self.keys, BATCH_KEYS):
            self.check(range(first, min(first + BATCH_KEYS, self.keys)), ROUNDS - 1)

    def check(self, numbers, round):
        found = self.call([(self.commands(number)[0], self.key(number)) for number in numbers])
        for number, value in zip(numbers, found, strict=True):
            assert value == self.value(number, round), f"{self.key(number)} is {value} after round {round}"
        self.checked += len(numbers)

    @staticmethod
    def key(number):
        """The keys of a batch share a slot.

        A pipeline needs a commit each time that it turns to another group or store.
        """
        return f"{{{number // BATCH_KEYS}}}:{number}"

    @staticmethod
    def commands(number):
        return ("KV.GET", "KV.PUT") if number % BATCH_KEYS < BATCH_KEYS // 10 else ("GET", "SET")

    @staticmethod
    def value(number, round):
        return None if round < 0 else f"{round}/{number}/".ljust(100, "x").encode()

    def call(self, commands):
        """Sends the commands to any member until all have succeeded. They are idempotent."""
        while True:
            with redis.Redis(HOST, random.choice(self.ports), socket_timeout=5, retry=Retry(NoBackoff(), 0)) as client:
                pipeline = client.pipeline(transaction=False)
                for command in commands:
                    pipeline.execute_command(*command)
                try:
                    return pipeline.execute()
                except (redis.ConnectionError, redis.TimeoutError, redis.exceptions.TryAgainError):
                    time.sleep(0.2)


@dataclass
class Usage:
    """What the members take from the machine, as the operating system sees it."""

    memory_of_m0: int
    memory: int
    open_files_of_m0: int
    open_files: int
    disk: int

    def __str__(self):
        memory = f"memory {self.memory / MEGABYTE:.0f} MB, of m0 {self.memory_of_m0 / MEGABYTE:.0f} MB"
        return (
            f"{memory}; open files {self.open_files}, of m0 {self.open_files_of_m0}; disk {self.disk / MEGABYTE:.0f} MB"
        )


class Soak:
    def __init__(self, cluster, postgres, bucket, minutes):
        self.cluster, self.postgres, self.bucket = cluster, postgres, bucket
        tiering = ["remote.storage.enable=true", f"local.retention.ms={LOCAL_RETENTION_SECONDS * 1000}"]
        settings = [f"--set={setting}" for setting in [*tiering, f"retention.ms={RETENTION_SECONDS * 1000}"]]
        assert cluster.triune("topic", "create", TOPIC, f"--partitions={PARTITIONS}", *settings)
        assert cluster.triune("topic", "create", commit_workload.TOPIC, "--partitions=6")
        self.records = Records(cluster)
        self.rewrites = Rewrites(cluster, minutes)
        self.orders = commit_workload.ThrottledWorkload(cluster, postgres)
        self.usages = []
        self.has_needed_bucket = False

    def run(self, minutes):
        kinds = [
            self.kill_one,
            self.pause_one,
            self.kill_a_zone,
            self.slow_one_down,
            self.crash_postgres,
            self.hide_the_bucket,
        ]
        began = time.monotonic()
        for minute, fault in zip(range(1, minutes + 1), itertools.cycle(kinds)):
            self.cluster.until("the next fault is due", lambda: time.monotonic() > began + minute * 60 - 30)
            self.measure()
            print(
                f"{time.strftime('%T', time.gmtime())} minute {minute}: {self.usages[-1]}; {fault.__name__}", flush=True
            )
            fault(self.cluster.random.uniform(*FAULT_SECONDS))
            self.cluster.await_ready()
            self.await_progress()
        self.cluster.until("the time is over", lambda: time.monotonic() > began + minutes * 60)

    def kill_one(self, seconds):
        self.cluster.inject("kill", [self.cluster.random.choice(self.cluster.members[1:])], seconds)

    def pause_one(self, seconds):
        self.cluster.inject("pause", [self.cluster.random.choice(self.cluster.members)], seconds)

    def kill_a_zone(self, seconds):
        zone = self.cluster.random.randrange(1, ZONES)
        self.cluster.inject("kill", [member for member in self.cluster.members if member % ZONES == zone], seconds)

    def slow_one_down(self, seconds):
        """The member runs for a tenth of the time, and never stops for as long as an election timeout."""
        process = self.cluster.processes[f"m{self.cluster.random.choice(self.cluster.members)}"]
        for _ in range(int(seconds * 5)):
            process.send_signal(signal.SIGSTOP)
            time.sleep(0.18)
            process.send_signal(signal.SIGCONT)
            time.sleep(0.02)

    def crash_postgres(self, _):
        self.postgres.crash()

    def hide_the_bucket(self, seconds):
        hidden = self.bucket.rename(self.bucket.with_suffix(".hidden"))
        time.sleep(seconds)
        hidden.rename(self.bucket)

    def await_progress(self):
        def has_progressed():
            assert not self.records.errors, self.records.errors + self.rewrites.errors
            assert not self.rewrites.errors, self.records.errors + self.rewrites.errors
            return all(now > then for now, then in zip(self.records.progress(), before))

        before = self.records.progress()
        self.cluster.until("records are written and read", has_progressed)
        self.orders.await_progress()

    def measure(self):
        directories = [Path(f"/proc/{self.cluster.processes[f'm{member}'].pid}") for member in self.cluster.members]
        memory = [
            int((directory / "statm").read_text().split()[1]) * os.sysconf("SC_PAGE_SIZE") for directory in directories
        ]
        open_files = [len(os.listdir(directory / "fd")) for directory in directories]
        usage = Usage(memory[0], sum(memory), open_files[0], sum(open_files), du(self.cluster.directory))
        self.usages.append(usage)
        assert usage.disk < ALL_DISKS_BYTES_MAX, f"the members and the bucket take {usage.disk} bytes"
        self.cluster.check_disks()
        self.watch_late_reader()

    def watch_late_reader(self):
        """Notes whether its next records are only in the bucket."""
        table = self.cluster.until("the topic is described", lambda: self.cluster.triune("topic", "describe", TOPIC))
        offsets = self.records.offsets[LATE_READER_SECONDS]
        for partition, *_, first_local, _ in (line.split() for line in table.splitlines()[1:]):
            self.has_needed_bucket |= offsets[int(partition)] + PREFETCHED_RECORDS < int(first_local)
        behind = (max(self.records.offsets[0]) - min(offsets)) * PARTITIONS / RECORDS_PER_SECOND
        assert behind < RETENTION_SECONDS - PAUSE_SECONDS, (
            f"the late reader is {behind:.0f} s behind, so retention will overtake it"
        )

    def finish(self):
        self.watch_late_reader()
        for load in self.records, self.rewrites:
            load.stopping = True
        commits = self.orders.finish()
        self.cluster.until("all records are read", self.records.is_over)
        # A million keys take longer than one wait may.
        while not self.rewrites.is_over():
            checked = self.rewrites.checked
            self.cluster.until(
                "more keys are checked", lambda: self.rewrites.checked > checked or self.rewrites.is_over()
            )
        assert self.has_needed_bucket, "no record was read from the bucket"
        produced = f"{self.records.acknowledged * RECORD_BYTES / 1e9:.1f} GB of records"
        return f"{produced}, {self.rewrites.keys} keys written {ROUNDS} times, {commits} commits across stores"

    def check_growth(self):
        third = len(self.usages) // 3
        for name in Usage.__annotations__:
            middle = max(getattr(usage, name) for usage in self.usages[third:-third])
            last = max(getattr(usage, name) for usage in self.usages[-third:])
            print(f"{name}: at most {middle} in the middle third, and {last} in the last")
            assert last <= GROWTH_MAX * middle, f"{name} is still growing"


@pytest.mark.case("long", minutes=20)
def test_soak(enter, postgres, minutes):
    flags = ["--listeners=etcd,redis,kafka,admin", "--auto-compaction-retention=2m"]
    # By default, these take a day.
    flags += ["--storage-purge-interval=5m", "--mq-bucket-delete-delay=1m"]
    cluster = enter(ZonedCluster(flags))
    bucket = cluster.directory / "bucket"
    bucket.mkdir()
    cluster.flags.append(f"--mq-bucket={bucket}")
    commit_workload.add_source(cluster, postgres)
    cluster.start_all(DATA_GROUPS)
    cluster.spread_slots()
    for _ in range(ZONES):
        cluster.add()
    cluster.await_balance()

    soak = Soak(cluster, postgres, bucket, minutes)
    soak.run(minutes)
    summary = soak.finish()
    if minutes >= GROWTH_MINUTES_MIN:
        soak.check_growth()
    print(summary)
