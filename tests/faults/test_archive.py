"""Usage: archive.py folder|minio|garage|seaweedfs|rclone FAULTS OUTAGE_SECONDS

Three members with three groups archive transactions. Each counts in the cache, writes a key and appends a record.

1. No write fails while the bucket is down, or full.
2. A restore of any time has each transaction in all three stores or in none.
3. A restore of the newest time has all transactions that were acknowledged before the last cut.
4. A standby takes over after all members are killed, and a consumer at a lost offset gets each new record.
5. The standby has five members. Three others take over from them with `--drain`, under load, and lose nothing.

The loss and the time of the promotion depend on the machine, so they are printed and not judged.
`scripts/faults-archive` runs it.
"""

import json
import os
import re
import socket
import sys
import threading
import time
import uuid
from contextlib import closing, contextmanager, suppress
from datetime import datetime, timezone
from pathlib import Path
from subprocess import run

from buckets import BUCKET, KEY, REGION, SECRET, Server
from cluster import HOST, PATIENCE_SECONDS, Cluster, background
from confluent_kafka import OFFSET_BEGINNING, Consumer, KafkaError, TopicPartition

FLAGS = ["--listeners=etcd,redis,kafka,admin", "--groups=3"]
PARTITIONS = range(3)
RESTORES = 4


def triune(cluster, *words):
    done = run([cluster.binary, *map(str, words)], capture_output=True, text=True, env=cluster.env)
    assert done.returncode == 0, done.stderr
    return done.stdout


def commit(cluster, member, name):
    """Sends one transaction, and returns whether it is acknowledged."""
    partition = hash(name) % len(PARTITIONS)
    commands = f"MULTI\r\nSADD names {name}\r\nKV.PUT names/{name} x\r\nMQ.PRODUCE orders k {name} PARTITION {partition}\r\nEXEC\r\n"
    with suppress(OSError), socket.create_connection((HOST, cluster.ports[member]["redis"]), timeout=5) as connection:
        connection.sendall(commands.encode())
        with connection.makefile("rb") as replies:
            return [replies.readline() for _ in range(5)][-1] == b"*3\r\n"


class Writer:
    """Commits until it is stopped. `acknowledged` has the time of each name, and `failures` counts the others."""

    def __init__(self, cluster):
        self.acknowledged, self.failures, self.stopped = {}, 0, threading.Event()
        self.threads = [background(self.write, cluster, member) for member in cluster.founders]

    def write(self, cluster, member):
        while not self.stopped.wait(0.02):
            if commit(cluster, member, name := uuid.uuid4().hex):
                self.acknowledged[name] = time.time()
            else:
                self.failures += 1

    def await_progress(self, cluster):
        count = len(self.acknowledged)
        cluster.until("writes go on", lambda: len(self.acknowledged) > count + 30)

    def stop(self):
        self.stopped.set()
        for thread in self.threads:
            thread.join()


def connect(cluster):
    config = {
        "group.id": "reader",
        "enable.auto.commit": False,
        "enable.partition.eof": True,
        "auto.offset.reset": "error",
    }
    return closing(Consumer({"bootstrap.servers": ",".join(cluster.addresses("kafka"))} | config))


def end_offsets(cluster):
    with connect(cluster) as consumer:
        return {n: consumer.get_watermark_offsets(TopicPartition("orders", n), PATIENCE_SECONDS)[1] for n in PARTITIONS}


def records(cluster, starts):
    """Returns the values from these offsets on. The end shows only in a partition that gets no more records."""
    values, ended = [], set()
    with connect(cluster) as consumer:
        consumer.assign([TopicPartition("orders", partition, start) for partition, start in starts.items()])
        while len(ended) < len(starts):
            message = consumer.poll(PATIENCE_SECONDS)
            if error := message.error():
                assert error.code() == KafkaError._PARTITION_EOF, error
                ended.add(message.partition())
            else:
                values.append(message.value().decode())
    return values


