"""Tiered storage on real S3 servers. Needs six times `mib` of disk.

Three members with three data groups keep a topic in a bucket. Each partition has a local retention of `mib` / 32.

1. Every record is read back, and each byte is uploaded at most 1.1 times.
2. A bucket that hangs, is down, is full or rejects the key fails no producer. A corrupt object yields no record.
   The status shows a request that hangs, and a missing object before any consumer has asked for it.
3. A member with a new disk votes after it has received at most 1.2 times the local records.
4. After leader crashes and the delay, the bucket has as many objects as the rows, and in the end none.
5. No log, backup or page contains a credential.

Throughput and latency depend on the machine, so they are printed and not asserted.
"""

import os
import signal
import statistics
import sys
import threading
import time
from contextlib import contextmanager
from subprocess import PIPE, Popen, run

import pytest
from confluent_kafka import Producer, TopicPartition

from faults.tiered_reader import PARTITIONS, QUIET, RECORD_BYTES, consumer_at, read, value_of
from support import ROOT, effort
from support.buckets import BUCKET, KEY, REGION, SECRET
from support.cluster import MEMBERS, TIMEOUT_SECONDS

pytestmark = pytest.mark.timed

WRONG_KEY, TOKEN = "GK" + "deadbeef" * 3, "session-" + "7e57" * 8
DELAY_SECONDS = 5
# The bucket and the reader of a backlog stand for other machines, so in measurements they get only the CPU time that is
# left.
ELSEWHERE = ["chrt", "--idle", "0"]
FETCHED, CHECKED = (f'bucket_downloaded_bytes_total{{purpose="{purpose}"}}' for purpose in ("fetch", "check"))


