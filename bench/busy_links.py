"""Saturates the leader's link, and compares the throughput of puts with etcd's.

Each member has a network namespace, whose outgoing traffic `tc` limits without loss. The load goes to the leader, and
each follower is asked for linearizable reads meanwhile. Both servers sync every write. The run fails if Triune holds
an election or fails a request. TRIUNE names the binary. It needs iproute2, kcat, Go and micromamba.

    --pairs N    runs of puts on each server (5)
    --seconds N  the approximate length of a run (30)
"""

import argparse
import json
import os
import socket
import sys
import time
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from statistics import median

from support import install
from support.binary import triune_binary
from support.cluster import MEMBERS, Cluster
from support.isolation import PRIVATE_NETWORK
from support.processes import in_turn, log, output, until, usage

HOSTS = [f"10.99.0.{member + 1}" for member in MEMBERS]
MB = 10**6


def make_host(cluster, member, mbit):
    """Returns the prefix that runs a command in the member's namespace, which ends with `cluster`."""
    pid = cluster.spawn(f"host{member}", ["unshare", "--net", "cat"]).pid
    until("the namespace exists", lambda: os.readlink(f"/proc/{pid}/ns/net") != os.readlink("/proc/self/ns/net"))
    inside = ["nsenter", f"--target={pid}", "--net"]
    output(
        *f"ip link add v{pid} up master bridge0 type veth".split(),
        *f"peer eth0 address 02:00:00:00:01:0{member} netns {pid}".split(),
    )
    output(*inside, *f"ip address add {HOSTS[member]}/24 dev eth0".split())
    for device in ("lo", "eth0"):
        output(*inside, "ip", "link", "set", device, "up")
    output(*inside, *f"tc qdisc add dev eth0 root tbf rate {mbit}mbit burst 256k limit 50m".split())
    return inside


def triune(member):
    peers = ",".join(f"m{n}={host}:2380" for n, host in enumerate(HOSTS))
    return [triune_binary(), "start", f"--initial-cluster={peers}", f"--listen-host={HOSTS[member]}", "--insecure"]


def etcd(member):
    peers = ",".join(f"m{n}=http://{host}:2380" for n, host in enumerate(HOSTS))
    flags = [f"--{role}-client-urls=http://{HOSTS[member]}:2379" for role in ("listen", "advertise")]
    flags += [f"--{role}-peer-urls=http://{HOSTS[member]}:2380" for role in ("listen", "initial-advertise")]
    return [install.etcd() / "etcd", f"--initial-cluster={peers}", *flags]


def post(host, call, **request):
    """Returns the response of the etcd port, or None if the call fails."""
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    with suppress(OSError), opener.open(f"http://{host}:2379/v3/{call}", json.dumps(request).encode(), 20) as response:
        return json.load(response)


def etcd_read(host):
    return post(host, "kv/range", key="AA==") is not None


def redis_call(host, *words):
    with socket.create_connection((host, 6379), timeout=60) as connection:
        connection.sendall(b"*%d\r\n" % len(words) + b"".join(b"$%d\r\n%s\r\n" % (len(word), word) for word in words))
        return connection.makefile("rb").readline().strip()


def redis_read(host):
    return redis_call(host, b"GET", b"absent") == b"$-1"


# A load runs for about `seconds`, and returns the acknowledged bytes and the number of failed requests.


def puts(host, seconds):
    flags = [f"--endpoints={host}:2379", "--clients=32", f"--value-size={MB}", f"--ops={6 * seconds}"]
    report = json.loads(output(triune_binary(), "bench", "etcd", *flags, "--warmup=0", "--json"))
    return report["ops"] * MB, sum(report["errors"].values())


def records(host, seconds):
    lines = ("r" * 999 + "\n") * 6000 * seconds
    output("kcat", "-P", "-b", f"{host}:9092", "-t", "load", input=lines)
    return len(lines), 0


def large_values(host, seconds):
    replies = [redis_call(host, b"SET", b"large", bytes(30 * MB)) for _ in range(2 * seconds)]
    return replies.count(b"+OK") * 30 * MB, len(replies) - replies.count(b"+OK")