def names_in_all_stores(cluster):
    """Returns the names of the transactions, which must be the same in each store."""

    def words(*command):
        return run(command, capture_output=True, text=True, check=True).stdout.split()

    def agreed():
        cached = words("redis-cli", "-p", str(cluster.ports[0]["redis"]), "SMEMBERS", "names")
        keys = words("etcdctl", "--endpoints", cluster.addresses("etcd")[0], "get", "--prefix", "--keys-only", "names/")
        values = records(cluster, dict.fromkeys(PARTITIONS, OFFSET_BEGINNING))
        return sorted(cached) == sorted(key.removeprefix("names/") for key in keys) == sorted(values) and set(cached)

    # A transaction that was decided at the cut reaches the other groups after the start.
    return cluster.until("the stores have the same transactions", agreed)


@contextmanager
def restored(primary, url, *options):
    """Yields a cluster of one member, and the time of its cut."""
    with Cluster(FLAGS, proxied=False, size=1) as cluster:
        cluster.env = primary.env
        report = triune(cluster, "restore", url, f"--data-dir={cluster.directory}/m0", *options)
        cluster.start_all()
        yield cluster, datetime.fromisoformat(re.search(r"as of (\S+)Z", report)[1] + "+00:00").timestamp()


def check_restore(primary, url, writer, *options):
    with restored(primary, url, *options) as (cluster, cut_time):
        names = names_in_all_stores(cluster)
        # The cluster's time follows its leader's clock, within the delay of a message.
        missing = [name for name, at in writer.acknowledged.items() if at < cut_time - 0.5 and name not in names]
        assert not missing, missing
        print(f"restored {len(names)} transactions", *options)


def spans(cluster, url):
    found = re.findall(r"restore +(\S+)Z to (\S+)Z", triune(cluster, "archive", "list", url))
    return [[datetime.fromisoformat(f"{text}+00:00").timestamp() for text in span] for span in found]


def await_cut(cluster, url):
    now = time.time()
    cluster.until("a later cut is archived", lambda: any(end > now for _, end in spans(cluster, url)))


@contextmanager
def outage(primary, server, url):
    if server:
        primary.stop("bucket")
        yield
        server.start()
        primary.until("the bucket answers", lambda: server.tries(server.keys))
    else:
        hidden = url.rename(url.with_name("unmounted"))
        yield
        hidden.rename(url)


@contextmanager
def full(server, url):
    """Only a folder and Garage can be filled at once. MinIO enforces a quota minutes later."""
    if server:
        server.garage("bucket", "set-quotas", BUCKET, "--max-objects", "1")
        yield
        server.garage("bucket", "set-quotas", BUCKET, "--max-objects", "none")
    else:
        with suppress(OSError), open(url / "filler", "wb", buffering=0) as filler:
            while True:
                filler.write(bytes(1 << 16))
        yield
        (url / "filler").unlink()


def write_through(primary, writer, what, seconds):
    """Requires that no write fails, and that the status says why the archive is behind."""

    def error():
        status = triune(primary, "status", "--json", f"--endpoints={primary.addresses('etcd')[0]}")
        return json.loads(status)["archive"]["error"]

    failures, count, end = writer.failures, len(writer.acknowledged), time.monotonic() + seconds
    while time.monotonic() < end:
        writer.await_progress(primary)
    cause = primary.until("the status has the cause", error)
    assert writer.failures == failures, f"{writer.failures - failures} writes have failed"
    print(
        f"{len(writer.acknowledged) - count} writes and no failure while the bucket is {what}; the status says: {cause}"
    )


def await_standby(standby, url):
    def follows():
        return len(re.findall(r"m\d is [01] s behind", triune(standby, "archive", "list", url))) == len(
            standby.founders
        )

    standby.until("the standby follows", follows)


