"""Measures the restart of a follower that has missed some writes: python -m bench restart

Three members have KEYS cache keys of 100 B. A follower shuts down, one client sends either no SET or 12,000 to the
leader, and the follower starts again. The time ends when it is ready. It prints a Markdown table.

    KEYS    the number of keys (5000000)    TRIUNE      the binary (a release build)
    ROUNDS  restarts of each kind (5)       TRIUNE_OLD  a second binary, measured afterwards
"""

import os
import time
from statistics import median

from support.binary import triune_binary
from support.cluster import MEMBERS, Cluster
from support.processes import in_turn, log, output, until
from support.servers import fill_cache, pids_of, redis_benchmark, settle

KEYS, ROUNDS = int(os.getenv("KEYS", 5_000_000)), int(os.getenv("ROUNDS", 5))
MISSED_WRITES = 12_000
# The cache's flush is deferred by up to 5 s, and the log is compacted only after it.
FLUSH_SECONDS = 6


def ready_seconds(cluster, missed_writes):
    leader = cluster.leader()
    follower = (leader + 1) % len(MEMBERS)
    process = cluster.processes.pop(f"m{follower}")
    process.terminate()
    process.wait()
    if missed_writes:
        output(*redis_benchmark(cluster.ports[leader]["redis"], "set", KEYS, 100, clients=1), "-n", missed_writes)
        time.sleep(FLUSH_SECONDS)
    settle(pids_of(cluster))

    began = time.monotonic()
    cluster.start(follower)
    until("the follower is ready", lambda: cluster.page(follower, "/readyz"), interval_seconds=0.02)
    seconds = time.monotonic() - began
    log(f"ready {seconds:.2f} s after the start, with {missed_writes:,} missed writes")
    return seconds


def measure(name, binary):
    """Returns a line of the table."""
    with Cluster(["--maxmemory=2GiB"], proxied=False) as cluster:
        cluster.binary = binary
        cluster.start_all()
        fill_cache(cluster.ports[cluster.leader()]["redis"], KEYS, 100)
        time.sleep(FLUSH_SECONDS)
        runs = {0: [], MISSED_WRITES: []}
        for _, missed_writes in in_turn(runs, ROUNDS):
            runs[missed_writes].append(ready_seconds(cluster, missed_writes))
        snapshots = sum(cluster.log(f"m{member}").count("stored a snapshot") for member in MEMBERS)
    none, some = map(median, runs.values())
    return f"| {name} | {none:.2f} | {some:.2f} | {some / none:.2f} × | {snapshots} |"


def main():
    binaries = {"Triune": triune_binary(), "old Triune": os.getenv("TRIUNE_OLD")}
    lines = [measure(name, binary) for name, binary in binaries.items() if binary]
    head = f"| server | seconds until ready | after {MISSED_WRITES:,} missed writes | ratio | snapshots |"
    print(head, "|--|--:|--:|--:|--:|", *lines, sep="\n")


if __name__ == "__main__":
    main()
