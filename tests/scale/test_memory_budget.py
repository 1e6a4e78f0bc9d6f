"""Members stay within their memory budget.

Three members are filled through each port in turn, with small and with large items. When they are full, a follower
restarts, and then catches up by a snapshot. Finally all is deleted, and writes must be accepted again. No process may
ever have more than its budget resident.
"""

import json
import re
import socket
import time
from base64 import b64encode
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from http.client import HTTPConnection
from pathlib import Path
from subprocess import run

import pytest

from support import HOST
from support.cluster import MEMBERS, TIMEOUT_SECONDS

MIB = 1 << 20
SMALL, LARGE = 10, 900_000
CLIENTS = 4
# The member that restarts. It has the lowest priority in elections.
FOLLOWER = 2
# Records and large values stay on disk, so nothing may reject them. A load ends after this many budgets.
LOAD_BUDGETS_MAX = 2
# Errors after which a client retries. All others must be one of REJECTIONS.
TRANSIENT = ("TRYAGAIN", "LOADING", "too many requests", "timed out", "leader", "outcome unknown")
REJECTIONS = ("memory budget", "maxmemory", "database space exceeded", "Disk error")


class Members:
    def __init__(self, cluster, budgets):
        self.cluster, self.budgets = cluster, budgets
        cluster.flags += ["--consensus-log-retention-size=8KiB"]
        for member in MEMBERS:
            self.start(member)
        cluster.await_ready()
        self.check_peaks("start")

    def start(self, member):
        priority = 0 if member == FOLLOWER else 255
        self.cluster.start(member, f"--memory-budget={self.budgets[member]}", f"--consensus-priority={priority}")

    def check_peaks(self, after):
        """Reads the kernel's high-water marks, so that no short peak is missed."""
        peaks, stats = [], []
        for member in MEMBERS:
            status = Path(f"/proc/{self.cluster.processes[f'm{member}'].pid}/status").read_text()
            peak, resident = (int(re.search(rf"{name}:\s*(\d+)", status)[1]) << 10 for name in ("VmHWM", "VmRSS"))
            allocated = int(self.cluster.metric(member, "triune_memory_allocated_bytes") or 0)
            peaks.append(peak)
            stats.append(f"{allocated // MIB}/{resident // MIB}/{peak // MIB}")
        print(f"{time.strftime('%T')} {after}: MiB allocated/resident/peak {' '.join(stats)}")
        assert all(peak <= budget for peak, budget in zip(peaks, self.budgets)), "a member has exceeded its budget"

    def redis(self, commands, member=0):
        """Sends a pipeline of commands whose replies have one line each. Returns the first error, if there is one."""

        def encode(words):
            return b"*%d\r\n" % len(words) + b"".join(b"$%d\r\n%s\r\n" % (len(it), it) for it in words)

        with socket.create_connection((HOST, self.cluster.ports[member]["redis"]), TIMEOUT_SECONDS) as connection:
            connection.sendall(b"".join(map(encode, commands)))
            with connection.makefile("rb") as lines:
                replies = [lines.readline() for _ in commands]
        # A member closes the connection if it cannot tell the outcome of a write.
        if not all(replies):
            return "outcome unknown"
        return next((reply.decode().strip() for reply in replies if reply.startswith(b"-")), None)

    def etcd(self, path, request, member=0):
        with closing(HTTPConnection(HOST, self.cluster.ports[member]["etcd"], timeout=TIMEOUT_SECONDS)) as connection:
            connection.request("POST", f"/v3/{path}", json.dumps(request))
            return json.load(connection.getresponse())

    def await_etcd(self, path, request):
        def attempt():
            response = self.etcd(path, request)
            return "header" in response and response

        return self.cluster.until(f"{path} succeeds", attempt)


def text(data):
    return b64encode(data).decode()


def keys(size, batch, count):
    return (b"%d/%x/%x" % (size, batch, item) for item in range(count))


def put_keys(members, size, batch):
    count = 128 if size == SMALL else 1
    value = text(b"x" * size)
    puts = [{"request_put": {"key": text(key), "value": value}} for key in keys(size, batch, count)]
    return count, members.etcd("kv/txn", {"success": puts}, batch % 2).get("message")


def set_keys(members, size, batch):
    count = 2000 if size == SMALL else 1
    commands = [(b"SET", key, b"x" * size) for key in keys(size, batch, count)]
    return count, members.redis(commands, batch % 2)


