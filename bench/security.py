"""Measures the cost of TLS and of being logged in, on two clusters of three members: python -m bench security

    plain  anonymous clients, no TLS
    tls    anonymous clients, TLS on the client ports and between members; target: 0.85 × the throughput of plain
    login  an ordinary user with a role; target: 1.02 × the server CPU per request of plain. It uses the plain cluster
           with authentication turned on, because two equal clusters differ by more than that

The loads are `triune bench etcd` with 64 clients and values of 256 B, and the producers of the benchmark `kafka`. The
clusters run side by side and are measured in alternating order. The clients share the cores with the servers. Use a
quiet machine.

    RUNS          pairs of runs for each comparison (5)      TRIUNE  the binary (a release build)
    SECONDS_EACH  the length of a run (5)

It needs cc, etcdctl, openssl and 15 GB of disk, and takes about 8 minutes. It exits with 3 if a target is missed.
"""

import json
import os
import sys
from collections import defaultdict, namedtuple
from contextlib import ExitStack, contextmanager, nullcontext
from functools import partial
from statistics import median_low
from subprocess import DEVNULL

from bench.etcd_load import etcd_load
from support.brokers import compile_load, install_load
from support.cluster import MEMBERS, Cluster
from support.processes import in_turn, output
from support.servers import pids_of

RUNS, SECONDS = int(os.getenv("RUNS", 5)), int(os.getenv("SECONDS_EACH", 5))
FLAGS = ["--listeners=etcd,kafka", "--mq-partitions-default=4"]
THROUGHPUT_RATIO_MIN, CPU_RATIO_MAX = 0.85, 1.02
SASL = "security.protocol=sasl_plaintext sasl.mechanism=PLAIN sasl.username=bench sasl.password=secret"
# The size of a record, and a setting of librdkafka. Over TLS, librdkafka 2.0 makes about two writes for each message of
# an uncompressed batch.
PRODUCERS = {
    "produce-100": (100, ""),
    "produce-100-linger.ms=5": (100, "linger.ms=5"),
    "produce-100-compression.codec=lz4": (100, "compression.codec=lz4"),
    "produce-1024": (1024, ""),
}
# The loads that each side compares with `plain`.
COMPARED = {"tls": ["put", *PRODUCERS], "login": ["put", "get", "produce-100"]}

# `during()` is the context of each run.
Side = namedtuple("Side", "cluster etcd_flags kafka_settings during", defaults=[(), "", nullcontext])
Run = namedtuple("Run", "rate p99_ms server_us")


def make_certificates(directory):
    """Returns the flags of a member."""

    def certificate(name, *options):
        request = "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes".split()
        files = ["-keyout", f"{name}-key.pem", "-out", f"{name}.pem"]
        output("openssl", *request, "-subj", f"/CN={name}", *files, *options, cwd=directory, stderr=DEVNULL)

    certificate("ca")
    extensions = ["-addext", "basicConstraints=CA:FALSE", "-addext", "subjectAltName=IP:127.0.0.1,DNS:triune-member"]
    certificate("member", "-CA", "ca.pem", "-CAkey", "ca-key.pem", *extensions)
    files = {"ca": "ca.pem", "cert": "member.pem", "key": "member-key.pem"}
    return [f"--tls-{flag}={directory / name}" for flag, name in files.items()]


def start(cluster):
    """Reads the logs, because these members have no admin port."""
    for member in MEMBERS:
        cluster.start(member)
    cluster.until("all members are ready", lambda: all("ready member=" in cluster.log(f"m{n}") for n in MEMBERS))


def etcdctl(cluster, command):
    endpoint = f"--endpoints={cluster.addresses('etcd')[0]}"
    output("etcdctl", endpoint, "--dial-timeout=20s", "--command-timeout=20s", *command.split())


def add_users(cluster):
    for command in (
        "user add root:secret",
        "user grant-role root root",
        "role add bench",
        "role grant-permission bench readwrite --prefix bench/",
        "role grant-permission bench readwrite .triune/mq/bench",
        "user add bench:secret",
        "user grant-role bench bench",
    ):
        etcdctl(cluster, command)


