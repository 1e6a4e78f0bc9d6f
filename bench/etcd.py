"""Compares Triune's key-value store with etcd: python -m bench etcd [PART...]

    part    load                                                                          minutes
    speed   puts, gets, transactions and watches, on 10,000 keys with values of 256 B     11
    list    three clients list all keys in a loop, one at each member, while 64 put       3
    resume  3,000 watches resume 100,000 revisions back at the leader, while one puts     3
    memory  the memory and disk of MEMORY_KEYS keys of 16 B with values of 64 B           10
    log     the write-ahead log against bare writes and syncs of the same batches         1

Without arguments it runs all parts. Clusters of both run concurrently with their default settings, and are measured
alternately. Both sync before they acknowledge. It prints Markdown tables of the medians, and PASS or MISS for each
target. It exits with 2 if another process took more than 0.2 core in any second, and otherwise with 3 if a target was
missed.

The tables include the runs that an earlier command has left in OUT, and the argument `table` only prints those.

    RUNS            runs of each side (5)                 TRIUNE   the binary (a release build)
    SECONDS_EACH    the length of a run (5)               OUT      the directory for the results (a new one)
    MEMORY_KEYS     for `list` and `memory` (1000000)     ROWS     of `speed`, such as "put-1 watch-16" (all)
    SETTLE_SECONDS  before memory is measured (10)        MEMBERS  the cluster sizes of `memory` ("3")

It installs etcd, which needs Go.
"""

import json
import os
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from functools import reduce
from operator import getitem
from pathlib import Path
from statistics import median_low

from bench.etcd_load import etcd_load
from bench.neighbours import watch_neighbours
from support import ROOT, install
from support.binary import triune_binary
from support.cluster import SIZE, Cluster, du
from support.processes import in_turn, log, output, proc_field
from support.servers import etcd_leader, pids_of, post, start_etcd

RUNS, SECONDS = int(os.getenv("RUNS", 5)), os.getenv("SECONDS_EACH", "5")
KEYS, SETTLE_SECONDS = int(os.getenv("MEMORY_KEYS", 1_000_000)), int(os.getenv("SETTLE_SECONDS", 10))
CLUSTER_SIZES = [int(size) for size in os.getenv("MEMBERS", "3").split()]
ROWS = os.getenv("ROWS", "put-64 get-64 txn-64 put-256 get-256 txn-256 put-1 get-1 watch-16").split()
RESUMED_KEYS = 100_000
SIDES = ETCD, TRIUNE = "etcd", "Triune"
LOG_BENCHMARK = "cargo bench --quiet -p triune-storage --bench group_commit".split()

# The targets of `speed`, as ratios to etcd.
RATE_MIN = {
    "put-64": 1.4,
    "put-256": 1.4,
    "get-64": 1.8,
    "get-256": 1.8,
    "txn-64": 1.5,
    "txn-256": 1.5,
    "watch-16": 1.2,
}
P50_MAX = {"put-1": 0.8}
CPU_MAX = {"put-64": 0.35, "get-64": 0.45, "put": 0.55, "get": 0.4}


class Servers:
    """A running cluster of either side. The leader's endpoint is the first, so a single client uses that."""

    def __init__(self, host):
        self.host = host
        ready = {"key": "YmVuY2gvcmVhZHk=", "value": "MQ=="}
        host.until("all members serve", lambda: all(post(ports, "kv/put", ready, timeout=2) for ports in host.ports))
        addresses = host.addresses("etcd")
        self.endpoints = [addresses.pop(etcd_leader(host)), *addresses]

    def load(self, workload, *flags):
        return etcd_load(self.endpoints, f"--workload={workload}", *flags, pids=pids_of(self.host))

    def load_during_puts(self, reader, put_flags):
        """Returns the reports of the load with the arguments `reader`, and of the puts."""
        with ThreadPoolExecutor() as pool:
            reading = pool.submit(self.load, *reader)
            puts = self.load("put", *put_flags)
            return reading.result(), puts

    def term(self):
        return max(int(post(ports, "maintenance/status", {}, timeout=5)["raftTerm"]) for ports in self.host.ports)

    def sizes(self):
        """The sums over the members, in MB."""
        pids = pids_of(self.host)
        sizes = {name: sum(proc_field(pid, "status", name) for pid in pids) / 1000 for name in ("VmRSS", "RssAnon")}
        files = sum(du(path) for path in self.host.directory.iterdir() if path.is_dir())
        return sizes | {"files": files / 1024 / 1000}


@contextmanager
def running(side, size=SIZE):
    with Cluster(["--listeners=etcd"], proxied=False, size=size) as host:
        for member in host.members:
            if side == ETCD:
                start_etcd(host, member)
            else:
                host.start(member)
        yield Servers(host)


@contextmanager
def both_running():
    with running(ETCD) as etcd, running(TRIUNE) as triune:
        yield {ETCD: etcd, TRIUNE: triune}


def fill(sides, keys, puts_per_txn):
    """Puts values of 50 B, in scattered key order."""
    for servers in sides.values():
        flags = [f"--keys={keys}", f"--txn-ops={puts_per_txn}", "--value-size=50", f"--clients={256 // puts_per_txn}"]
        servers.load("load", *flags)
    time.sleep(2)


