"""Operations on a million keys or elements do not block other clients for longer than WAIT_SECONDS_MAX.

Latency probes send one small write after another to the key-value store, the cache and the queue. They use the same
member as the large operation.
"""

import itertools
import json
import multiprocessing
import socket
import time
from base64 import b64encode
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from http.client import HTTPConnection
from subprocess import DEVNULL, run

import pytest
from confluent_kafka import Consumer, Producer, TopicPartition
from confluent_kafka.admin import AdminClient, NewTopic

from support import HOST
from support.cluster import FIRST_DATA_GROUP, MEMBERS, TIMEOUT_SECONDS, background

pytestmark = [pytest.mark.case("long", keys=1_000_000), pytest.mark.timed]

WAIT_SECONDS_MAX = 0.5
LEASE = 7
# The time in which the flushes that follow an operation have run.
AFTERMATH_SECONDS = 2.5
# The member that falls behind. It never leads.
FOLLOWER = 2
FLAGS = ["--consensus-log-retention-size=1MiB"]
# The scenarios use database 0, and flush it.
PROBE_DATABASE = 1
PROCESSES = multiprocessing.get_context("spawn")


class Etcd:
    """A connection to the JSON gateway."""

    def __init__(self, port):
        self.connection = HTTPConnection(HOST, port, timeout=TIMEOUT_SECONDS)

    def call(self, path, **request):
        self.connection.request("POST", f"/v3/{path}", json.dumps(request))
        response = self.connection.getresponse()
        body = response.read()
        assert response.status == 200, body
        return body


class Redis:
    def __init__(self, port, database):
        self.socket = socket.create_connection((HOST, port), TIMEOUT_SECONDS)
        self.lines = self.socket.makefile("rb")
        self.call("SELECT", database)

    def call(self, *words):
        """Returns the first line of the reply."""
        words = [str(word).encode() for word in words]
        self.socket.sendall(b"*%d\r\n" % len(words) + b"".join(b"$%d\r\n%s\r\n" % (len(it), it) for it in words))
        return self.read()

    def read(self):
        line = self.lines.readline()
        assert line, line
        assert not line.startswith(b"-"), line
        if line.startswith(b"$") and int(line[1:]) >= 0:
            self.lines.read(int(line[1:]) + 2)
        for _ in range(int(line[1:]) if line.startswith(b"*") else 0):
            self.read()
        return line.strip()

    def fill(self, count, command, item):
        """Sends `command` with the words `item(n)` for `count` numbers, a thousand at a time."""
        for first in range(0, count, 1000):
            self.call(*command, *(word for n in range(first, min(first + 1000, count)) for word in item(n)))


def text(word):
    return b64encode(word.encode()).decode()


def connect(name, ports):
    """Returns the function that sends one request of this probe."""
    if name == "etcd":
        etcd = Etcd(ports["etcd"])
        return lambda: etcd.call("kv/put", key=text("probe"))
    if name == "redis":
        redis = Redis(ports["redis"], PROBE_DATABASE)
        return lambda: redis.call("INCR", "probe")
    producer = Producer({"bootstrap.servers": f"{HOST}:{ports['kafka']}", "linger.ms": 0, "log_level": 0})

    def check(error, _):
        assert not error, error

    def produce():
        producer.produce("probe", b"x", partition=0, on_delivery=check)
        assert producer.flush(TIMEOUT_SECONDS) == 0

    return produce


def run_probe(name, ports, longest, responses):
    """Runs in a process of its own, so that the work of the test does not count as waiting."""
    request = connect(name, ports)
    while True:
        start = time.monotonic()
        request()
        with longest.get_lock():
            longest.value = max(longest.value, time.monotonic() - start)
        responses.value += 1
        time.sleep(0.02)


class Probe:
    def __init__(self, name, ports):
        self.longest, self.responses = PROCESSES.Value("d"), PROCESSES.Value("q")
        self.process = PROCESSES.Process(
            target=run_probe, args=(name, ports, self.longest, self.responses), daemon=True
        )
        self.process.start()

    def take_longest(self, cluster):
        """Returns the longest wait since the last call, including that of the request in progress."""
        responses = self.responses.value
        cluster.until(
            "a probe gets a response", lambda: self.responses.value > responses or not self.process.is_alive()
        )
        assert self.process.is_alive(), "a probe has failed"
        with self.longest.get_lock():
            longest, self.longest.value = self.longest.value, 0
        return longest


