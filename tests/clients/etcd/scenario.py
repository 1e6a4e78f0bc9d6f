"""Usage: scenario.py TRIUNE

Starts three members and runs jetcd, which leaves authentication enabled, then Patroni. `scripts/clients-etcd` runs it.
"""

import logging
import signal
import socket
import subprocess
import sys
import tempfile
import time
from contextlib import ExitStack, suppress
from pathlib import Path
from urllib.request import urlopen

from patroni.dcs import get_dcs
from patroni.exceptions import DCSError

PATIENCE_S = 120


def wait_until(what, condition):
    deadline = time.monotonic() + PATIENCE_S
    while time.monotonic() < deadline:
        with suppress(OSError, DCSError):
            if condition():
                return
        time.sleep(0.2)
    sys.exit(f"timed out while waiting until {what}")


def start_members(stack):
    """Returns the processes by client URL."""
    with ExitStack() as sockets:
        ports = [sockets.enter_context(socket.create_server(("127.0.0.1", 0))).getsockname()[1] for _ in range(6)]
    addrs = [f"127.0.0.1:{port}" for port in ports]
    cluster = ",".join(f"m{n}={addrs[n]}" for n in range(3))
    directory, members = stack.enter_context(tempfile.TemporaryDirectory()), {}
    for n, addr in enumerate(addrs[3:]):
        flags = f"--name m{n} --listeners etcd --etcd-addr {addr} --peer-addr {addrs[n]} --initial-cluster {cluster}"
        command = [sys.argv[1], "start", "--log-level=error", f"--data-dir={directory}/{n}", *flags.split()]
        members[f"http://{addr}"] = process = stack.enter_context(subprocess.Popen(command))
        stack.callback(process.kill)
    wait_until("the members are ready", lambda: all(urlopen(f"{url}/health", timeout=10) for url in members))
    return members


def leader_seen_by(store):
    leader = store.get_cluster().leader
    return leader and leader.name


def check_patroni(members):
    # Patroni gets one address and discovers the others.
    settings = {"host": min(members).removeprefix("http://"), "username": "app", "password": "app-secret"}
    common = {"scope": "db", "namespace": "/app/", "ttl": 20, "loop_wait": 1, "retry_timeout": 9}
    a, b = (get_dcs(common | {"name": name, "etcd3": dict(settings)}) for name in "ab")

    assert a.initialize(sysid="1") and not b.initialize(sysid="2")
    assert a.touch_member({"role": "primary"}) and b.touch_member({"role": "replica"})
    assert a.attempt_to_acquire_leader() and not b.attempt_to_acquire_leader()
    assert a.write_sync_state("a", ["b"], 0) and a.manual_failover("a", "b") and a.set_config_value('{"ttl":20}')
    wait_until("the watch delivers the changes", lambda: b.get_cluster().config)
    seen = b.get_cluster()
    assert (seen.leader.name, seen.sync.voters, seen.failover.candidate, len(seen.members)) == ("a", ["b"], "b", 2)
    assert b.set_config_value("{}", seen.config.version) and not b.set_config_value("{}", seen.config.version)

    members[a._client._base_uri].kill()
    wait_until("the primary renews its lock", lambda: a.update_leader(a.get_cluster(), 42))
    wait_until("the replica sees the renewal", lambda: b.get_cluster().status.last_lsn == 42)
    assert b.get_cluster().leader.version == seen.leader.version, "the primary lost its lock"

    # From here on only the replica renews its lease.
    wait_until("the primary's lock expires", lambda: b.touch_member({}) and leader_seen_by(b) is None)
    assert b.attempt_to_acquire_leader() and not a.attempt_to_acquire_leader()
    wait_until("both see the new primary", lambda: leader_seen_by(a) == leader_seen_by(b) == "b")
    assert b.delete_leader(b.get_cluster().leader) and b.delete_cluster()
    wait_until("the keys are gone", lambda: a.get_cluster().initialize is None)


# Patroni retries its first connection without a limit.
signal.signal(signal.SIGALRM, signal.default_int_handler)
signal.alarm(3 * PATIENCE_S)
with ExitStack() as stack:
    members = start_members(stack)
    subprocess.run(["java", Path(__file__).with_name("Jetcd.java"), *members], check=True)
    print("jetcd: ok")
    check_patroni(members)
    logging.disable()
    print("Patroni: ok; the connection errors above are expected")
