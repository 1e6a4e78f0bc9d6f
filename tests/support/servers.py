"""Starts and queries the reference Redis and etcd servers."""

import http.client
import json
import os
import random
import tempfile
import time
from contextlib import closing, suppress
from subprocess import DEVNULL

from support import HOST, install
from support.processes import log, output, until, usage


def pids_of(cluster):
    return [process.pid for process in cluster.processes.values()]


def settle(pids):
    """Waits until the servers use under a fifth of a core and their writes are on disk. Returns their usage."""
    now, deadline = usage(pids), time.monotonic() + 15
    while True:
        time.sleep(0.2)
        before, now = now, usage(pids)
        # A checkpoint may be waiting for the disk, with little CPU time.
        if now.cpu_seconds - before.cpu_seconds < 0.035 and now.written_bytes - before.written_bytes < 2**20:
            break
        if time.monotonic() > deadline:
            log("the servers are still busy without load, which disturbs the next run")
            break
    output("sync", "-f", tempfile.gettempdir())
    return now


def redis_cli(port, *arguments, **options):
    return output(install.redis() / "redis-cli", "-p", port, *arguments, **options)


def redis_benchmark(port, command, keys, value_bytes, clients=50, pipeline=1):
    flags = ["-p", port, "-t", command, "-P", pipeline, "-r", keys, "-d", value_bytes, "-c", clients, "--csv"]
    return [install.redis() / "redis-benchmark", *map(str, flags)]


def fill_cache(port, keys, value_bytes):
    """Sets every key that redis-benchmark uses, so each GET is a hit and no table grows during a run."""
    command = f"*3\r\n$3\r\nSET\r\n$16\r\nkey:%012d\r\n${value_bytes}\r\n%s\r\n"
    for first in range(0, keys, 500_000):
        numbers = range(first, min(first + 500_000, keys))
        redis_cli(
            port, "--pipe", input="".join(command % (n, random.randbytes(value_bytes // 2).hex()) for n in numbers)
        )
    assert redis_cli(port, "dbsize") == str(keys), "keys are missing after the fill"


def start_standalone_redis(host, server):
    """Starts the program `server` without persistence, as a process of the cluster `host`. Returns the port."""
    port = next(host.free_ports)
    command = [server, "--bind", HOST, "--port", str(port), "--save", "", "--logfile", "/dev/stderr"]
    host.spawn("redis", command, cwd=host.directory)
    host.until("Redis serves", lambda: "Ready to accept" in host.log("redis"))
    return port


def start_redis(host):
    """Starts a Redis that syncs every write, with two replicas.

    `host` is a Cluster without members. Returns the port.
    """
    server, ports = install.redis() / "redis-server", [ports["redis"] for ports in host.ports]
    [primary] = host.links_to(ports[:1])
    for number, port in enumerate(ports):
        (directory := host.directory / f"redis{number}").mkdir()
        # The append-only file has all data, and snapshots on a timer would also run in Triune's turn.
        flags = ["--appendonly", "yes", "--appendfsync", "always", "--save", "", "--repl-diskless-sync-delay", "0"]
        flags += ["--replicaof", HOST, str(primary)] if number else []
        command = [server, "--bind", HOST, "--port", str(port), "--dir", directory, *flags]
        host.spawn(f"redis{number}", command, env=os.environ | host.env)
    until("both replicas follow", lambda: redis_cli(ports[0], "info", stderr=DEVNULL).count("state=online") == 2)
    return ports[0]


def start_etcd(host, member):
    """Starts one etcd member as the process `mN` of `host`, or starts it again on its data."""
    client, peers = host.addresses("etcd")[member], host.addresses("peer")
    members = ",".join(f"e{n}=http://{peer}" for n, peer in enumerate(peers))
    flags = [f"--name=e{member}", f"--data-dir={host.directory}/e{member}", f"--initial-cluster={members}"]
    flags += [f"--{role}-client-urls=http://{client}" for role in ("listen", "advertise")]
    flags += [f"--{role}-peer-urls=http://{peers[member]}" for role in ("listen", "initial-advertise")]
    host.spawn(f"m{member}", [install.etcd() / "etcd", *flags])


def etcd_leader(host):
    statuses = [post(ports, "maintenance/status", {}, timeout=5) for ports in host.ports]
    return next(n for n, status in enumerate(statuses) if status["header"]["member_id"] == status["leader"])


def post(ports, call, request, timeout):
    """Returns the response of a call to the etcd port, or None if it fails."""
    with suppress(OSError), closing(http.client.HTTPConnection(HOST, ports["etcd"], timeout=timeout)) as connection:
        connection.request("POST", f"/v3/{call}", json.dumps(request))
        response = connection.getresponse()
        return json.load(response) if response.status == 200 else None