class Bench:
    """A cluster with its probes."""

    def __init__(self, cluster, keys):
        self.cluster, self.keys = cluster, keys
        for member in MEMBERS:
            self.start(member)
        cluster.await_ready()
        self.ports = cluster.ports[0]
        self.endpoint = f"--endpoints={cluster.addresses('etcd')[0]}"
        self.servers = {"bootstrap.servers": cluster.addresses("kafka")[0], "log_level": 0}
        self.admin = AdminClient(self.servers)
        self.create_topic("probe", 1)
        # All probes stay in group 0.
        cluster.add_data_groups(1)
        self.probes = {name: Probe(name, self.ports) for name in ("etcd", "redis", "kafka")}

    def start(self, member):
        self.cluster.start(member, f"--consensus-priority={0 if member == FOLLOWER else 255}")

    @contextmanager
    def measuring(self, what):
        time.sleep(AFTERMATH_SECONDS)
        for probe in self.probes.values():
            probe.take_longest(self.cluster)
        start = time.monotonic()
        yield
        seconds = time.monotonic() - start
        time.sleep(AFTERMATH_SECONDS)
        waits = {name: probe.take_longest(self.cluster) for name, probe in self.probes.items()}
        print(
            f"{what:<52}{seconds:6.2f} s   longest wait in ms:",
            *(f"{name} {wait * 1000:4.0f}" for name, wait in waits.items()),
        )
        assert max(waits.values()) <= WAIT_SECONDS_MAX, f"{what} blocked other clients"

    def triune(self, *words):
        run([self.cluster.binary, *words, self.endpoint], check=True, stdout=DEVNULL)

    def etcdctl(self, *words):
        run(["etcdctl", self.endpoint, f"--command-timeout={TIMEOUT_SECONDS}s", *words], check=True, stdout=DEVNULL)

    def etcd(self, path, **request):
        return Etcd(self.ports["etcd"]).call(path, **request)

    def redis(self, database=0):
        return Redis(self.ports["redis"], database)

    def create_topic(self, name, partitions):
        self.admin.create_topics([NewTopic(name, partitions)], request_timeout=TIMEOUT_SECONDS)[name].result()

    def put_keys(self, lease=0):
        """Writes the keys in no particular order, so that neither memory nor disk has them sorted."""

        def put(first):
            numbers = range(first, min(first + 128, self.keys))
            pairs = (
                {"key": text(f"k/{n * 2654435761 % 2**32:010}"), "value": text("v" * 20), "lease": lease}
                for n in numbers
            )
            self.etcd("kv/txn", success=[{"request_put": pair} for pair in pairs])

        if lease:
            self.etcd("lease/grant", ID=lease, TTL=3600)
        with ThreadPoolExecutor(8) as pool:
            list(pool.map(put, range(0, self.keys, 128)))

    def revision(self):
        return json.loads(self.etcd("kv/range", key=text("none")))["header"]["revision"]


@pytest.fixture
def bench(cluster, etcd_bin, keys):
    cluster.flags += FLAGS
    bench = Bench(cluster, keys)
    yield bench
    for probe in bench.probes.values():
        probe.process.kill()


ALL_KEYS = {"key": text("k/"), "range_end": text("k0")}


def test_ranges(bench):
    bench.put_keys()
    with bench.measuring("Range"):
        bench.etcdctl("get", "--prefix", "k/", "--keys-only")
    with bench.measuring("Range, sorted by value"):
        bench.etcdctl("get", "--prefix", "k/", "--sort-by=VALUE", "--limit=1")
    with bench.measuring("HashKV"):
        bench.etcdctl("endpoint", "hashkv")
    with bench.measuring("DeleteRange"):
        assert json.loads(bench.etcd("kv/deleterange", **ALL_KEYS))["deleted"] == str(bench.keys)
    with bench.measuring("Compact"):
        bench.etcdctl("compact", "--physical", bench.revision())
    with bench.measuring("Defragment"):
        bench.etcdctl("defrag")


