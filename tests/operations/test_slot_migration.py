"""Slots migrate while go-redis' cluster client writes. slot_migration.go counts errors, misses and pauses."""

import subprocess
from pathlib import Path

import pytest

from support import install

pytestmark = pytest.mark.timed

DATABASES = {"memory": 0, "durable": 8}


@pytest.fixture(scope="module")
def client():
    module = install.once(f"move-slots-{install.GO_REDIS_VERSION}", lambda it: install.go_get(it, install.GO_REDIS))
    return install.go_program(module, Path(__file__).with_name("slot_migration.go"))


@pytest.mark.case("long", storage="memory", rate=30_000, keys=300_000, rounds=12)
@pytest.mark.case("long", storage="durable", rate=3000, keys=300_000, rounds=12)
def test_migration_under_load(cluster, client, storage, rate, keys, rounds):
    cluster.flags += ["--groups=3", "--cache-memory-databases=0-7", f"--redis-cluster-database={DATABASES[storage]}"]
    cluster.start_all()
    etcd = cluster.addresses("etcd")[0]
    rebalance = [cluster.binary, "slots", "rebalance", "--endpoints", etcd]

    def has_settled():
        table = subprocess.run(rebalance, check=True, capture_output=True, text=True).stdout
        owners = [line.split()[-1] for line in table.splitlines()[1:]]
        return "no leader" not in table and len(set(owners)) == 3

    cluster.until("the slots and their owners have spread", has_settled)
    # Only a memory database must sustain the rate with short pauses.
    flags = [f"-rate={rate}", f"-keys={keys}", f"-moves={rounds}", f"-limits={storage == 'memory'}"]
    subprocess.run([*client, *flags, cluster.binary, etcd, *cluster.addresses("redis-cluster")], check=True)
