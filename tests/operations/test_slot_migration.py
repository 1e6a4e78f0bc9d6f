"""Slots migrate while go-redis' cluster client writes. slot_migration.go counts errors, misses and pauses."""

import json
import subprocess
from collections import deque
from pathlib import Path

import pytest

from support import install

pytestmark = pytest.mark.timed


@pytest.fixture(scope="module")
def client():
    module = install.once(f"move-slots-{install.GO_REDIS_VERSION}", lambda it: install.go_get(it, install.GO_REDIS))
    return install.go_program(module, Path(__file__).with_name("slot_migration.go"))


@pytest.mark.case("long", rate=3000, keys=300_000, rounds=12)
def test_migration_under_load(cluster, client, rate, keys, rounds):
    cluster.start_all(data_groups=2)
    for slots, group in zip(["5461-10922", "10923-16383"], cluster.data_group_ids):
        cluster.move_slots(slots, group)

    # The planner spreads the leaders of the data groups without regard to that of group 0.
    voters = deque(["m0", "m1", "m2"])
    voters.rotate(-cluster.leader())
    cluster.admin("group", "throttle", "--pause")
    for group in cluster.data_group_ids:
        voters.rotate(-1)
        cluster.admin("group", "move", group, f"--to={','.join(voters)}")

    def leaders():
        return {it["leader"] for it in json.loads(cluster.admin("slots", "list", "--json"))["ranges"]}

    cluster.until("each member leads a third", lambda: leaders() == {"m0", "m1", "m2"})
    etcd = cluster.addresses("etcd")[0]
    flags = [f"-rate={rate}", f"-keys={keys}", f"-moves={rounds}"]
    subprocess.run([*client, *flags, cluster.binary, etcd, *cluster.addresses("redis-cluster")], check=True)
