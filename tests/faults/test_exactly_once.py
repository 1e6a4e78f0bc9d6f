"""Exactly-once processing through pauses, asymmetric partitions and membership changes.

Four transactional producers of librdkafka copy a topic in the consume-and-produce loop, and abort now and then. They
give up on a member after 5 s, and each fault lasts longer. So their old requests arrive during later transactions.

After each fault, every copier must commit again. At the end, each record must have one debit and one credit.
"""

import itertools
import subprocess
import sys
from collections import Counter
from pathlib import Path

import pytest

from faults.queue_history import Events, identity
from support import effort

TOPIC, COPIERS = "transfers", 4
FAULTS = [
    ("pause", "leader"),
    ("block traffic from", "leader"),
    ("replace", "leader"),
    ("block traffic to", "leader"),
    ("pause", "any"),
    ("block traffic from", "any"),
    ("block traffic to", "any"),
    ("replace", "any"),
]
WITH_DATA_GROUPS = {"replace": "replace the disk of"}
FAULT_SECONDS = (5.5, 9.0)


def start(cluster, name, role, topic, group):
    brokers = ",".join(cluster.addresses("kafka"))
    cluster.spawn(name, [sys.executable, Path(__file__).parent / "queue_clients.py", role, brokers, topic, group])
    return {name: Events(cluster.directory / f"{name}.out")}


def stop(cluster, clients):
    processes = [cluster.processes[name] for name in clients]
    for process in processes:
        process.stdin.close()
    cluster.until(f"{list(clients)} have ended", lambda: all(process.poll() == 0 for process in processes))


def acknowledged(clients):
    return Counter(identity(record) for client in clients.values() for record in client.update().acknowledged)


def await_progress(cluster, clients):
    before = {name: len(client.update().acknowledged) for name, client in clients.items()}
    for name, client in clients.items():
        cluster.until(f"{name} continues", lambda: len(client.update().acknowledged) > before[name])


def violations(sent, copied, read):
    sides = {key: Counter(identity(record) for record in read if record.key == key) for key in ("debit", "credit")}
    debits, credits = sides.values()
    found = {"torn": (debits - credits) + (credits - debits), "committed twice": copied - sent}
    for key, side in sides.items():
        found |= {f"lost {key}": sent - side, f"duplicate {key}": side - sent}
    return [f"{name}: {cases.total()}, such as {list(cases)[:3]}" for name, cases in found.items() if cases]


@pytest.mark.case("long", faults=effort(20, 200), data_groups=0)
@pytest.mark.case("long", faults=effort(20, 200), data_groups=2)
def test_consume_transform_produce(new_cluster, monkeypatch, faults, data_groups):
    monkeypatch.setenv("KAFKA_SETTINGS", "socket.timeout.ms=5000", prepend=" ")
    cluster = new_cluster(["--listeners=kafka,etcd,admin"])
    cluster.start_all(data_groups)
    for topic, partitions in (TOPIC, COPIERS), (f"{TOPIC}-out", 2):
        create = ["topic", "create", topic, f"--partitions={partitions}", f"--brokers={cluster.addresses('kafka')[0]}"]
        subprocess.run([cluster.binary, *create], check=True)
    source, copiers = start(cluster, "source", "idempotent", TOPIC, "source"), {}
    for number in range(COPIERS):
        copiers |= start(cluster, f"copier{number}", "copier", TOPIC, "copiers")
    kinds = [(WITH_DATA_GROUPS.get(action, action), target) for action, target in FAULTS] if data_groups else FAULTS
    for _ in itertools.chain([None], cluster.faults(faults, kinds, FAULT_SECONDS)):
        await_progress(cluster, source | copiers)
    stop(cluster, source)
    sent = acknowledged(source)
    cluster.until("all records are copied", lambda: not sent - acknowledged(copiers))
    stop(cluster, copiers)
    audit = start(cluster, "audit", "audit", f"{TOPIC}-out", "audit")
    stop(cluster, audit)
    found = violations(sent, acknowledged(copiers), audit["audit"].update().read)
    assert not found, "\n" + "\n".join(found)
    print(f"{len(sent)} records copied exactly once")