class Check:
    def __init__(self, cluster, server, mib):
        self.cluster, self.server, self.local_bytes = cluster, server, (mib << 20) // 32
        # Counts of records in each partition.
        self.backlog, self.ends = (mib << 20) // RECORD_BYTES // len(PARTITIONS), {}

    @property
    def brokers(self):
        return ",".join(self.cluster.addresses("kafka"))

    def triune(self, *words):
        endpoints = ",".join(self.cluster.addresses("etcd"))
        done = run([self.cluster.binary, *words, f"--endpoints={endpoints}"], capture_output=True, text=True)
        assert done.returncode == 0, done.stderr

    def total(self, name):
        return sum(self.cluster.metric(member, f"triune_mq_{name}") or 0 for member in MEMBERS)

    def write(self, topic, count, should_continue=lambda: False):
        config = {"enable.idempotence": True, "linger.ms": 20, "queue.buffering.max.kbytes": 32 << 10}
        producer, errors = Producer({"bootstrap.servers": self.brokers} | config | QUIET), []
        offset, end = self.ends.get(topic, 0), self.ends.get(topic, 0) + count
        while offset < end or should_continue():
            for partition in PARTITIONS:
                while len(producer) > 1000:
                    producer.poll(0.01)
                value = value_of(partition, offset)
                producer.produce(topic, value, partition=partition, on_delivery=lambda error, _: errors.append(error))
            offset += 1
            producer.poll(0.01 if offset > end else 0)
        assert producer.flush(TIMEOUT_SECONDS) == 0, set(map(str, errors))
        assert not any(errors), set(map(str, errors))
        self.ends[topic] = offset

    def read(self, topic, start=0):
        return read(self.brokers, topic, dict.fromkeys(PARTITIONS, start), self.ends[topic])

    def await_uploads(self):
        """A partition keeps its local retention, the rest of that object, and as much again that is not uploaded."""
        bytes_max = len(PARTITIONS) * (self.local_bytes + (64 << 20))
        waiting_max = len(PARTITIONS) * min(self.local_bytes, 64 << 20) * 1.01
        written = self.ends["tiered"] * len(PARTITIONS) * RECORD_BYTES

        def has_moved(member):
            return (
                self.cluster.metric(member, "triune_mq_tiered_bytes") or 0
            ) >= written - waiting_max and self.cluster.metric(member, "triune_mq_stored_bytes") <= bytes_max

        self.cluster.until("the records are in the bucket", lambda: all(map(has_moved, MEMBERS)))

    def await_log(self, text):
        self.cluster.until(f"a member logs: {text}", lambda: any(text in self.cluster.log(f"m{n}") for n in MEMBERS))

    def await_problem(self, text):
        command = [self.cluster.binary, "status", f"--endpoints={','.join(self.cluster.addresses('etcd'))}"]
        self.cluster.until(
            f"the status says: {text}", lambda: text in run(command, capture_output=True, text=True).stdout
        )

    def restart(self):
        self.cluster.stop(*(f"m{member}" for member in MEMBERS))
        self.cluster.start_all()

    def upload_and_read(self):
        limit = f"--set=local.retention.bytes={self.local_bytes}"
        self.triune("topic", "create", "tiered", "--partitions=3", "--set=remote.storage.enable=true", limit)
        self.write("tiered", self.backlog)
        self.await_uploads()
        written = self.ends["tiered"] * len(PARTITIONS) * RECORD_BYTES

        def most_local():
            return max(self.cluster.metric(member, "triune_mq_stored_bytes") for member in MEMBERS)

        self.cluster.until("some records are only in the bucket", lambda: most_local() < written)
        remote_bytes = written - most_local()
        ratio = self.total("bucket_uploaded_bytes_total") / written
        read_back = self.total(CHECKED) / self.total("bucket_uploaded_bytes_total")
        print(f"the members have read back {read_back:.2f} times what they uploaded")
        assert self.total(CHECKED) >= remote_bytes
        assert self.total(FETCHED) == 0
        assert not any("bucket probe failed" in self.cluster.log(f"m{n}") for n in MEMBERS)
        # The members then have no records in memory.
        self.restart()
        self.read("tiered")
        files = (self.cluster.directory / "m0" / "mq").rglob("*.log")
        disk_mib = sum({stat.st_ino: stat.st_blocks for stat in map(os.stat, files)}.values()) >> 11
        print(f"all records read back; each byte uploaded {ratio:.3f} times; {disk_mib} MiB remain in a member's files")
        assert ratio <= 1.1
        assert self.total(FETCHED) >= remote_bytes

    def replace_a_disk(self):
        tails = self.cluster.metric(0, "triune_mq_stored_bytes")
        self.cluster.replace_disk(2)

        def stored(member):
            return self.cluster.metric(member, "triune_mq_stored_bytes")

        # Local records may still go meanwhile, because each object is read back first.
        self.cluster.until("it has all groups", lambda: stored(2) == stored(0))
        received = self.cluster.metric(2, "etcd_network_peer_received_bytes_total")
        print(f"a new disk received {received / tails:.3f} times the local records of {tails / (1 << 20):.0f} MiB")
        assert received <= 1.2 * tails

    def measure(self):
        """Both readers stop where the tiered topic becomes local. A small backlog fits into the members' caches."""
        self.triune("topic", "create", "local", "--partitions=3")
        self.triune("topic", "create", "probe")
        self.write("local", self.backlog)
        self.cluster.until("all is flushed", lambda: self.total("unwritten_bytes") == 0)
        count = self.backlog - int(self.cluster.metric(0, "triune_mq_stored_bytes") / RECORD_BYTES / 3 - self.backlog)
        producer = Producer({"bootstrap.servers": self.brokers, "linger.ms": 0} | QUIET)
        rates, latencies = {"local": [], "tiered": []}, {"local": [], "tiered": [], None: []}
        self.server.restart(ELSEWHERE)
        self.probe(producer, lambda: False)
        for _ in range(3):
            until = time.monotonic() + 5
            latencies[None] += self.probe(producer, lambda: time.monotonic() < until)
            for topic in rates:
                command = [*ELSEWHERE, sys.executable, "-m", "faults.tiered_reader", self.brokers, topic, str(count)]
                with Popen(command, stdout=PIPE, cwd=ROOT / "tests") as reader:
                    latencies[topic] += self.probe(producer, lambda: reader.poll() is None)
                    rates[topic].append(float(reader.stdout.read()))
        local, tiered = (statistics.median(found) for found in rates.values())
        beside_local, beside_tiered, alone = (
            statistics.quantiles(found, n=100)[-1] * 1000 for found in latencies.values()
        )
        print(f"backlog: {tiered:.0f} MiB/s from the bucket, {local:.0f} from disk: {tiered / local:.2f} times")
        print(f"produce p99: {beside_tiered:.1f} ms meanwhile, {alone:.1f} alone: {beside_tiered / alone:.2f} times")
        print(f"it is {beside_local:.1f} ms while the backlog is read from the disk")
        self.server.restart()
        self.triune("topic", "delete", "local")
        self.triune("topic", "delete", "probe")

    def probe(self, producer, should_continue):
        """Sends one small record at a time, and returns their latencies."""
        latencies = []
        while not latencies or should_continue():
            began = time.monotonic()
            producer.produce("probe", b"x" * 100)
            assert producer.flush(TIMEOUT_SECONDS) == 0
            latencies.append(time.monotonic() - began)
            time.sleep(0.002)
        return latencies

    @contextmanager
    def outage(self, message):
        """Producers and the consumers of new records continue, and the uploads catch up afterwards."""
        start = self.ends["tiered"]
        self.write("tiered", self.local_bytes // RECORD_BYTES + 10)
        self.read("tiered", start)
        self.await_log(message)
        yield
        self.await_uploads()
        print(f"producers continued while the log said: {message}")

    def break_the_bucket(self):
        self.restart()
        self.cluster.processes["bucket"].send_signal(signal.SIGSTOP)
        waiting = consumer_at(self.brokers, "tiered", {0: 0})
        with self.outage("no response within 5s"):
            self.await_problem("request to the bucket is stalled")
            self.cluster.processes["bucket"].send_signal(signal.SIGCONT)
        assert waiting.poll(TIMEOUT_SECONDS).value() == value_of(0, 0)
        waiting.close()

        self.cluster.stop("bucket")
        with self.outage("Connection refused"):
            self.server.start()

        usual = self.cluster.env
        self.cluster.env = usual | {
            "AWS_ACCESS_KEY_ID": WRONG_KEY,
            "AWS_SECRET_ACCESS_KEY": SECRET,
            "AWS_SESSION_TOKEN": TOKEN,
        }
        self.restart()
        with self.outage("check the access key"):
            self.cluster.env = usual
            self.restart()

        if self.server.kind == "garage":
            self.server.garage("bucket", "set-quotas", BUCKET, "--max-objects", "1")
            with self.outage("the bucket is full"):
                self.server.garage("bucket", "set-quotas", BUCKET, "--max-objects", "none")

    def corrupt_an_object(self):
        def get(key, **part):
            return self.server.client.get_object(BUCKET, key, **part).read()

        key = next(key for key in self.server.keys() if value_of(0, 0)[:100] in get(key, length=1000))
        intact = get(key)
        for message, content in (
            ("is corrupt", intact[:500] + bytes([intact[500] ^ 1]) + intact[501:]),
            ("is missing", None),
        ):
            self.server.put(key, content) if content else self.server.client.remove_object(BUCKET, key)
            self.restart()
            if not content:
                self.await_problem("An object in the bucket is missing")
            consumer = consumer_at(self.brokers, "tiered", {0: 0})
            self.await_log(message)
            assert consumer.poll(1) is None
            self.server.put(key, intact)
            assert consumer.poll(TIMEOUT_SECONDS).value() == value_of(0, 0)
            consumer.close()
        print("a flipped bit and a missing object stopped a consumer until the object was put back")

    def kill_leaders(self, kills):
        """Small objects and a total retention keep uploads and deletions under way."""
        self.triune(
            "topic", "alter", "tiered", "--set=segment.bytes=1", f"--set=retention.bytes={4 * self.local_bytes}"
        )
        done, start = threading.Event(), self.ends["tiered"]
        writer = threading.Thread(target=self.write, args=("tiered", 1, lambda: not done.is_set()), daemon=True)
        writer.start()
        for _ in self.cluster.faults(kills, kinds=[("kill", "leader")], seconds_range=(0.3, 2.0)):
            uploaded = self.total("bucket_uploaded_bytes_total")
            self.cluster.until("the uploads continue", lambda: self.total("bucket_uploaded_bytes_total") > uploaded)
        done.set()
        writer.join()
        assert self.ends["tiered"] > start, "the producer has failed"

        def has_settled():
            before = self.server.keys()
            time.sleep(DELAY_SECONDS + 2)
            return self.server.keys() == before and self.total("tiered_objects") == len(before) * len(MEMBERS)

        self.cluster.until("the bucket equals the rows", has_settled)
        consumer = consumer_at(self.brokers, "tiered", {})
        starts = {index: consumer.get_watermark_offsets(TopicPartition("tiered", index))[0] for index in PARTITIONS}
        consumer.close()
        read(self.brokers, "tiered", starts, self.ends["tiered"])
        print(f"after {kills} killed leaders, the bucket and the rows have {len(self.server.keys())} objects")

    def find_no_credentials(self):
        backup = self.cluster.directory / "backup"
        self.triune("backup", backup)
        pages = [self.cluster.page(0, path) for path in ("/", "/metrics", "/topic?name=tiered")]
        texts = [backup.read_bytes(), *(text.encode() for text in pages + [self.cluster.log(f"m{n}") for n in MEMBERS])]
        assert not any(secret.encode() in text for secret in (KEY, SECRET, WRONG_KEY, TOKEN) for text in texts)

    def delete_the_topic(self):
        self.triune("topic", "delete", "tiered")
        self.cluster.until("no rows remain", lambda: self.total("tiered_objects") == 0)
        assert self.server.keys() == []


@pytest.mark.case("long", store="minio", mib=2048, faults=effort(5, 20))
@pytest.mark.case("long", store="garage", mib=2048, faults=effort(5, 20))
def test_tiered_topic(new_cluster, start_object_store, store, mib, faults):
    flags = ["--listeners=etcd,kafka,admin", "--mq-cleanup-interval=500ms", "--mq-disk-free-min=0"]
    flags += [f"--mq-bucket=s3://{BUCKET}/some/prefix", f"--mq-bucket-delete-delay={DELAY_SECONDS}s"]
    # A new member replays the log as long as it is whole. With 2 GiB, this is the default.
    flags += [f"--consensus-log-retention-size={mib // 4}MiB"]
    # The libraries must not log credentials either.
    flags += ["--log-level=info,object_store=trace,reqwest=trace,hyper_util::client=trace"]
    cluster = new_cluster(flags, proxied=False)
    server = start_object_store(cluster, store)
    credentials = cluster.directory / "credentials"
    credentials.write_text(f"[default]\naws_access_key_id = {KEY}\naws_secret_access_key = {SECRET}\n")
    cluster.env = {"AWS_ENDPOINT_URL": f"http://{server.address}", "AWS_REGION": REGION}
    cluster.env["AWS_SHARED_CREDENTIALS_FILE"] = credentials
    cluster.start_all(data_groups=len(PARTITIONS))
    check = Check(cluster, server, mib)
    check.upload_and_read()
    check.replace_a_disk()
    check.measure()
    check.break_the_bucket()
    check.corrupt_an_object()
    check.kill_leaders(faults)
    check.find_no_credentials()
    check.delete_the_topic()