class Runs:
    """The reports of one part, by their label and their side."""

    def __init__(self, reports):
        self.reports = reports

    def add(self, label, side, report):
        self.reports.setdefault(label, {}).setdefault(side, []).append(report)

    def medians(self, label, *path):
        """Returns etcd's and Triune's median of the figure that `path` leads to in a report."""
        return [median_low(reduce(getitem, path, report) for report in self.reports[label][side]) for side in SIDES]

    def failures(self):
        by_side = ([report for sides in self.reports.values() for report in sides[side]] for side in SIDES)
        return [sum(sum(report["errors"].values()) for report in reports) for reports in by_side]


class Targets:
    def __init__(self):
        self.rows, self.are_met = [], True

    def at_least(self, what, ratio, bound):
        self.add(what, f"at least {bound}", ratio, ratio >= bound)

    def at_most(self, what, ratio, bound):
        self.add(what, f"at most {bound}", ratio, ratio <= bound)

    def add(self, what, target, ratio, is_met):
        self.rows.append([what, f"{target} ×", f"{ratio:.3f} ×", "PASS" if is_met else "MISS"])
        self.are_met &= is_met


def print_row(*cells):
    print(f"| {' | '.join(map(str, cells))} |")


def print_head(*titles):
    print()
    print_row(*titles)
    print("|---" * len(titles) + "|")


def compare(what, medians, unit=1):
    """Prints a row, and returns the ratio of Triune to etcd."""
    etcd, triune = medians
    print_row(what, f"{etcd / unit:.1f}", f"{triune / unit:.1f}", f"{triune / etcd:.3f} ×")
    return triune / etcd


def measure_speed(runs):
    with both_running() as sides:
        time.sleep(2)
        for _ in range(RUNS):
            for label in ROWS:
                workload, clients = label.split("-")
                for side, servers in sides.items():
                    report = servers.load(workload, f"--clients={clients}", f"--duration={SECONDS}s")
                    if deliveries := report["deliveries"]:
                        report["ops_per_second"] = deliveries["count"] / deliveries["seconds"]
                        report["latency_us"] = deliveries["delay_us"]
                    runs.add(label, side, report)


def print_speed(runs, targets):
    print("\nThree members each, with three connections in a closed loop. CPU time is that of all three servers.")
    print("`watch` counts the events that 100 watchers get, and its latency runs from the put to the watcher.")
    print_head("workload, clients", "figure", *SIDES, "ratio")
    for label in runs.reports:
        rate = compare(f"{label} | per second", runs.medians(label, "ops_per_second"))
        p50 = compare(f"{label} | p50, µs", runs.medians(label, "latency_us", "p50"))
        for percentile in "p99", "p99.9":
            compare(f"{label} | {percentile}, µs", runs.medians(label, "latency_us", percentile))
        cpu = compare(f"{label} | CPU, µs each", runs.medians(label, "server", "cpu_us_per_op"))
        if label in RATE_MIN:
            targets.at_least(f"{label}, per second", rate, RATE_MIN[label])
        if label in P50_MAX:
            targets.at_most(f"{label}, p50", p50, P50_MAX[label])
        if cpu_max := CPU_MAX.get(label) or CPU_MAX.get(label.split("-")[0]):
            targets.at_most(f"{label}, server CPU per operation", cpu, cpu_max)


def measure_list(runs):
    flags = [f"--keys={KEYS}", "--value-size=50", "--warmup=0", f"--duration={SECONDS}s"]
    with both_running() as sides:
        fill(sides, KEYS, puts_per_txn=100)
        terms = {side: servers.term() for side, servers in sides.items()}
        for _, side in in_turn(sides, RUNS):
            listings, puts = sides[side].load_during_puts(["list", "--clients=3", *flags], ["--clients=64", *flags])
            runs.add("list", side, listings | {"elections": sides[side].term() - terms[side]})
            runs.add("put", side, puts)


def print_list(runs, targets):
    print_head("listings", *SIDES, "ratio")
    slowest = compare("slowest put beside listings, ms", runs.medians("put", "latency_us", "max"), 1000)
    targets.at_most("slowest put beside listings", slowest, 0.5)
    for percentile in "p99", "p50":
        compare(f"put {percentile}, ms", runs.medians("put", "latency_us", percentile), 1000)
    compare("puts a second", runs.medians("put", "ops_per_second"))
    listing = compare("one listing, ms", runs.medians("list", "latency_us", "mean"), 1000)
    targets.at_most("one listing", listing, 1.0)
    compare("server CPU a listing, puts included, ms", runs.medians("list", "server", "cpu_us_per_op"), 1000)
    # Each run has counted them from the start of the first.
    elections, failures = [runs.reports["list"][side][-1]["elections"] for side in SIDES], runs.failures()
    print_row("elections in all runs", *elections, "")
    print_row("failed calls in all runs", *failures, "")
    targets.at_most("elections and failed calls beside listings", elections[1] + failures[1], 0)


