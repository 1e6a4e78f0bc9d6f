"""Measures the longest wait of a producer while another topic is deleted: python -m bench freeing

Three members with default settings get a topic, which is then deleted. Freeing disk space takes 40 ms for each MiB, in
the thread that does it (bench/programs/slow_freeing.c). Meanwhile, four producers send 20 MB/s to another topic at a
steady rate. Each run has a new cluster. With two binaries, they take turns (A-B-B-A).

    RUNS       runs of each side (5)          TRIUNE      the binary (a release build, linked dynamically)
    TOPIC_MIB  the size of the topic (384)    TRIUNE_OLD  a second binary to compare with

It prints a Markdown table of medians. A run takes about half a minute. It needs cc, kcat and librdkafka-dev.
"""

import os
import time
from collections import namedtuple
from concurrent.futures import ThreadPoolExecutor
from statistics import median

from support.binary import triune_binary
from support.brokers import LARGE, Brokers, Topic, install_load
from support.cloud import SlowFreeingCluster
from support.cluster import MEMBERS
from support.processes import in_turn, log, stored_bytes
from support.servers import pids_of

RUNS, TOPIC_MIB = int(os.getenv("RUNS", 5)), int(os.getenv("TOPIC_MIB", 384))
MS_PER_MIB, RECORD_BYTES, BYTES_PER_SECOND = 40, 1024, 20_000_000
MIB = 1 << 20
# The producers connect and warm up before the deletion, and the members take a moment to act on it.
LEAD_SECONDS, TRAIL_SECONDS = 1, 2

Run = namedtuple("Run", "longest_ms p99_ms critical_mib")


def measure(binary):
    with SlowFreeingCluster(MS_PER_MIB) as cluster:
        cluster.binary = binary
        cluster.start_all()
        brokers = Brokers(cluster.addresses("kafka"), pids_of(cluster), cluster.directory)
        deleted, other = Topic(brokers), Topic(brokers)
        deleted.produce(LARGE, RECORD_BYTES, 0, f"-n{TOPIC_MIB * MIB // RECORD_BYTES}")

        def has_flushed(member):
            return stored_bytes(cluster.data_dir(member) / "mq") >= TOPIC_MIB * MIB

        cluster.until("the records are in segment files", lambda: all(map(has_flushed, MEMBERS)))
        earlier = len(cluster.freed())
        seconds = LEAD_SECONDS + TOPIC_MIB * MS_PER_MIB / 1000 + TRAIL_SECONDS
        with ThreadPoolExecutor() as pool:
            producers = pool.submit(
                other.produce, LARGE, RECORD_BYTES, seconds, f"-p{BYTES_PER_SECOND // RECORD_BYTES}"
            )
            time.sleep(LEAD_SECONDS)
            deleted.admin("delete")
            report = producers.result()

        freed = cluster.freed()[earlier:]
        # Otherwise a binary could look good by freeing later, or in a way that the model does not see.
        records_mib = sum(call.bytes for call in freed if "/mq/" in call.path) / MIB / len(MEMBERS)
        assert records_mib >= 0.9 * TOPIC_MIB, f"a member has freed only {records_mib:.0f} MiB of records in the run"
        critical_bytes = sum(call.bytes for call in freed if call.thread.endswith(("-log", "-store")))
        cluster.stop(*cluster.processes)
    return Run(report["max"], report["p99"], critical_bytes / MIB / len(MEMBERS))


def main():
    install_load()
    binaries = {"Triune": triune_binary(), "old Triune": os.getenv("TRIUNE_OLD")}
    runs = {name: [] for name in binaries if binaries[name]}
    for _, name in in_turn(runs, RUNS):
        runs[name].append(measure(binaries[name]))
        log(f"{name}: " + ", ".join(f"{key} {value:.0f}" for key, value in runs[name][-1]._asdict().items()))

    medians = {name: Run(*map(median, zip(*runs[name]))) for name in runs}
    print("| server | longest produce in ms | p99 in ms | MiB that a member's log and store threads freed |")
    print("|--|--:|--:|--:|")
    for name, run in medians.items():
        print(f"| {name} | {run.longest_ms:.0f} | {run.p99_ms:.0f} | {run.critical_mib:.0f} |")
    if "old Triune" in medians:
        print(f"| ratio | {medians['Triune'].longest_ms / medians['old Triune'].longest_ms:.3f} × | | |")


if __name__ == "__main__":
    main()