def produce(members, size, _batch):
    count = 200_000 if size == SMALL else 32
    command = ["kcat", "-P", "-b", members.cluster.addresses("kafka")[0], "-t", f"topic{size}", "-X", "retries=0"]
    done = run(command, input=(b"x" * size + b"\n") * count, capture_output=True, check=False)
    return count, done.stderr.decode().splitlines()[0] if done.returncode else None


WRITERS = {"etcd": put_keys, "redis": set_keys, "kafka": produce}
LOADS = {
    f"{name}-{kind}": (write, size)
    for name, write in WRITERS.items()
    for kind, size in (("small", SMALL), ("large", LARGE))
}


def fill(members, load):
    write, size = LOADS[load]

    def client(batch):
        items, accepted_at = 0, time.monotonic()
        # An item is counted with about what the stores add to it.
        while items * (size + 50) * CLIENTS < LOAD_BUDGETS_MAX * members.budgets[FOLLOWER]:
            count, error = write(members, size, batch)
            batch += CLIENTS
            if not error:
                items, accepted_at = items + count, time.monotonic()
            elif any(rejection in error for rejection in REJECTIONS):
                return items, error
            else:
                assert any(word in error for word in TRANSIENT), error
                assert time.monotonic() < accepted_at + TIMEOUT_SECONDS, error
        return items, "not rejected"

    with ThreadPoolExecutor(CLIENTS) as pool:
        items, ends = zip(*pool.map(client, range(CLIENTS)))
    members.check_peaks(f"{load}, {sum(items)} items ({ends[0]})")


def restart_and_catch_up(members):
    cluster, name = members.cluster, f"m{FOLLOWER}"
    cluster.stop(name)
    members.budgets[FOLLOWER] = max(members.budgets)
    members.start(FOLLOWER)
    cluster.await_ready()
    members.check_peaks("restart")

    # Deletions are logged even while the members are full. The others drop their log once they have flushed them.
    cluster.stop(name)
    snapshots = cluster.log(name).count("stored a snapshot")
    for _ in range(5):
        for _ in range(50):
            members.await_etcd("kv/deleterange", {"key": text(b"absent")})
        time.sleep(1)
    members.start(FOLLOWER)
    cluster.await_ready()
    assert cluster.log(name).count("stored a snapshot") > snapshots, "the follower has needed no snapshot"
    members.check_peaks("snapshot")


def delete_all(members):
    cluster = members.cluster
    cluster.until("the cache is empty", lambda: not members.redis([(b"FLUSHDB",)]))
    deleted = members.await_etcd("kv/deleterange", {"key": text(b"\0"), "range_end": text(b"\0")})

    def is_compacted():
        # A store that nears its quota compacts itself, and may be first.
        response = members.etcd("kv/compaction", {"revision": deleted["header"]["revision"]})
        return "header" in response or "has been compacted" in response["message"]

    cluster.until("the history is compacted", is_compacted)
    alarms = members.await_etcd("maintenance/alarm", {"action": "GET"}).get("alarms", [])
    for alarm in alarms:
        members.await_etcd("maintenance/alarm", {"action": "DEACTIVATE", **alarm})
    for name, write in WRITERS.items():
        cluster.until(f"{name} accepts writes again", lambda: not write(members, LARGE, 0)[1])
    members.check_peaks("deletion")


@pytest.mark.case("long", mib=1024)
def test_default_limits(cluster, mib):
    """The loads add up in one cluster."""
    members = Members(cluster, [mib * MIB for _ in MEMBERS])
    # The queue comes first, so that the other stores have not used up the budget yet.
    for load in sorted(LOADS, key=lambda load: not load.startswith("kafka")):
        fill(members, load)
    restart_and_catch_up(members)
    delete_all(members)


@pytest.mark.case("long", mib=1024)
@pytest.mark.parametrize("load", LOADS)
def test_budget_alone(cluster, mib, load):
    """Only the budget stops the load. One follower has less memory and may lag, so it gets more when it restarts."""
    cluster.flags += ["--maxmemory=0", "--etcd-quota=1024GiB"]
    members = Members(cluster, [mib * MIB if member == FOLLOWER else mib * MIB * 3 // 2 for member in MEMBERS])
    fill(members, load)
    restart_and_catch_up(members)
    delete_all(members)
