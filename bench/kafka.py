"""Compares Triune with Apache Kafka on this machine, and prints two Markdown tables: the figures and their ratios.

    row         members  load
    small       3        4 producers with 64 messages in flight each, linger 0
    large       3        4 producers with 1,024 messages in flight each, linger 5 ms
    partitions  3        the same on 1,000 partitions, against Triune's own rate
    backlog     3        1 consumer reads 2 GB once, a fifth in each of five runs; Kafka's page cache may hold them
    readers     3        4 consumers read the same backlog at once, each a different part
    single      1        as large

The client is librdkafka with acks=all and no keys, and a topic has 4 partitions. Without keys, a producer moves to
another partition every 10 ms, so its batches do not shrink as partitions are added.

Kafka spreads the leaders of the partitions over its brokers, and librdkafka has one thread for each broker. So that the
client has as many threads on both sides, Triune runs one group for each member. So the load goes to all members.

Triune acknowledges after a quorum has synced. Kafka has one replica on each broker, and min.insync.replicas=2 on three.
By default it does not sync; "synced" is a topic with flush.messages=1. The servers run side by side, and each round
reverses their order (A-B-B-A). A ratio is the median of the rounds' ratios. CPU time covers all server processes.
Kafka is warmed up until its CPU time for a message has stopped falling. Use a quiet machine.

    ROWS            the rows to run (all)                TRIUNE        the binary (a release build)
    SIZES           message sizes ("100 1024")           TRIUNE_FLAGS  further flags
    RUNS            rounds (5)                           PORT_BASE     the first of 60 ports (24000)
    SECONDS_EACH    the length of a run (5)              OUT           where logs and single results stay
    STEADY_SECONDS  how long that CPU time must not      BACKLOG_MB    the size of the backlog (2000)
                    fall before any run (60)             DATA_GROUPS   for three members of Triune (3)

Needs cc, librdkafka-dev, kcat, java, mvn and 25 GB of disk. Takes about 30 minutes.
"""

import itertools
import json
import os
import re
import shutil
import signal
import sys
import tempfile
from collections import namedtuple
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path
from statistics import median
from subprocess import DEVNULL, STDOUT, Popen

from support import HOST, install
from support.binary import triune_binary
from support.brokers import BULK, LARGE, SMALL, Brokers, Topic, install_load, kafka_broker, warm_up
from support.processes import in_turn, log, output, until

RUNS, SECONDS = int(os.getenv("RUNS", 5)), float(os.getenv("SECONDS_EACH", 5))
STEADY_SECONDS, PORT_BASE = float(os.getenv("STEADY_SECONDS", 60)), int(os.getenv("PORT_BASE", 24000))
SIZES = [int(size) for size in os.getenv("SIZES", "100 1024").split()]
BACKLOG_BYTES = int(os.getenv("BACKLOG_MB", 2000)) * 10**6
DATA_GROUPS = int(os.getenv("DATA_GROUPS", 3))

KAFKA, SYNCED, TRIUNE, WIDE = "Kafka", "Kafka, synced", "Triune", "Triune, 1,000 partitions"
# Each row's subject, and what it is compared with.
Comparison = namedtuple("Comparison", "subject peers")
COMPARISONS = {
    "small": Comparison(TRIUNE, [KAFKA, SYNCED]),
    "large": Comparison(TRIUNE, [KAFKA, SYNCED]),
    "partitions": Comparison(WIDE, [TRIUNE]),
    "backlog": Comparison(TRIUNE, [KAFKA]),
    "readers": Comparison(TRIUNE, [KAFKA]),
    "single": Comparison(TRIUNE, [KAFKA, SYNCED]),
}
READERS = {"backlog": 1, "readers": 4}
TITLES = {
    "small": "3 members, 64 in flight",
    "large": "3 members, 1,024 in flight",
    "backlog": "3 members, backlog",
    "readers": "3 members, backlog, 4 consumers",
    "single": "1 member, 1,024 in flight",
}
ROWS = os.getenv("ROWS", " ".join(COMPARISONS)).replace(",", " ").split()


@contextmanager
def running(command, members, port):
    """`command` starts the member with the given number.

    Clients use the ports from `port`, and peers those 10 above. Triune's admin ports are 5 above.
    """
    with ExitStack() as stack:
        pids = []
        for number in range(members):
            with open(out / f"{command.__name__}-{number + 1}-of-{members}.log", "w") as file:
                process = stack.enter_context(Popen(command(number, members, port), stdout=file, stderr=STDOUT))
            stack.callback(process.kill)
            pids.append(process.pid)
        yield Brokers([f"{HOST}:{port + n}" for n in range(members)], pids, data)


