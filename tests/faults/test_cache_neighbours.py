"""Sharding one database harms no application of the cluster.

The cluster grows from three members to six, spreads database 0, loses each member in turn, and gathers the database
again. Meanwhile three job queues run in other databases, and the programs in neighbours/ use the sharded one. All but
Socket.IO have their default settings. Each of those programs prints "ok" for a round, and exits if a value is wrong.

1. No worker ends, and each job runs once.
2. The writes of a plain client take effect once, and never fail, while its own member stays up.
3. A cluster client is connected to every member, so it may see an error or a repeated write. It loses no write.
"""

import sys
from pathlib import Path

import pytest

from clients.redis.jobs import Round
from clients.redis.programs import framework_program, socket_io_modules
from faults.zoned_cluster import ZonedCluster
from support import install
from support.cluster import FAULT_SECONDS, MEMBERS

pytestmark = pytest.mark.long

PROGRAMS = Path(__file__).with_name("neighbours")
SIZE = 6
JOB_DATABASES = {"celery": 1, "rq": 2, "bullmq": 3}


@pytest.fixture
def programs():
    """The command of each program, and the port that it needs."""
    modules = socket_io_modules()
    go_redis = install.once(
        f"redis-clients/go-redis-{install.GO_REDIS_VERSION}",
        lambda it: install.go_get(it, install.GO_REDIS.format(install.GO_REDIS_VERSION)),
    )
    python = sys.executable, PROGRAMS / "counters.py"
    return {
        "django": ([*python, "django"], "redis"),
        "redis-py": ([*python, "plain"], "redis"),
        "redis-py-cluster": ([*python, "cluster"], "redis-cluster"),
        "ioredis": (install.node_program(modules, PROGRAMS / "counters.js"), "redis-cluster"),
        "go-redis": (install.go_program(go_redis, PROGRAMS / "counters.go"), "redis-cluster"),
        "socket.io": (install.node_program(modules, PROGRAMS / "socket_io.js"), "redis-cluster"),
    }


class Applications:
    """All applications, each with the address of one member."""

    def __init__(self, cluster, programs, member):
        self.cluster = cluster
        self.names = [f"{name}-at-m{member}" for name in programs]
        for name, (command, port) in zip(self.names, programs.values(), strict=True):
            cluster.spawn(name, [*command, str(cluster.ports[member][port])])
        self.jobs = []
        for framework, database in JOB_DATABASES.items():
            url = f"redis://{cluster.addresses('redis')[member]}/{database}"
            program = framework_program(framework, "jobs")
            # RQ forks for each job, so it would fall behind a faster producer.
            self.jobs.append(Round(cluster, program, f"{framework}{member}", url, url, backlog=3, interval=0.5))
        self.await_progress()

    def progress(self):
        rounds = {name: (self.cluster.directory / f"{name}.out").read_text().count("ok") for name in self.names}
        return rounds | {jobs.name: len(jobs.done()) for jobs in self.jobs}

    def await_progress(self):
        for name, before in self.progress().items():
            self.cluster.until(f"{name} makes progress", lambda: self.progress()[name] > before + 2)

    def finish(self):
        self.cluster.stop(*self.names)
        for jobs in self.jobs:
            jobs.ended.set()
        for jobs in self.jobs:
            print(f"{jobs.name}: {jobs.finish()}")
            assert len(jobs.done()) == len(jobs.outcomes("queued")) == jobs.sent


def lose(cluster, member, applications):
    print(f"m{member} is killed", flush=True)
    cluster.inject("kill", [member], FAULT_SECONDS[1])
    cluster.await_ready()
    applications.await_progress()


def test_applications_run_through_growth_spread_failures_and_gather(enter, programs):
    cluster = enter(ZonedCluster(["--listeners=etcd,redis,admin"]))
    cluster.start_all(data_groups=SIZE)
    applications = Applications(cluster, programs, member=0)

    for _ in range(SIZE - len(MEMBERS)):
        cluster.add()
    cluster.await_balance()
    # None of these applications sends a request that the spread would break, so it needs no `--force`.
    cluster.admin("slots", "spread", "--database=0")
    applications.await_progress()
    for member in range(1, SIZE):
        lose(cluster, member, applications)
    applications.finish()

    applications = Applications(cluster, programs, member=SIZE - 1)
    lose(cluster, 0, applications)
    cluster.admin("slots", "gather")
    applications.await_progress()
    applications.finish()
