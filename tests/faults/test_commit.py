"""Cross-store transactions stay strictly serializable while members fail and PostgreSQL crashes or fails over."""

import itertools

import pytest

from faults import commit_workload
from support.cluster import FAULTS, Cluster
from support.processes import output

DATABASE_FAULTS = [("crash", "any"), ("fail over", "any")]


class ClusterWithDatabase(Cluster):
    def __init__(self, flags, postgres):
        super().__init__(flags)
        self.postgres = postgres

    def inject(self, action, victims, seconds):
        if action == "crash":
            self.postgres.crash()
        elif action == "fail over":
            self.postgres.fail_over()
        else:
            super().inject(action, victims, seconds)


@pytest.fixture
def cluster(enter, new_postgres, groups):
    flags = ["--listeners=etcd,redis,kafka,admin", f"--groups={groups}"]
    cluster = enter(ClusterWithDatabase(flags, new_postgres(standbys=1)))
    commit_workload.add_source(cluster, cluster.postgres)
    cluster.start_all()
    output(cluster.binary, "slots", "rebalance", "--endpoints", cluster.addresses("etcd")[0])
    brokers = f"--brokers={cluster.addresses('kafka')[0]}"
    output(cluster.binary, "topic", "create", commit_workload.TOPIC, "--partitions=6", brokers)
    return cluster


@pytest.mark.case("gate", faults=3, groups=3, txns=2000)
@pytest.mark.case("long", faults=50, groups=1, txns=100_000)
@pytest.mark.case("long", faults=50, groups=3, txns=100_000)
def test_strict_serializability(cluster, faults, groups, txns):
    workload = commit_workload.Workload(cluster, cluster.postgres)
    kinds = [FAULTS[0], *DATABASE_FAULTS, *FAULTS[1:]]
    for number, _ in enumerate(itertools.chain([None], cluster.faults(faults, groups, kinds))):
        workload.await_progress(txns * (number + 1) // (faults + 1))
    committed = workload.finish()
    print(f"{committed} commits, {sum(txn.committed is None for txn in workload.history)} unknown outcomes")


@pytest.mark.case("long", groups=1, txns=3000)
def test_injected_ordering_bug_is_detected(cluster, txns):
    """SQL transactions take their sequence number before their row locks."""
    workload = commit_workload.Workload(cluster, cluster.postgres, sequences_early=True)
    workload.await_progress(txns)
    with pytest.raises(AssertionError, match="^order:"):
        workload.finish()
