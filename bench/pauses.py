"""Measures the longest wait of a lone client while a member does large work: python -m bench pauses [ROW...]

    row       work
    grow      KEYS new cache keys of 100 B arrive, in 4 pipelines of 500
    rewrite   all of them are written again in the same way
    expire    they all expire in the same millisecond
    evict     `maxmemory` is lowered to half of the size of their values
    flushdb   FLUSHDB, until their rows are deleted
    snapshot  a follower with an empty disk gets them from the leader
    backup    `triune backup` saves them
    put       2/5 as many etcd keys of 100 B arrive, in 4 transactions of 128 at a time
    compact   each of those has two versions, and a physical compaction removes the older one
    delete    one request deletes them all
    revoke    their lease is revoked
    topic     a topic of 400 B for each of KEYS is deleted

The probe sends one SET after the other, a millisecond apart, from the start of the work until the members are idle
again. An error counts as a reply, because `evict` rejects writes for a while. Each run has a new member with default
settings, or three for `snapshot`. The data is on tmpfs, so that the disk adds no waits. With two binaries, they take
turns (A-B-B-A).

    RUNS      runs of each side (5)                TRIUNE      the binary (a release build)
    KEYS      the number of cache keys (5000000)   TRIUNE_OLD  a second binary to compare with
    DATA_DIR  where the members' data is (/dev/shm)

It prints a Markdown table of medians. It needs 8 GB of memory, twice that for `snapshot`, and a quiet machine. `topic`
needs cc, kcat and librdkafka-dev.
"""

import multiprocessing
import os
import socket
import sys
import tempfile
import time
from base64 import b64encode
from collections import namedtuple
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from statistics import median

from support import HOST
from support.binary import triune_binary
from support.brokers import LARGE, Brokers, Topic, install_load
from support.cluster import TIMEOUT_SECONDS, Cluster
from support.processes import in_turn, log, output, usage
from support.servers import pids_of, post, settle

RUNS, KEYS = int(os.getenv("RUNS", 5)), int(os.getenv("KEYS", 5_000_000))
CLIENTS, PIPELINE, VALUE = 4, 500, 100 * b"v"
ETCD_KEYS, PUTS_PER_TXN = KEYS * 2 // 5, 128
RECORD_BYTES, TOPIC_BYTES = 1024, 400 * KEYS
PROBE_PAUSE_SECONDS = 0.001
FLUSHES_METRIC = "etcd_disk_backend_commit_duration_seconds_count"

Run = namedtuple("Run", "longest_ms work_seconds")