def kafka(number, members, port):
    return kafka_broker(data, number, [(port + n, port + 10 + n) for n in range(members)])


def triune(number, members, port):
    peers = ",".join(f"m{n}={HOST}:{port + 10 + n}" for n in range(members))
    flags = [
        f"--name=m{number}",
        f"--data-dir={data}/triune{number}",
        f"--initial-cluster={peers}",
        "--listeners=kafka,admin",
    ]
    flags += [f"--kafka-addr={HOST}:{port + number}", f"--peer-addr={HOST}:{port + 10 + number}"]
    flags += [f"--admin-addr={HOST}:{port + 5 + number}"]
    return [binary, "start", *flags, *os.getenv("TRIUNE_FLAGS", "").split()]


def add_data_groups(port):
    """Waits until the members have formed their cluster. A failed `group add` could still take effect."""
    endpoint = f"--endpoints={HOST}:{port + 5}"
    until("the cluster has formed", lambda: output(binary, "group", "add", "--dry-run", endpoint, stderr=DEVNULL))
    output(binary, "group", "add", DATA_GROUPS, endpoint, "--timeout=60s")


def topic_of(clusters, contestant):
    brokers = clusters[KAFKA if contestant in (KAFKA, SYNCED) else TRIUNE]
    return Topic(brokers, 1000 if contestant == WIDE else 4, ["--set=flush.messages=1"] if contestant == SYNCED else [])


def produce(topic, load, size, seconds):
    report = topic.produce(load, size, seconds)
    topic.replace()
    return report


@contextmanager
def topics_of(clusters, contestants):
    topics = {contestant: topic_of(clusters, contestant) for contestant in contestants}
    yield topics
    for topic in topics.values():
        topic.delete()
    for brokers in clusters.values():
        brokers.await_empty()


@contextmanager
def warm_clusters(members, contestants, loads):
    with ExitStack() as stack:
        clusters = {}
        for name, command, port in (KAFKA, kafka, PORT_BASE), (TRIUNE, triune, PORT_BASE + 40):
            if name in contestants:
                clusters[name] = stack.enter_context(running(command, members, port))
        if members > 1 and DATA_GROUPS:
            add_data_groups(PORT_BASE + 40)
        if KAFKA in clusters:
            warm_up_kafka(clusters, loads)
        with topics_of(clusters, [TRIUNE]) as topics:
            # The log then has its full size and reuses its segments, as on any member that has run for a while.
            topics[TRIUNE].produce(LARGE, 1024, 0, "-n800000")
        yield clusters
    shutil.rmtree(data)
    data.mkdir()


def warm_up_kafka(clusters, loads):
    with topics_of(clusters, [KAFKA, SYNCED]) as topics:
        runs = {
            f"{name}, {size} B, {load.in_flight} in flight": partial(produce, topics[name], load, size, 4)
            for size, load, name in itertools.product(SIZES, loads, topics)
        }
        warm_up(runs, STEADY_SECONDS)


def compare(row, size, topics, measure):
    """Runs `measure` with each topic and each round's number."""
    runs = results[row, size] = {name: [] for name in topics}
    for number, name in in_turn(topics, RUNS):
        runs[name].append(measure(topics[name], number))
    for name, stats in runs.items():
        log(f"{row}, {size} B, {name}: {[run['rate'] for run in stats]} messages/s")
    (out / f"{row}-{size}.json").write_text(json.dumps(runs))


def contestants_of(*rows):
    named = {name for row in rows if row in ROWS for name in (COMPARISONS[row].subject, *COMPARISONS[row].peers)}
    return [name for name in (KAFKA, SYNCED, TRIUNE, WIDE) if name in named]


def compare_producers(clusters, row, load, contestants):
    for size in SIZES if contestants else ():
        with topics_of(clusters, contestants) as topics:
            compare(row, size, topics, lambda topic, _: produce(topic, load, size, SECONDS))


