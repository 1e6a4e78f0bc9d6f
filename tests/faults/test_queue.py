"""No record is lost, duplicated or reordered while members are killed, paused and partitioned."""

import pytest

from faults import queue_workload


@pytest.mark.case("gate", faults=4, groups=3, disk="lossy", protocol="classic")
@pytest.mark.case("long", faults=50, groups=1, disk="real", protocol="classic")
@pytest.mark.case("long", faults=50, groups=1, disk="lossy", protocol="classic")
@pytest.mark.case("long", faults=50, groups=3, disk="real", protocol="classic")
@pytest.mark.case("long", faults=50, groups=3, disk="lossy", protocol="classic")
@pytest.mark.case("long", faults=18, groups=3, disk="lossy", protocol="consumer")
def test_delivery(new_cluster, kafka_jars, monkeypatch, faults, groups, disk, protocol):
    """With a lossy disk, a killed member loses what it has not synced."""
    monkeypatch.setenv("GROUP_PROTOCOL", protocol)
    cluster = new_cluster(["--listeners=kafka,admin", f"--groups={groups}", f"--disk={disk}"])
    cluster.start_all()
    workload = queue_workload.Workload(cluster, kafka_jars)
    workload.await_progress()
    for _ in cluster.faults(faults, groups):
        workload.await_progress()
    print(workload.finish())
