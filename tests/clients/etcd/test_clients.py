"""Starts three members and runs jetcd, which leaves authentication enabled, then Patroni. `scripts/clients-etcd` runs it."""

import logging
import signal
import subprocess
from contextlib import suppress
from pathlib import Path

from cluster import PATIENCE_SECONDS, Cluster
from patroni.dcs import get_dcs
from patroni.exceptions import DCSError


def wait_until(what, condition):
    """Patroni raises an error while it looks for another member. That counts as "not yet"."""

    def attempt():
        with suppress(OSError, DCSError):
            return condition()

    cluster.until(what, attempt)


def leader_seen_by(store):
    leader = store.get_cluster().leader
    return leader and leader.name


def check_patroni(urls):
    # Patroni gets one address and discovers the others.
    settings = {"host": urls[0].removeprefix("http://"), "username": "app", "password": "app-secret"}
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

    cluster.stop(f"m{urls.index(a._client._base_uri)}")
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
signal.alarm(3 * PATIENCE_SECONDS)
with Cluster(["--listeners=etcd,admin"], proxied=False) as cluster:
    cluster.start_all()
    urls = [f"http://{address}" for address in cluster.addresses("etcd")]
    subprocess.run(["java", Path(__file__).with_name("Jetcd.java"), *urls], check=True)
    print("jetcd: ok")
    check_patroni(urls)
    logging.disable()
    print("Patroni: ok; the connection errors above are expected")