def test_watches(bench):
    bench.put_keys()
    watch = HTTPConnection(HOST, bench.ports["etcd"], timeout=TIMEOUT_SECONDS)
    with bench.measuring("Watch from the first revision"):
        watch.request(
            "POST", "/v3/watch", json.dumps({"create_request": ALL_KEYS | {"start_revision": 1, "prev_kv": True}})
        )
        responses, events = watch.getresponse(), 0
        while events < bench.keys:
            events += responses.readline().count(b'"kv"')
    with bench.measuring("DeleteRange with prev_kv and a watch"):
        assert bench.etcd("kv/deleterange", **ALL_KEYS, prev_kv=True).count(b'"key"') == bench.keys
        assert responses.readline().count(b'"prev_kv"') == bench.keys


def test_leases(bench):
    bench.put_keys(LEASE)
    with bench.measuring("LeaseTimeToLive with its keys"):
        bench.etcd("lease/timetolive", ID=LEASE, keys=True)
    with bench.measuring("LeaseRevoke"):
        bench.etcd("lease/revoke", ID=LEASE)
    bench.put_keys(LEASE)
    with bench.measuring("DeleteRange of keys with a lease"):
        bench.etcd("kv/deleterange", **ALL_KEYS)


def test_collections(bench):
    redis = bench.redis()
    redis.fill(bench.keys, ["HSET", "hash"], lambda n: (n, "v"))
    redis.fill(bench.keys, ["ZADD", "zset"], lambda n: (n, n))
    redis.fill(bench.keys, ["SADD", "set"], lambda n: [n])
    redis.fill(bench.keys, ["RPUSH", "list"], lambda n: [n])
    for command in ("HGETALL hash", "DEL hash", "ZREMRANGEBYRANK zset 0 -10", "PEXPIRE set 1", "LTRIM list 0 10"):
        with bench.measuring(command):
            redis.call(*command.split())


def test_databases(bench):
    redis = bench.redis()
    redis.fill(bench.keys, ["MSET"], lambda n: (n, "v"))
    for command in ("KEYS *", "FLUSHDB"):
        with bench.measuring(command):
            redis.call(*command.split())
    for database in 0, 8:
        bench.redis(database).fill(bench.keys, ["MSET"], lambda n: (n, "v"))
    with bench.measuring("FLUSHALL"):
        redis.call("FLUSHALL")


def test_moves(bench):
    redis, key, written = bench.redis(), "{hash}", itertools.count()
    redis.fill(bench.keys, ["HSET", key], lambda n: (n, "v" * 16))
    is_moving = True

    def write():
        while is_moving:
            redis.call("HSET", key, f"new{next(written)}", "v")

    writer = background(write)
    with bench.measuring("moving the slot of a busy hash"):
        bench.triune("slots", "move", key, "--database=0", "--force", f"--to={FIRST_DATA_GROUP}")
    is_moving = False
    writer.join()
    assert redis.call("HLEN", key) == b":%d" % (bench.keys + next(written))


def test_topics(bench):
    partitions = min(bench.keys // 100, 10_000)
    with bench.measuring(f"creating a topic with {partitions} partitions"):
        bench.create_topic("large", partitions)
    producer = Producer(bench.servers | {"enable.idempotence": True})
    with bench.measuring("producing to each of them"):
        for partition in range(partitions):
            producer.produce("large", b"x" * 100, partition=partition)
        assert producer.flush(TIMEOUT_SECONDS) == 0
    for group in range(20):
        consumer = Consumer(bench.servers | {"group.id": f"readers-{group}"})
        consumer.commit(
            offsets=[TopicPartition("large", partition, 1) for partition in range(partitions)], asynchronous=False
        )
        consumer.close()
    with bench.measuring("deleting it, with the offsets of 20 consumer groups"):
        bench.admin.delete_topics(["large"], request_timeout=TIMEOUT_SECONDS)["large"].result()


def test_snapshots(bench):
    bench.cluster.stop(f"m{FOLLOWER}")
    bench.put_keys()
    bench.redis().fill(bench.keys, ["MSET"], lambda n: (n, "v"))
    with bench.measuring("a snapshot for a member that is behind"):
        bench.start(FOLLOWER)
        bench.cluster.await_ready()
    with bench.measuring("a backup"):
        bench.triune("backup", str(bench.cluster.directory / "backup"))
