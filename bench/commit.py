"""Compares a transaction across the three stores with a single put: python -m bench commit

Both run on the three members of `triune dev`, in the order A-B-B-A. It prints a Markdown table of the medians.

    LOADS         each is CLIENTS, which send as fast as they can, or CLIENTS@RATE with a fixed number of requests a
                  second ("1 64@2000 64@5000 64")
    RUNS          pairs of runs for each load (5)
    SECONDS_EACH  the length of a run (5)
    TRIUNE        the binary (a release build)
"""

import os
from statistics import median_high

from bench.etcd_load import etcd_load
from support import HOST
from support.cluster import MEMBERS, DevCluster
from support.processes import in_turn
from support.servers import pids_of

RUNS, SECONDS = int(os.getenv("RUNS", 5)), int(os.getenv("SECONDS_EACH", 5))
LOADS = os.getenv("LOADS", "1 64@2000 64@5000 64").split()
WORKLOADS = "put", "commit"
COLUMNS = {
    "per second": lambda report: report["ops_per_second"],
    "p50, µs": lambda report: report["latency_us"]["p50"],
    "p99, µs": lambda report: report["latency_us"]["p99"],
    "server CPU, µs each": lambda report: report["server"]["cpu_us_per_op"],
    "failed": lambda report: sum(report["errors"].values()),
}


def compare(cluster, load):
    endpoints = [f"{HOST}:{2379 + cluster.offset + 100 * member}" for member in MEMBERS]
    clients, _, rate = load.partition("@")
    flags = [f"--clients={clients}", f"--duration={SECONDS}s", "--warmup=0"]
    if rate:
        flags.append(f"--rate={rate}")
    reports = {workload: [] for workload in WORKLOADS}
    for _, workload in in_turn(WORKLOADS, RUNS):
        reports[workload].append(etcd_load(endpoints, f"--workload={workload}", *flags, pids=pids_of(cluster)))
    for workload, runs in reports.items():
        cells = [f"{median_high(map(figure, runs)):,.0f}" for figure in COLUMNS.values()]
        print(f"| {load} | {workload} | {' | '.join(cells)} |", flush=True)


def main():
    with DevCluster(["--archive="]) as cluster:
        cluster.start_all()
        print(f"| load | workload | {' | '.join(COLUMNS)} |")
        print("|--|--|" + "--:|" * len(COLUMNS))
        for load in LOADS:
            compare(cluster, load)


if __name__ == "__main__":
    main()
