"""What `durable` and `apps` do with the servers that they compare."""

import tempfile
import time
from subprocess import DEVNULL

from common import HOST, install, log, output, until, usage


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
    return output(install("redis") / "redis-cli", "-p", port, *arguments, **options)


def start_redis(host):
    """Starts a Redis that syncs every write, with two replicas. `host` is a Cluster without members. Returns the port."""
    server, ports = install("redis") / "redis-server", [ports["redis"] for ports in host.ports]
    for number, port in enumerate(ports):
        (directory := host.directory / f"redis{number}").mkdir()
        # The append-only file has all data, and snapshots on a timer would also run in Triune's turn.
        flags = ["--appendonly", "yes", "--appendfsync", "always", "--save", "", "--repl-diskless-sync-delay", "0"]
        flags += ["--replicaof", HOST, str(ports[0])] if number else []
        host.spawn(f"redis{number}", [server, "--bind", HOST, "--port", str(port), "--dir", directory, *flags])
    until("both replicas follow", lambda: redis_cli(ports[0], "info", stderr=DEVNULL).count("state=online") == 2)
    return ports[0]
