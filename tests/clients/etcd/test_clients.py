"""jetcd's users, locks and elections. Then Patroni, as a user that jetcd has created, through a member's crash."""

import logging
import subprocess
from contextlib import suppress
from pathlib import Path

import pytest
from patroni.dcs import get_dcs
from patroni.exceptions import DCSError

from support import install
from support.cluster import TIMEOUT_SECONDS, Cluster


def wait_until(cluster, what, condition):
    """Patroni raises an error while it looks for another member. That counts as "not yet"."""

    def attempt():
        with suppress(OSError, DCSError):
            return condition()

    cluster.until(what, attempt)


def leader_seen_by(store):
    leader = store.get_cluster().leader
    return leader and leader.name


def check_patroni(cluster, urls):
    # Patroni gets one address and discovers the others.
    settings = {"host": urls[0].removeprefix("http://"), "username": "app", "password": "app-secret"}
    common = {"scope": "db", "namespace": "/app/", "ttl": 20, "loop_wait": 1, "retry_timeout": 9}
    a, b = (get_dcs(common | {"name": name, "etcd3": dict(settings)}) for name in "ab")

    assert a.initialize(sysid="1")
    assert not b.initialize(sysid="2")
    assert a.touch_member({"role": "primary"})
    assert b.touch_member({"role": "replica"})
    assert a.attempt_to_acquire_leader()
    assert not b.attempt_to_acquire_leader()
    assert a.write_sync_state("a", ["b"], 0)
    assert a.manual_failover("a", "b")
    assert a.set_config_value('{"ttl":20}')
    wait_until(cluster, "the watch delivers the changes", lambda: b.get_cluster().config)
    seen = b.get_cluster()
    assert seen.leader.name == "a"
    assert seen.sync.voters == ["b"]
    assert seen.failover.candidate == "b"
    assert len(seen.members) == 2
    assert b.set_config_value("{}", seen.config.version)
    assert not b.set_config_value("{}", seen.config.version)

    cluster.stop(f"m{urls.index(a._client._base_uri)}")
    wait_until(cluster, "the primary renews its lock", lambda: a.update_leader(a.get_cluster(), 42))
    wait_until(cluster, "the replica sees the renewal", lambda: b.get_cluster().status.last_lsn == 42)
    assert b.get_cluster().leader.version == seen.leader.version, "the primary lost its lock"

    # From here on only the replica renews its lease.
    wait_until(cluster, "the primary's lock expires", lambda: b.touch_member({}) and leader_seen_by(b) is None)
    assert b.attempt_to_acquire_leader()
    assert not a.attempt_to_acquire_leader()
    wait_until(cluster, "both see the new primary", lambda: leader_seen_by(a) == leader_seen_by(b) == "b")
    assert b.delete_leader(b.get_cluster().leader)
    assert b.delete_cluster()
    wait_until(cluster, "the keys are gone", lambda: a.get_cluster().initialize is None)


@pytest.fixture
def jetcd():
    return install.once("etcd-clients/jetcd-0.8.7", lambda it: install.maven(it, "io.etcd:jetcd-core:0.8.7"))


# Patroni's threads cannot be stopped, and it retries its first connection without a limit.
@pytest.mark.isolated("timeout", str(3 * TIMEOUT_SECONDS))
@pytest.mark.long
@pytest.mark.usefixtures("binary")
def test_jetcd_and_patroni(jetcd):
    with Cluster(["--listeners=etcd,admin"], proxied=False) as cluster:
        cluster.start_all()
        urls = [f"http://{address}" for address in cluster.addresses("etcd")]
        subprocess.run(["java", "-cp", f"{jetcd}/*", Path(__file__).with_name("Jetcd.java"), *urls], check=True)
        check_patroni(cluster, urls)
        logging.disable()