def read_until_done(load, read, host):
    """Returns the latency of each read, or None for one that has failed."""
    latencies = []
    while not load.done():
        began = time.monotonic()
        latencies.append(time.monotonic() - began if read(host) else None)
        time.sleep(0.1)
    return latencies


def sent_bytes(pids):
    return sum(int(Path(f"/proc/{pid}/net/dev").read_text().split("eth0:")[1].split()[8]) for pid in pids)


def measure(server, load, mbit, seconds):
    with Cluster(proxied=False, size=0) as cluster, ThreadPoolExecutor(8) as pool:
        pids = []
        for member in MEMBERS:
            identity = [f"--name=m{member}", f"--data-dir={cluster.directory}/m{member}"]
            pids.append(cluster.spawn(f"m{member}", make_host(cluster, member, mbit) + server(member) + identity).pid)
        cluster.until("all members serve", lambda: all(post(host, "kv/put", key="AQ==") for host in HOSTS))
        statuses = {host: post(host, "maintenance/status") for host in HOSTS}
        leader = next(host for host, status in statuses.items() if status["header"]["member_id"] == status["leader"])
        followers = [host for host in HOSTS if host != leader]

        began = time.monotonic()
        running = pool.submit(load, leader, seconds)
        reads = [etcd_read, redis_read] if server is triune else [etcd_read]
        readers = [pool.submit(read_until_done, running, read, host) for read in reads for host in followers]
        acknowledged, failed_writes = running.result()
        elapsed = time.monotonic() - began
        latencies = [latency for reader in readers for latency in reader.result()]
        served = [latency for latency in latencies if latency]
        result = {
            "MB/s": acknowledged / MB / elapsed,
            "sent per acknowledged byte": sent_bytes(pids) / max(acknowledged, 1),
            "CPU ms per MB": 1000 * usage(pids).cpu_seconds * MB / max(acknowledged, 1),
            "elections": int(post(leader, "maintenance/status")["raftTerm"]) - int(statuses[leader]["raftTerm"]),
            "failed requests": failed_writes + latencies.count(None),
            "read p50 (s)": median(served or [elapsed]),
            "read max (s)": max(served, default=elapsed),
        }
        log(
            f"{server.__name__}, {load.__name__}: " + ", ".join(f"{name} {value:.3g}" for name, value in result.items())
        )
        if server is triune:
            assert not result["elections"], "the load has caused an election"
            assert not result["failed requests"], "requests have failed"
        return result


def main():
    parser = argparse.ArgumentParser(add_help=False)
    parser.add_argument("--pairs", type=int, default=5)
    parser.add_argument("--seconds", type=int, default=30)
    options = parser.parse_args()
    triune_binary()
    install.etcd()
    install.programs("ip")
    if not os.getenv("IN_OWN_NETWORK"):
        os.execvpe(
            PRIVATE_NETWORK[0],
            [*PRIVATE_NETWORK, sys.executable, *sys.orig_argv[1:]],
            os.environ | {"IN_OWN_NETWORK": "1"},
        )
    output(*"ip link add bridge0 up address 02:00:00:00:00:01 type bridge".split())
    output(*"ip address add 10.99.0.254/24 dev bridge0".split())

    runs = [(server, puts, 100) for _, server in in_turn([triune, etcd], options.pairs)]
    results = {}
    for run in [*runs, (triune, records, 100), (triune, large_values, 1000)]:
        results.setdefault(run, []).append(measure(*run, options.seconds))
    columns = list(results[run][0])
    print("| server | load | Mbit/s |", " | ".join(columns), "|")
    print("|--|--|" + "--:|" * (1 + len(columns)))
    for (server, load, mbit), rounds in results.items():
        cells = [f"{median(result[column] for result in rounds):.3g}" for column in columns]
        print(f"| {server.__name__} | {load.__name__} | {mbit} |", " | ".join(cells), "|")


if __name__ == "__main__":
    main()
