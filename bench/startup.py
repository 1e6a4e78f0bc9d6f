"""Compares the start of `triune dev` with that of etcd, Redis and Kafka, started concurrently: python -m bench startup

Each side starts on empty directories. The time ends when all three ports have replied to a request: a linearizable
read, a PING, and a Metadata request that lists the broker. The resident memory of its servers is read at that moment.
Kafka's storage is formatted before the clock starts, and its JVM has the heap of Kafka's start script, 1 GiB.

    TRIUNE    the binary (a release build)
    ROUNDS    the number of pairs (5)

It installs the other servers, which needs Go, Java, Maven and micromamba.
"""

import json
import os
import socket
import statistics
import struct
import tempfile
import time
from collections import namedtuple
from contextlib import ExitStack, closing, suppress
from pathlib import Path
from subprocess import DEVNULL, PIPE, Popen

from support import HOST, install
from support.binary import triune_binary
from support.brokers import kafka_broker
from support.cluster import free_ports
from support.processes import in_turn, log, output, proc_field, until
from support.servers import post

ROUNDS = int(os.getenv("ROUNDS", 5))
POLL_SECONDS = 0.005

Result = namedtuple("Result", "milliseconds mib")


def exchange(port, request):
    """Returns the start of the reply, which is empty if the port does not serve yet."""
    with suppress(OSError), socket.create_connection((HOST, port), timeout=60) as connection:
        connection.sendall(request)
        return connection.recv(4096)
    return b""


def wait_for_replies(etcd, redis, kafka):
    # Version 1, without a client id and without topics.
    metadata = struct.pack(">ihhihi", 14, 3, 1, 0, -1, 0)
    until("Redis replies", lambda: exchange(redis, b"PING\r\n") == b"+PONG\r\n", POLL_SECONDS)
    until("etcd replies", lambda: post({"etcd": etcd}, "kv/range", {"key": "YQ=="}, timeout=60), POLL_SECONDS)
    until("Kafka replies", lambda: HOST.encode() in exchange(kafka, metadata), POLL_SECONDS)


def spawn(stack, command, **options):
    process = stack.enter_context(Popen(list(map(str, command)), **options))
    stack.callback(process.terminate)
    return process


def result(began, processes):
    milliseconds = 1000 * (time.monotonic() - began)
    return Result(milliseconds, sum(proc_field(process.pid, "status", "VmRSS") for process in processes) / 1024)


def start_triune(stack, _directory):
    command = [triune_binary(), "dev", "--free-ports", "--json"]
    began = time.monotonic()
    process = spawn(stack, command, stdout=PIPE)
    variables = json.loads(process.stdout.readline())
    names = "ETCD_ENDPOINTS", "REDIS_URL", "KAFKA_BOOTSTRAP_SERVERS"
    wait_for_replies(*(int(variables[name].rsplit(":", 1)[1]) for name in names))
    return result(began, [process])


def start_others(stack, directory):
    ports = stack.enter_context(closing(free_ports()))
    etcd, peer, redis, kafka, controller = (next(ports) for _ in range(5))
    etcd_flags = [f"--{role}-client-urls=http://{HOST}:{etcd}" for role in ("listen", "advertise")]
    etcd_flags += [f"--{role}-peer-urls=http://{HOST}:{peer}" for role in ("listen", "initial-advertise")]
    commands = [
        kafka_broker(directory, 0, [(kafka, controller)], settings=()),
        [install.etcd() / "etcd", f"--initial-cluster=default=http://{HOST}:{peer}", *etcd_flags],
        [install.redis() / "redis-server", "--bind", HOST, "--port", redis],
    ]
    began = time.monotonic()
    processes = [spawn(stack, command, cwd=directory, stdout=DEVNULL, stderr=DEVNULL) for command in commands]
    wait_for_replies(etcd, redis, kafka)
    return result(began, processes)


def main():
    sides = {"Triune": start_triune, "etcd, Redis and Kafka": start_others}
    results = {side: [] for side in sides}
    for _, side in in_turn(sides, ROUNDS):
        # Otherwise this side's first sync would write back the other's files.
        output("sync", "-f", tempfile.gettempdir())
        with tempfile.TemporaryDirectory() as directory, ExitStack() as stack:
            measured = sides[side](stack, Path(directory))
        log(f"{side}: {measured.milliseconds:,.0f} ms, {measured.mib:,.0f} MiB")
        results[side].append(measured)

    print(f"| median of {ROUNDS} | {' | '.join(sides)} | ratio |", "|---|--:|--:|--:|", sep="\n")
    for index, name in enumerate(["time to a reply on all three ports (ms)", "resident memory (MiB)"]):
        ours, theirs = (statistics.median(run[index] for run in runs) for runs in results.values())
        print(f"| {name} | {ours:,.0f} | {theirs:,.0f} | {ours / theirs:.3f} |")


if __name__ == "__main__":
    main()
