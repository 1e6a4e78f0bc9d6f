"""No record is lost, duplicated or reordered while members are killed, paused and partitioned."""

import pytest

from faults import queue_workload
from support import effort


@pytest.mark.case("gate", faults=4, data_groups=2, disk="lossy", protocol="classic")
@pytest.mark.case("long", faults=effort(9, 50), data_groups=0, disk="real", protocol="classic")
@pytest.mark.case("long", faults=effort(9, 50), data_groups=0, disk="lossy", protocol="classic")
@pytest.mark.case("long", faults=effort(9, 50), data_groups=2, disk="real", protocol="classic")
@pytest.mark.case("long", faults=effort(9, 50), data_groups=2, disk="lossy", protocol="classic")
@pytest.mark.case("long", faults=effort(9, 18), data_groups=2, disk="lossy", protocol="consumer")
def test_delivery(new_cluster, kafka_jars, monkeypatch, faults, data_groups, disk, protocol):
    """With a lossy disk, a killed member loses what it has not synced."""
    monkeypatch.setenv("GROUP_PROTOCOL", protocol)
    cluster = new_cluster(["--listeners=kafka,admin", f"--disk={disk}"])
    cluster.start_all(data_groups)
    workload = queue_workload.Workload(cluster, kafka_jars)
    workload.await_progress()
    for _ in cluster.faults(faults):
        workload.await_progress()
    print(workload.finish())