def compare_consumers(clusters, contestants):
    for size in SIZES if contestants else ():
        with topics_of(clusters, contestants) as topics:
            for topic in topics.values():
                topic.produce(BULK, size, 0, f"-n{BACKLOG_BYTES // size}")
                # Warms up the code that serves consumers.
                topic.run(size, 0, "-r0/10")
            for row, readers in READERS.items():
                if row in ROWS:
                    compare(row, size, topics, partial(consume, size, readers))


def consume(size, readers, topic, number):
    """Returns the total rate of the readers, and the medians of their other figures.

    Each reader has its own clock. They do not start at exactly the same time, so the total is a little too high.
    """
    with ThreadPoolExecutor(readers) as pool:
        reports = list(pool.map(lambda n: topic.run(size, 0, f"-r{(number + n) % RUNS}/{RUNS}"), range(readers)))
    middle = {key: median(report[key] for report in reports) for key in reports[0]}
    # Each reader has seen the servers' CPU time for all of them.
    return middle | {"rate": sum(report["rate"] for report in reports), "server_us": middle["server_us"] / readers}


def compare_all():
    if contestants := contestants_of("small", "large", "partitions", *READERS):
        with warm_clusters(3, contestants, [SMALL, LARGE] if "small" in ROWS else [LARGE]) as clusters:
            # The closer comparisons come later, when the JVMs are warmest.
            compare_producers(clusters, "small", SMALL, contestants_of("small"))
            compare_producers(clusters, "large", LARGE, contestants_of("large", "partitions"))
            compare_consumers(clusters, contestants_of(*READERS))
    if contestants := contestants_of("single"):
        with warm_clusters(1, contestants, [LARGE]) as clusters:
            compare_producers(clusters, "single", LARGE, contestants)


def finished(row):
    """Yields the first cells of each table row with its runs. `partitions` shares the runs of `large`."""
    row = "large" if row == "partitions" else row
    for size in SIZES:
        runs = results.get((row, size))
        if runs and all(len(stats) == RUNS for stats in runs.values()):
            yield f"| {TITLES[row]} | {size:,} B", runs


def print_figures():
    print(
        "| case | message | server | messages/s | p50 / p99 / p99.9 ms |"
        " server CPU, µs/message | client CPU, µs/message |"
    )
    print("|---|--:|---|--:|--:|--:|--:|")
    for cells, runs in itertools.chain(*map(finished, TITLES)):
        for name, stats in runs.items():
            middle = {key: median(run[key] for run in stats) for key in stats[0]}
            text = "{rate:,.0f} | {p50:.1f} / {p99:.1f} / {p999:.1f} | {server_us:.2f} | {client_us:.2f}".format(
                **middle
            )
            print(f"{cells} | {name} | {text} |")


def print_ratios():
    print("| case | message | server | against | rate | range | server CPU |")
    print("|---|--:|---|---|--:|--:|--:|")
    for row in ROWS:
        subject, peers = COMPARISONS[row]
        for (cells, runs), peer in itertools.product(finished(row), peers):
            pairs = list(zip(runs[subject], runs[peer]))
            rates, cpu = ([ours[key] / theirs[key] for ours, theirs in pairs] for key in ("rate", "server_us"))
            spread = f"{min(rates):.2f}–{max(rates):.2f}"
            print(f"{cells} | {subject} | {peer} | {median(rates):.2f} × | {spread} | {median(cpu):.2f} × |")


if __name__ == "__main__":
    if unknown := set(ROWS) - set(COMPARISONS):
        sys.exit(f"unknown rows: {' '.join(unknown)}; the rows are: {' '.join(COMPARISONS)}")
    if missing := [tool for tool in ("cc", "java") if not shutil.which(tool)]:
        sys.exit(f"missing programs: {' '.join(missing)}")
    install_load()
    binary, jars = triune_binary(), install.kafka()
    out = Path(os.getenv("OUT") or tempfile.mkdtemp(prefix="triune-bench."))
    out.mkdir(parents=True, exist_ok=True)
    log(f"the logs are in {out}")
    data, results = Path(tempfile.mkdtemp(prefix="data.", dir=out)), {}
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("terminated"))
    try:
        compare_all()
    finally:
        # An interrupted run still prints the rows that it has finished.
        shutil.rmtree(data)
        client = re.search(r"librdkafka [\d.]+", output("kcat", "-V"))[0]
        print(
            f"{jars.name}, {client}, {os.cpu_count()} cores. Medians of {RUNS} runs; producers run for {SECONDS} s.\n"
        )
        print_figures()
        print()
        print_ratios()