def switch(primary, url):
    with Cluster([*FLAGS, f"--standby={url}"], proxied=False) as standby:
        standby.env = primary.env
        writer = Writer(primary)
        primary.until(
            "the new primary has an archive", lambda: "restored from" in triune(primary, "archive", "list", url)
        )
        for member in standby.founders:
            standby.start(member)
        await_standby(standby, url)
        writer.await_progress(primary)

        began = time.monotonic()
        assert "nothing is lost" in triune(standby, "promote", url, "--drain")
        standby.until("the standby takes writes", lambda: commit(standby, 0, "second"))
        seconds = time.monotonic() - began
        writer.stop()
        for name in list(primary.processes):
            primary.processes.pop(name).wait(PATIENCE_SECONDS)
        assert writer.acknowledged.keys() <= names_in_all_stores(standby)
        print(
            f"switched from {len(primary.founders)} members to {len(standby.founders)} in {seconds:.1f} s; nothing is lost"
        )


def promote(primary, standby, url, writer):
    await_standby(standby, url)
    ends = end_offsets(primary)
    primary.stop(*(f"m{member}" for member in primary.founders))
    killed = time.time()
    writer.stop()

    began = time.monotonic()
    triune(standby, "promote", url)
    standby.until("the standby takes writes", lambda: commit(standby, 0, "first"))
    seconds = time.monotonic() - began
    new = [f"new{n}" for n in range(20)]
    assert all(commit(standby, 0, name) for name in new)
    names = names_in_all_stores(standby)
    assert set(new) <= set(records(standby, ends))
    lost = [at for name, at in writer.acknowledged.items() if name not in names]
    print(f"promoted in {seconds:.1f} s; the last {killed - min(lost, default=killed):.1f} s of writes are lost")


def check_refusal(cluster):
    """rclone answers a request for a range with the status 200, which the S3 client refuses."""
    cluster.start(0)
    assert cluster.processes.pop("m0").wait(PATIENCE_SECONDS) and "cannot use --archive" in cluster.log("m0")
    print("ok: refused at the start")


def main(kind, faults, outage_seconds):
    with Cluster(FLAGS) as primary, Cluster(FLAGS, proxied=False, size=5) as standby:
        server, url = None, Path(os.environ["SMALL_DISK"]) / "archive"
        if kind == "folder":
            url.mkdir()
        else:
            server, url = Server(primary, kind), f"s3://{BUCKET}/shop"
            server.create()
            primary.env = {"AWS_ENDPOINT_URL": f"http://{server.address}", "AWS_REGION": REGION}
            primary.env |= {"AWS_ACCESS_KEY_ID": KEY, "AWS_SECRET_ACCESS_KEY": SECRET}
        primary.flags.append(f"--archive={url}")
        if kind == "rclone":
            return check_refusal(primary)
        primary.start_all()
        triune(primary, "topic", "create", "orders", "--partitions=3", f"--endpoints={primary.addresses('etcd')[0]}")
        standby.env = primary.env
        for member in standby.founders:
            standby.start(member, f"--standby={url}", f"--archive={url}")

        writer = Writer(primary)
        writer.await_progress(primary)
        began = time.time()
        for _ in primary.faults(int(faults), groups=3):
            writer.await_progress(primary)
        for _ in range(5):
            writer.await_progress(primary)
        with outage(primary, server, url):
            write_through(primary, writer, "down", int(outage_seconds))
        await_cut(primary, url)
        if kind in ("folder", "garage"):
            with full(server, url):
                write_through(primary, writer, "full", 5)
            await_cut(primary, url)
        [first] = re.findall(r"^cluster-\w+", triune(primary, "archive", "list", url), re.MULTILINE)
        promote(primary, standby, url, writer)
        switch(standby, url)

        url = f"{url}/{first}"
        print(triune(primary, "archive", "verify", url), end="")
        check_restore(primary, url, writer)
        usable = [(max(start, began), end) for start, end in spans(primary, url) if end > began]
        for _ in range(RESTORES):
            at = datetime.fromtimestamp(primary.random.uniform(*primary.random.choice(usable)), timezone.utc)
            check_restore(primary, url, writer, f"--at={at:%FT%T.%f}Z")
        print(f"ok: {len(writer.acknowledged)} transactions, archived in {kind}")


main(*sys.argv[1:])
