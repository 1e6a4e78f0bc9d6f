"""Measures the CPU time of each of the leader's threads for a SET and a GET: python -m bench threads

Triune has its default settings. Redis has appendfsync always, and two replicas that it does not wait for.

The busiest thread limits the rate on a machine with enough cores. With one worker, the thread `cache` has the sockets.
With more, the workers have them, and their column is the sum of them all.

Triune is three members. redis-benchmark sends values of 64 B to the leader, over 200 connections without pipelines. The
sides take turns (A-B-B-A).

    ROUNDS        runs of each side (5)        TRIUNE      the binary (a release build)
    SECONDS_EACH  the length of a run (5)      TRIUNE_OLD  a second binary to compare with, with its default workers
    WORKERS       the numbers of workers ("1 2")

It prints a Markdown table. It needs a quiet machine, and installs Redis.
"""

import json
import os
import sys
from collections import Counter, namedtuple
from contextlib import ExitStack, suppress
from pathlib import Path
from statistics import median

from support.binary import triune_binary
from support.cluster import Cluster
from support.processes import in_turn, log, output
from support.servers import pids_of, redis_benchmark, settle, start_redis

ROUNDS, SECONDS = int(os.getenv("ROUNDS", 5)), int(os.getenv("SECONDS_EACH", 5))
WORKERS = os.getenv("WORKERS", "1 2").split()
CLIENTS, KEYS, VALUE_BYTES = 200, 10_000, 64
WARMUP_REQUESTS = 100_000
# The columns of the threads, by their names. All others share one.
COLUMNS = {"cache": "serial", "redis-server": "serial", "triune": "workers"}

# `server` returns the process ID and the port that get the load.
Side = namedtuple("Side", "pids server")
Run = namedtuple("Run", "rate serial workers others")


def triune(stack, binary, env):
    cluster = stack.enter_context(Cluster(proxied=False))
    cluster.binary, cluster.env = binary, env
    cluster.start_all()

    def leader():
        member = cluster.leader()
        return cluster.processes[f"m{member}"].pid, cluster.ports[member]["redis"]

    return Side(pids_of(cluster), leader)


def redis(stack):
    host = stack.enter_context(Cluster(proxied=False))
    port = start_redis(host)
    pids = pids_of(host)
    return Side(pids, lambda: (pids[0], port))


def cpu_ns(pid):
    """Returns the CPU time of each thread, by its ID and name."""
    times = {}
    for thread in Path(f"/proc/{pid}/task").iterdir():
        with suppress(OSError):
            name = (thread / "comm").read_text().strip()
            times[thread.name, name] = int((thread / "schedstat").read_text().split()[0])
    return times


def measure(side, command, requests):
    settle(side.pids)
    pid, port = side.server()
    before = cpu_ns(pid)
    report = output(*redis_benchmark(port, command, KEYS, VALUE_BYTES, CLIENTS), "-n", requests)
    micros = Counter()
    for (thread, name), time in cpu_ns(pid).items():
        micros[COLUMNS.get(name, "others")] += (time - before.get((thread, name), 0)) / 1000 / requests
    assert side.server() == (pid, port), "the leader has changed"
    rate = float(json.loads(f"[{report.splitlines()[-1]}]")[1])
    return Run(rate, micros["serial"], micros["workers"], micros["others"])


def compare():
    with ExitStack() as stack:
        sides = {"Redis": redis(stack)}
        for count in WORKERS:
            env = {"TOKIO_WORKER_THREADS": count}
            sides[f"Triune, workers: {count}"] = triune(stack, triune_binary(), env)
        if old := os.getenv("TRIUNE_OLD"):
            sides["old Triune"] = triune(stack, old, {})

        # SET comes first, so that each GET is a hit.
        for command in ("SET", "GET"):
            # redis-benchmark has no time limit, so the warm-up's rate gives the number of requests.
            rates = {name: measure(side, command, WARMUP_REQUESTS).rate for name, side in sides.items()}
            runs = {name: [] for name in sides}
            for _, name in in_turn(sides, ROUNDS):
                runs[name].append(run := measure(sides[name], command, round(rates[name] * SECONDS)))
                log(f"{command}, {name}: " + ", ".join(f"{k} {v:.1f}" for k, v in run._asdict().items()))
            medians = {name: Run(*map(median, zip(*runs[name]))) for name in sides}
            for name, run in medians.items():
                cells = [f"`{command}`", name, f"{run.rate:,.0f}", f"{run.serial:.1f}"]
                cells += [f"{run.serial / medians['Redis'].serial:.2f} ×", f"{run.workers:.1f}", f"{run.others:.1f}"]
                print(f"| {' | '.join(cells)} |", flush=True)


def main(arguments):
    if arguments:
        sys.exit(__doc__)
    print("| command | server | per second | `cache` or Redis' thread, µs | against Redis | workers, µs | others, µs |")
    print("|--|--|--:|--:|--:|--:|--:|")
    compare()


if __name__ == "__main__":
    main(sys.argv[1:])
