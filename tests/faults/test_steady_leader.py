"""Overload causes no leader election.

Three members with default settings share this machine with two busy loops and three loads that never wait:

    SET      50 connections with a pipeline of 16, on 200,000 keys
    order    64 clients commit a compare, a key, a cache entry and a record
    produce  four librdkafka producers with 1,024 records of 1 KiB in flight each

It fails if a member starts an election, even a pre-vote, or if the term or the leader of a group changes. It also
fails if a load ends or gets nothing done, or if the members take more than 6 GB of disk.
"""

import json
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from threading import Event

import pytest

from support import effort, install
from support.brokers import LARGE, Brokers, Topic, install_load
from support.cluster import MEMBERS
from support.processes import output, stored_bytes
from support.servers import post, redis_benchmark

pytestmark = pytest.mark.timed

DISK_BYTES_MAX = 6 * 10**9
RUN_SECONDS, RUN_SECONDS_MAX = 5, 120


# A load yields the number of operations after each run of a few seconds. Between its runs it frees their disk space.


def sets(cluster, leader):
    requests = 200_000
    while True:
        command = redis_benchmark(cluster.ports[leader]["redis"], "set", 200_000, 64, pipeline=16)
        output(*command, "-n", requests, timeout=RUN_SECONDS_MAX)
        yield requests


def orders(cluster, leader):
    brokers, endpoints = ",".join(cluster.addresses("kafka")), ",".join(cluster.addresses("etcd"))
    output(cluster.binary, "topic", "create", "bench", "--set=retention.bytes=10000000", f"--brokers={brokers}")
    command = [cluster.binary, "bench", "etcd", f"--endpoints={endpoints}", "--workload=commit", "--json"]
    while True:
        report = json.loads(output(*command, f"--duration={RUN_SECONDS}s", "--warmup=0", timeout=RUN_SECONDS_MAX))
        if report["errors"]:
            print(f"orders have failed: {report['errors']}")
        yield report["ops"]
        revision = post(cluster.ports[leader], "maintenance/status", {}, RUN_SECONDS_MAX)["header"]["revision"]
        assert post(cluster.ports[leader], "kv/compaction", {"revision": revision}, RUN_SECONDS_MAX), "cannot compact"


def records(cluster, _):
    pids = [cluster.processes[f"m{member}"].pid for member in MEMBERS]
    topic = Topic(Brokers(cluster.addresses("kafka"), pids, cluster.directory))
    while True:
        # A number of records bounds the disk space on a machine of any speed.
        yield topic.produce(LARGE, 1024, 0, "-n200000")["acknowledged"]
        topic.delete()
        topic.create()


@contextmanager
def running(loads):
    """Runs each load on a thread. Yields their futures by name, which end early only with an error."""
    is_over = Event()

    def repeat(name, load):
        began, total = time.monotonic(), 0
        for operations in load:
            assert operations, f"a run of the load `{name}` got nothing done"
            total += operations
            if is_over.is_set():
                return total / (time.monotonic() - began)

    with ThreadPoolExecutor(len(loads)) as pool:
        try:
            yield {name: pool.submit(repeat, name, load) for name, load in loads.items()}
        finally:
            is_over.set()


def role_changes(cluster):
    """The log has every change of a role in group 0, also a pre-vote that is over before anyone could ask."""
    return {f"m{n}: {line}" for n in MEMBERS for line in cluster.log(f"m{n}").splitlines() if "role changed" in line}


def leaders(cluster):
    """The term and the leader of each group, as each member sees them."""
    pages = cluster.until("all members list their groups", lambda: all_pages(cluster, "/groups"))
    return [{group["group"]: (group["term"], group["leader"]) for group in json.loads(page)} for page in pages]


def all_pages(cluster, path):
    pages = [cluster.page(member, path) for member in MEMBERS]
    return all(pages) and pages


@pytest.fixture(autouse=True)
def _load_generators():
    install.redis()
    install_load()


@pytest.mark.case("long", minutes=effort(2, 10))
def test_no_election_under_overload(cluster, minutes):
    cluster.start_all()
    leader = cluster.leader()
    first_leaders, first_changes = leaders(cluster), role_changes(cluster)
    assert first_changes, "the first election is not in the logs, so a later one would be missed too"

    def check():
        now, changes = leaders(cluster), role_changes(cluster) - first_changes
        assert not changes, "\n".join(["an election has started:", *sorted(changes)])
        assert now == first_leaders, f"terms and leaders were {first_leaders}, and are {now}"

    for number in range(2):
        cluster.spawn(f"loop{number}", ["sh", "-c", "while :; do :; done"])
    loads = {"SET": sets(cluster, leader), "order": orders(cluster, leader), "produce": records(cluster, leader)}
    deadline, disk_bytes = time.monotonic() + 60 * minutes, 0
    with running(loads) as rates:
        while time.monotonic() < deadline:
            time.sleep(2)
            check()
            for rate in rates.values():
                if rate.done():
                    raise rate.exception()
            disk_bytes = max(disk_bytes, stored_bytes(cluster.directory))
            assert disk_bytes < DISK_BYTES_MAX, f"the members take {disk_bytes:,} bytes of disk"
    check()
    lines = [f"| {name} | {rate.result():,.0f} |" for name, rate in rates.items()]
    print("| load | per second |", "|--|--:|", *lines, sep="\n")
    print(f"\nNo election in {minutes:g} minutes. The members took at most {disk_bytes / 1e9:.1f} GB of disk together.")