class Server:
    """The leader of a running cluster."""

    def __init__(self, cluster):
        self.cluster, self.member = cluster, cluster.leader()
        self.ports = cluster.ports[self.member]

    def redis(self, command):
        """Returns the reply, which must be one line."""
        with connect(self.ports["redis"]) as connection:
            connection.sendall(f"{command}\r\n".encode())
            reply = connection.makefile().readline().strip()
        assert not reply.startswith("-"), f"{command}: {reply}"
        return reply[1:]

    def etcd(self, call, request):
        response = post(self.ports, call, request, TIMEOUT_SECONDS)
        assert response, f"{call} failed"
        return response

    def set_keys(self, *options):
        """Writes each of the cache's keys once."""
        # The number of the pipeline comes last, so that neighbouring keys do not arrive together.
        template = b"".join(resp(b"SET", b"key:%03d:########" % n, VALUE, *options) for n in range(PIPELINE))
        expected = PIPELINE * b"+OK\r\n"

        def send(client):
            with connect(self.ports["redis"]) as connection:
                replies = connection.makefile("rb")
                for number in range(client, KEYS // PIPELINE, CLIENTS):
                    connection.sendall(template.replace(b"########", b"%08d" % number))
                    received = replies.read(len(expected))
                    assert received == expected, received.replace(b"+OK\r\n", b"")[:200]

        in_parallel(send)

    def put_keys(self, lease=0):
        """Writes each of the etcd keys once, and returns the revision."""
        value = base64(VALUE)

        def send(client):
            for number in range(client, ETCD_KEYS // PUTS_PER_TXN, CLIENTS):
                keys = (base64(b"key/%03d/%08d" % (n, number)) for n in range(PUTS_PER_TXN))
                puts = [{"request_put": {"key": key, "value": value, "lease": lease}} for key in keys]
                self.etcd("kv/txn", {"success": puts})

        in_parallel(send)
        return self.etcd("kv/range", {"key": base64(b"key")})["header"]["revision"]

    def await_keys(self, count_max):
        self.cluster.until(f"at most {count_max} keys are left", lambda: int(self.redis("DBSIZE")) <= count_max)


# Each row prepares a server, and returns the work to measure.


def grow(server):
    return server.set_keys


def rewrite(server):
    server.set_keys()
    return server.set_keys


def expire(server):
    began = time.time()
    server.set_keys()
    deadline = time.time() + 2 * (time.time() - began) + 1
    server.set_keys(b"PXAT", b"%d" % (1000 * deadline))
    assert time.time() < deadline, "keys have expired while they were written"
    time.sleep(deadline - time.time())
    return partial(server.await_keys, 1)


def evict(server):
    server.set_keys()
    server.redis("CONFIG SET maxmemory-policy allkeys-lru")

    def work():
        server.redis(f"CONFIG SET maxmemory {KEYS * len(VALUE) // 2}")
        server.await_keys(KEYS // 2)

    return work


def flushdb(server):
    server.set_keys()
    return partial(server.redis, "FLUSHDB")


def snapshot(server):
    server.set_keys()
    cluster = server.cluster
    return partial(cluster.replace_disk, (server.member + 1) % len(cluster.members))


def backup(server):
    server.set_keys()
    cluster = server.cluster
    endpoints = f"--endpoints={cluster.addresses('etcd')[server.member]}"
    return partial(output, cluster.binary, "backup", cluster.directory / "backup", endpoints)


def put(server):
    return server.put_keys


def compact(server):
    server.put_keys()
    return partial(server.etcd, "kv/compaction", {"revision": server.put_keys(), "physical": True})


def delete(server):
    server.put_keys()
    return partial(server.etcd, "kv/deleterange", {"key": base64(b"key/"), "range_end": base64(b"key0")})


def revoke(server):
    lease = server.etcd("lease/grant", {"TTL": 3600})["ID"]
    server.put_keys(lease)
    return partial(server.etcd, "lease/revoke", {"ID": lease})


def topic(server):
    cluster = server.cluster
    large = Topic(Brokers(cluster.addresses("kafka"), pids_of(cluster), cluster.directory))
    large.produce(LARGE, RECORD_BYTES, 0, f"-n{TOPIC_BYTES // RECORD_BYTES}")
    return large.delete


ROWS = {
    row.__name__: row
    for row in (grow, rewrite, expire, evict, flushdb, snapshot, backup, put, compact, delete, revoke, topic)
}


def connect(port):
    return socket.create_connection((HOST, port), TIMEOUT_SECONDS)


def resp(*words):
    return b"*%d\r\n" % len(words) + b"".join(b"$%d\r\n%s\r\n" % (len(word), word) for word in words)


def base64(raw):
    return b64encode(raw).decode()


def in_parallel(send):
    with ThreadPoolExecutor(CLIENTS) as pool:
        list(pool.map(send, range(CLIENTS)))


def probe(port, pipe):
    """Sends a message after its first SET. When it receives one, it sends the longest wait in seconds."""
    with connect(port) as connection:
        replies = connection.makefile("rb")

        def timed_set():
            sent_at = time.monotonic()
            connection.sendall(resp(b"SET", b"probe", VALUE))
            assert replies.readline(), "the server has closed the connection"
            return time.monotonic() - sent_at

        longest = timed_set()
        pipe.send("started")
        while not pipe.poll(PROBE_PAUSE_SECONDS):
            longest = max(longest, timed_set())
    pipe.send(longest)


def await_idle(cluster):
    """Waits for what the work has left to the background. The probe alone takes little CPU time and few flushes."""

    def flushes():
        return sum(cluster.metric(member, FLUSHES_METRIC) for member in cluster.members)

    def is_idle():
        cpu_before, flushes_before = usage(pids_of(cluster)).cpu_seconds, flushes()
        time.sleep(1)
        cpu_seconds, count = usage(pids_of(cluster)).cpu_seconds - cpu_before, flushes() - flushes_before
        # While dead rows are left, each flush removes some, and the next one follows within 100 ms.
        return cpu_seconds < 0.6 and count <= 2 * len(cluster.members)

    cluster.until("the members are idle", is_idle)


def measure(row, binary):
    with Cluster(proxied=False, size=3 if row == "snapshot" else 1) as cluster:
        cluster.binary = binary
        cluster.start_all()
        server = Server(cluster)
        work = ROWS[row](server)
        # The keys of `expire` do not wait.
        if row != "expire":
            settle(pids_of(cluster))

        # In a process of its own, the probe does not wait for the interpreter's lock.
        pipe, probes_end = multiprocessing.Pipe()
        arguments = server.ports["redis"], probes_end
        multiprocessing.get_context("fork").Process(target=probe, args=arguments, daemon=True).start()
        probes_end.close()
        pipe.recv()
        began = time.monotonic()
        work()
        work_seconds = time.monotonic() - began
        await_idle(cluster)
        pipe.send("stop")
        return Run(1000 * pipe.recv(), work_seconds)


def main(rows):
    if set(rows) - set(ROWS):
        sys.exit(__doc__)
    if "topic" in (rows or ROWS):
        install_load()
    tempfile.tempdir = os.getenv("DATA_DIR", "/dev/shm")
    binaries = {"Triune": triune_binary(), "old Triune": os.getenv("TRIUNE_OLD")}
    sides = list(filter(binaries.get, binaries))
    print("| work | server | longest `SET` in ms | range | against the last side | work in s |")
    print("|--|--|--:|--:|--:|--:|")
    for row in rows or ROWS:
        runs = {side: [] for side in sides}
        for _, side in in_turn(sides, RUNS):
            runs[side].append(run := measure(row, binaries[side]))
            log(f"{row}, {side}: {run.longest_ms:.0f} ms, work of {run.work_seconds:.1f} s")
        medians = {side: Run(*map(median, zip(*runs[side]))) for side in sides}
        for side, middle in medians.items():
            waits = [run.longest_ms for run in runs[side]]
            cells = [row, side, f"{middle.longest_ms:.0f}", f"{min(waits):.0f} to {max(waits):.0f}"]
            cells += [f"{middle.longest_ms / medians[sides[-1]].longest_ms:.2f} ×", f"{middle.work_seconds:.1f}"]
            print(f"| {' | '.join(cells)} |", flush=True)


if __name__ == "__main__":
    main(sys.argv[1:])