def measure_resume(runs):
    flags = [f"--keys={RESUMED_KEYS}", "--value-size=50", "--warmup=0", "--clients=1", f"--duration={SECONDS}s"]
    with both_running() as sides:
        fill(sides, RESUMED_KEYS, puts_per_txn=1)
        for _, side in in_turn(sides, RUNS):
            runs.add("put alone", side, sides[side].load("put", *flags))
            watches, puts = sides[side].load_during_puts(["resume", "--watchers=3000", *flags], flags)
            runs.add("resume", side, watches)
            runs.add("put", side, puts)


def print_resume(runs, targets):
    print_head("3,000 watches", *SIDES, "ratio")
    catch_up = compare("time to catch up, ms", runs.medians("resume", "latency_us", "mean"), 1000)
    targets.at_most("time to catch up", catch_up, 1.0)
    compare("server CPU a catch-up, puts included, ms", runs.medians("resume", "server", "cpu_us_per_op"), 1000)
    for percentile in "p50", "p99":
        compare(f"put {percentile} without watches, µs", runs.medians("put alone", "latency_us", percentile))
        compare(f"put {percentile} with them, µs", runs.medians("put", "latency_us", percentile))
    print_row("failed calls in all runs", *runs.failures(), "")
    (_, disturbed), (_, alone) = (runs.medians(label, "latency_us", "p99") for label in ("put", "put alone"))
    targets.at_most("Triune's put p99 with resuming watches, to its own without", disturbed / alone, 2)


def measure_memory(runs):
    for _ in range(RUNS):
        for size in CLUSTER_SIZES:
            for side in SIDES:
                with running(side, size) as servers:
                    report = servers.load("load", f"--keys={KEYS}", "--value-size=64", "--clients=256")
                    time.sleep(SETTLE_SECONDS)
                    runs.add(str(size), side, report | servers.sizes())


def print_memory(runs, targets):
    print("\nSums over the members. `VmRSS` includes mapped files, such as etcd's database, and `RssAnon` does not.")
    print_head("members", "figure", *SIDES, "ratio")
    for size in runs.reports:
        resident = compare(f"{size} | VmRSS, MB", runs.medians(size, "VmRSS"))
        targets.at_most(f"memory of {size} members, VmRSS", resident, 0.7)
        for name in "RssAnon", "files":
            compare(f"{size} | {name}, MB", runs.medians(size, name))
        compare(f"{size} | load, s", runs.medians(size, "seconds"))


def measure_log(runs):
    """Cargo's benchmark alternates both sides by itself."""
    runs.add("log", TRIUNE, output(*LOG_BENCHMARK, cwd=ROOT))


def print_log(runs, targets):
    [table] = runs.reports["log"][TRIUNE]
    print(f"\n{table}")
    for line in table.splitlines():
        if line.startswith("| ") and line[2].isdigit():
            size, appenders, _, _, ratio = (cell.strip(" ×") for cell in line.strip("|").split("|"))
            targets.at_least(f"log, entries of {size} for {appenders} appenders, to bare writes", float(ratio), 0.9)


PARTS = {
    "speed": (measure_speed, print_speed),
    "list": (measure_list, print_list),
    "resume": (measure_resume, print_resume),
    "memory": (measure_memory, print_memory),
    "log": (measure_log, print_log),
}


def measure_parts(parts, file, results):
    """Adds to `results` and saves them in `file`, with the other processes that were busy."""
    triune_binary()
    log(output(install.etcd() / "etcd", "--version").splitlines()[0])
    if "log" in parts:
        output(*LOG_BENCHMARK, "--no-run", cwd=ROOT)
    earlier, busy = results.get("busy", []), watch_neighbours()
    for part in parts:
        log(f"measuring {part}")
        measure, _ = PARTS[part]
        runs = Runs({})
        measure(runs)
        results[part] = results.get(part, {}) | runs.reports
        results["busy"] = earlier + [list(neighbour) for neighbour in busy]
        file.write_text(json.dumps(results))


def main(arguments):
    if set(arguments) - {*PARTS, "table"}:
        sys.exit(__doc__)
    out = Path(os.getenv("OUT") or tempfile.mkdtemp(prefix="triune-bench."))
    out.mkdir(parents=True, exist_ok=True)
    file = out / "etcd.json"
    results = json.loads(file.read_text()) if file.exists() else {}
    if parts := [part for part in arguments or PARTS if part != "table"]:
        measure_parts(parts, file, results)

    print(f"{os.cpu_count()} cores. Medians of alternating runs, which are in {file}.")
    targets = Targets()
    for part, (_, print_table) in PARTS.items():
        if part in results:
            print_table(Runs(results[part]), targets)
    print_head("target", "ratio to etcd", "here", "")
    for row in targets.rows:
        print_row(*row)
    if busy := results.get("busy"):
        percent, name = max(busy)
        print(f"\nThe machine was NOT quiet: {len(busy)} times, at most {percent} % of a core by {name}.")
        sys.exit(2)
    if not targets.are_met:
        sys.exit(3)


if __name__ == "__main__":
    main(sys.argv[1:])
