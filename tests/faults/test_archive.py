"""Continuous archiving, point-in-time recovery and standby promotion, under faults.

Three members archive transactions. Each counts in the cache, writes a key and appends a record. The cache and the topic
are in two data groups.

1. No write fails while the bucket is down, or full.
2. A restore of any time has each transaction in all three stores or in none.
3. A restore of the newest time has all transactions that were acknowledged before the last restore point.
4. A standby takes over after all members are killed, and a consumer at a lost offset gets each new record.
5. The standby has five members. Three others take over from them with `--drain`, under load, and lose nothing.

The loss and the time of the promotion depend on the machine, so they are printed and not asserted.
"""

import json
import re
import time
from contextlib import contextmanager, suppress
from datetime import UTC, datetime

import pytest

from faults.archive_workload import (
    Writer,
    await_restore_point,
    commit,
    end_offsets,
    names_in_all_stores,
    records,
    spans,
    triune,
)
from support import effort
from support.buckets import BUCKET, KEY, REGION, SECRET
from support.cluster import TIMEOUT_SECONDS, Cluster
from support.processes import output

FLAGS = ["--listeners=etcd,redis,kafka,admin"]
RESTORES = 4


@contextmanager
def restored(primary, url, *options):
    """Yields a cluster of one member, and the time of its restore point."""
    with Cluster(FLAGS, proxied=False, size=1) as cluster:
        cluster.env = primary.env
        report = triune(cluster, "restore", url, f"--data-dir={cluster.directory}/m0", *options)
        cluster.start_all()
        yield cluster, datetime.fromisoformat(re.search(r"as of (\S+)Z", report)[1] + "+00:00").timestamp()


def check_restore(primary, url, writer, *options):
    with restored(primary, url, *options) as (cluster, restore_time):
        names = names_in_all_stores(cluster)
        # The cluster's time follows its leader's clock, within the delay of a message.
        missing = [name for name, at in writer.acknowledged.items() if at < restore_time - 0.5 and name not in names]
        assert not missing, missing
        print(f"restored {len(names)} transactions", *options)


@contextmanager
def unavailable(primary, server, url):
    if server:
        primary.stop("bucket")
        yield
        server.start()
        primary.until("the bucket responds", lambda: server.tries(server.keys))
    else:
        hidden = url.rename(url.with_name("unmounted"))
        yield
        hidden.rename(url)


@contextmanager
def full(server, url):
    """Only a directory and Garage can be filled immediately. MinIO enforces a quota minutes later."""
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
            standby.initial_members
        )

    standby.until("the standby follows", follows)


def switch(primary, url):
    with Cluster([*FLAGS, f"--standby={url}"], proxied=False) as standby:
        standby.env = primary.env
        writer = Writer(primary)
        primary.until(
            "the new primary has an archive", lambda: "restored from" in triune(primary, "archive", "list", url)
        )
        for member in standby.initial_members:
            standby.start(member)
        await_standby(standby, url)
        writer.await_progress(primary)

        began = time.monotonic()
        assert "nothing is lost" in triune(standby, "promote", url, "--drain")
        standby.until("the standby takes writes", lambda: commit(standby, 0, "second"))
        seconds = time.monotonic() - began
        writer.stop()
        for name in list(primary.processes):
            primary.processes.pop(name).wait(TIMEOUT_SECONDS)
        assert writer.acknowledged.keys() <= names_in_all_stores(standby)
        print(
            f"switched from {len(primary.initial_members)} members to {len(standby.initial_members)} in {seconds:.1f} s"
        )


def promote(primary, standby, url, writer):
    await_standby(standby, url)
    ends = end_offsets(primary)
    primary.stop(*(f"m{member}" for member in primary.initial_members))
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


@pytest.fixture
def small_disk(tmp_path):
    """A directory can be filled only on its own file system. Needs root."""
    output("mount", "-t", "tmpfs", "-o", "size=256m", "archive", tmp_path)
    yield tmp_path
    output("umount", "--lazy", tmp_path)


@pytest.fixture
def primary(new_cluster):
    return new_cluster(FLAGS)


@pytest.fixture
def server(primary, start_object_store, store):
    return None if store == "directory" else start_object_store(primary, store)


@pytest.fixture
def url(request, primary, server):
    """The location of the primary's archive."""
    if server:
        url = f"s3://{BUCKET}/shop"
        primary.env = {"AWS_ENDPOINT_URL": f"http://{server.address}", "AWS_REGION": REGION}
        primary.env |= {"AWS_ACCESS_KEY_ID": KEY, "AWS_SECRET_ACCESS_KEY": SECRET}
    else:
        url = request.getfixturevalue("small_disk") / "archive"
        url.mkdir()
    primary.flags += [f"--archive={url}", "--archive-allow-standby"]
    return url


@pytest.mark.case("long", store="rclone")
@pytest.mark.usefixtures("url")
def test_incompatible_store_is_rejected(primary):
    """rclone responds to a range request with status 200, which the S3 client rejects."""
    primary.start(0)
    assert primary.processes["m0"].wait(TIMEOUT_SECONDS) != 0
    assert "cannot use --archive" in primary.log("m0")


@pytest.mark.case("long", store="directory", faults=9, outage=10)
@pytest.mark.case("long", store="minio", faults=9, outage=effort(60, 600))
@pytest.mark.case("long", store="garage", faults=9, outage=10)
@pytest.mark.case("long", store="seaweedfs", faults=9, outage=10)
def test_disaster_recovery(new_cluster, primary, server, url, store, faults, outage):
    standby = new_cluster(FLAGS, proxied=False, size=5)
    primary.start_all(data_groups=2)
    primary.spread_slots()
    triune(primary, "topic", "create", "orders", "--partitions=3", f"--endpoints={primary.addresses('etcd')[0]}")
    standby.env = primary.env
    for member in standby.initial_members:
        standby.start(member, f"--standby={url}", f"--archive={url}", "--archive-allow-standby")

    writer = Writer(primary)
    writer.await_progress(primary)
    began = time.time()
    for _ in primary.faults(faults):
        writer.await_progress(primary)
    for _ in range(5):
        writer.await_progress(primary)
    with unavailable(primary, server, url):
        write_through(primary, writer, "down", outage)
    await_restore_point(primary, url)
    if store in ("directory", "garage"):
        with full(server, url):
            write_through(primary, writer, "full", 5)
        await_restore_point(primary, url)
    [first] = re.findall(r"^cluster-\w+", triune(primary, "archive", "list", url), re.MULTILINE)
    promote(primary, standby, url, writer)
    switch(standby, url)

    url = f"{url}/{first}"
    print(triune(primary, "archive", "verify", url), end="")
    check_restore(primary, url, writer)
    usable = [(max(start, began), end) for start, end in spans(primary, url) if end > began]
    for _ in range(RESTORES):
        at = datetime.fromtimestamp(primary.random.uniform(*primary.random.choice(usable)), UTC)
        check_restore(primary, url, writer, f"--at={at:%FT%T.%f}Z")
