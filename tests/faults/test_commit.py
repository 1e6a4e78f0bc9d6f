"""Cross-store transactions stay strictly serializable while members fail and PostgreSQL crashes or fails over."""

import itertools

import pytest

from faults import commit_workload
from support import effort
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
def cluster(enter, new_postgres, data_groups):
    cluster = enter(ClusterWithDatabase(["--listeners=etcd,redis,kafka,admin"], new_postgres(standbys=1)))
    commit_workload.add_source(cluster, cluster.postgres)
    cluster.start_all(data_groups)
    cluster.spread_slots()
    brokers = f"--brokers={cluster.addresses('kafka')[0]}"
    output(cluster.binary, "topic", "create", commit_workload.TOPIC, "--partitions=6", brokers)
    return cluster


@pytest.mark.case("gate", faults=3, data_groups=2, txns=2000)
@pytest.mark.case("long", faults=effort(11, 50), data_groups=0, txns=effort(20_000, 100_000))
@pytest.mark.case("long", faults=effort(11, 50), data_groups=2, txns=effort(20_000, 100_000))
def test_strict_serializability(cluster, faults, txns):
    workload = commit_workload.Workload(cluster, cluster.postgres)
    kinds = [FAULTS[0], *DATABASE_FAULTS, *FAULTS[1:]]
    for number, _ in enumerate(itertools.chain([None], cluster.faults(faults, kinds))):
        workload.await_progress(txns * (number + 1) // (faults + 1))
    committed = workload.finish()
    print(f"{committed} commits, {sum(txn.committed is None for txn in workload.history)} unknown outcomes")


@pytest.mark.case("long", data_groups=0, txns=3000)
def test_injected_ordering_bug_is_detected(cluster, txns):
    """SQL transactions take their sequence number before their row locks."""
    workload = commit_workload.Workload(cluster, cluster.postgres, sequences_early=True)
    workload.await_progress(txns)
    with pytest.raises(AssertionError, match="^order:"):
        workload.finish()