@contextmanager
def authentication(cluster):
    etcdctl(cluster, "auth enable")
    yield
    etcdctl(cluster, "--user=root:secret auth disable")


def start_sides(stack):
    plain, tls = (stack.enter_context(Cluster(FLAGS, proxied=False)) for _ in range(2))
    tls.flags += make_certificates(tls.directory)
    start(plain)
    start(tls)
    add_users(plain)
    ca = tls.directory / "ca.pem"
    return {
        "tls": Side(tls, [f"--cacert={ca}"], f"security.protocol=ssl ssl.ca.location={ca}"),
        "plain": Side(plain),
        "login": Side(plain, ["--user=bench:secret"], SASL, partial(authentication, plain)),
    }


def produce(generator, side, load, seconds):
    size, setting = PRODUCERS[load]
    environment = os.environ | {"KAFKA_SETTINGS": f"{side.kafka_settings} {setting}"}
    brokers = ",".join(side.cluster.addresses("kafka"))
    report = json.loads(output(generator, brokers, "bench", size, seconds, *pids_of(side.cluster), env=environment))
    return Run(report["rate"], report["p99"], report["server_us"])


def call_etcd(side, load, seconds):
    flags = [f"--workload={load}", f"--duration={seconds}s", "--keys=1000", "--warmup=0", *side.etcd_flags]
    report = etcd_load(side.cluster.addresses("etcd"), *flags, pids=pids_of(side.cluster))
    assert not report["errors"], f"requests failed: {report['errors']}"
    return Run(report["ops_per_second"], report["latency_us"]["p99"] / 1000, report["server"]["cpu_us_per_op"])


def measure(generator, side, load, seconds):
    with side.during():
        run = produce(generator, side, load, seconds) if load in PRODUCERS else call_etcd(side, load, seconds)
    # Otherwise the next run would pay for writing back this one's pages.
    output("sync", "-f", side.cluster.directory)
    return run


def print_row(name, load, runs, plain_runs):
    """Returns whether the target is met."""
    pairs = list(zip(runs, plain_runs))
    if name == "tls":
        ratios = [run.rate / plain.rate for run, plain in pairs]
        target, is_met = f">= {THROUGHPUT_RATIO_MIN}", median_low(ratios) >= THROUGHPUT_RATIO_MIN
    else:
        ratios = [run.server_us / plain.server_us for run, plain in pairs]
        target, is_met = f"<= {CPU_RATIO_MAX}", median_low(ratios) <= CPU_RATIO_MAX
    ours, theirs = (Run(*map(median_low, zip(*side))) for side in (runs, plain_runs))
    cells = [
        f"{ours.rate:,.0f} / {theirs.rate:,.0f}",
        f"{ours.p99_ms:.3f} / {theirs.p99_ms:.3f}",
        f"{ours.server_us:.3f} / {theirs.server_us:.3f}",
        f"{median_low(ratios):.3f} ({min(ratios):.3f} to {max(ratios):.3f})",
        f"{target} {'PASS' if is_met else 'MISS'}",
    ]
    print(f"| {name} | {load} | {' | '.join(cells)} |")
    return is_met


def main():
    install_load()
    runs = defaultdict(list)
    with ExitStack() as stack:
        sides = start_sides(stack)
        generator = compile_load(sides["plain"].cluster.directory)
        for name in "plain", "tls", "login":
            measure(generator, sides[name], "put", seconds=1)
        for load in "put", "get", *PRODUCERS:
            for _, name in in_turn(sides, RUNS):
                if name == "plain" or load in COMPARED[name]:
                    runs[name, load].append(measure(generator, sides[name], load, SECONDS))

    print(
        f"{os.cpu_count()} cores. Medians of {RUNS} runs of {SECONDS} s; the figure after each slash is that of plain."
    )
    print("The ratio compares throughput for tls, and server CPU for login.\n")
    print("| cluster | load | per second | p99 ms | CPU of 3 servers, µs each | ratio (range of pairs) | target |")
    print("|---|---|---|---|---|---|---|")
    are_met = []
    for name, loads in COMPARED.items():
        for load in loads:
            are_met.append(print_row(name, load, runs[name, load], runs["plain", load]))
    if not all(are_met):
        sys.exit(3)


if __name__ == "__main__":
    main()
