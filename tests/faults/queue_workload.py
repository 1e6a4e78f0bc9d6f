"""Kafka producers and consumer groups that record what they observe.

Four idempotent and two transactional producers write to one topic while members are killed, paused and partitioned. Two
consumer groups read it, with two members each: one uses librdkafka and one Java.

After each fault, every producer must store new records, and both groups must read them. At the end all members are
killed once more, and a new consumer reads the whole topic. queue_history.py then checks all three readers. No fault
lasts as long as a session, so any rebalance is a failure.
"""

import subprocess
import sys
from pathlib import Path

from faults.queue_history import Events, History, violations

HERE = Path(__file__).parent
TOPIC = "records"
JAVA = ["java", "-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC", "-Xmx256m"]


def librdkafka(role):
    return [sys.executable, HERE / "queue_clients.py", role]


class Workload:
    def __init__(self, cluster, kafka_jars, partitions=6):
        self.cluster, self.brokers = cluster, ",".join(cluster.addresses("kafka"))
        create = ["topic", "create", TOPIC, f"--partitions={partitions}", f"--brokers={self.brokers}"]
        subprocess.run([cluster.binary, *create], check=True)
        java = [*JAVA, "-cp", f"{kafka_jars}/*", HERE / "QueueGroup.java"]
        self.groups = self.start(librdkafka("group"), "librdkafka") | self.start(java, "java")
        cluster.until("both groups are stable", lambda: all(is_stable(it, partitions) for it in self.groups.values()))
        for group in self.groups.values():
            group.rebalances.clear()
        self.producers = {}
        for role, count in ("idempotent", 4), ("transactional", 2):
            for number in range(count):
                self.producers |= self.start(librdkafka(role), f"{role}{number}")

    def start(self, command, name):
        self.cluster.spawn(name, [*command, self.brokers, TOPIC, name])
        return {name: Events(self.cluster.directory / f"{name}.out")}

    def stop(self, clients):
        processes = [self.cluster.processes[name] for name in clients]
        for process in processes:
            process.stdin.close()
        self.cluster.until(f"{list(clients)} have ended", lambda: all(process.poll() == 0 for process in processes))

    def produced(self, outcome):
        return [record for producer in self.producers.values() for record in getattr(producer.update(), outcome)]

    def await_progress(self):
        before = {name: len(producer.update().acknowledged) for name, producer in self.producers.items()}
        for name, producer in self.producers.items():
            self.cluster.until(f"{name} stores records", lambda: len(producer.update().acknowledged) > before[name])
        self.await_groups()

    def await_groups(self):
        ends = last_offsets(self.produced("acknowledged"))
        for name, group in self.groups.items():
            self.cluster.until(f"{name} reads up to {ends}", lambda: has_read(group, ends))
            assert not group.rebalances, f"{name} rebalanced: {group.rebalances}"

    def finish(self):
        self.cluster.until("a transaction is aborted", lambda: self.produced("aborted"))
        self.stop(self.producers)
        self.await_groups()
        self.stop(self.groups)
        self.cluster.inject("kill", self.cluster.members, 0)
        self.cluster.await_ready()
        audit = self.start(librdkafka("audit"), "audit")
        self.stop(audit)
        acknowledged, aborted = self.produced("acknowledged"), self.produced("aborted")
        readers, found = self.groups | audit, []
        for name, reader in readers.items():
            found += [f"{name}: {text}" for text in violations(History(acknowledged, aborted, reader.update().read))]
        assert not found, "\n" + "\n".join(found)
        return f"{len(acknowledged)} records acknowledged and read by {len(readers)} readers, {len(aborted)} aborted"


def is_stable(group, partitions):
    members = group.update().assigned.values()
    return [len(member) for member in members] == [partitions / 2] * 2 and len(set.union(*members)) == partitions


def last_offsets(records):
    return dict(sorted((record.partition, record.offset) for record in records))


def has_read(group, ends):
    reached = last_offsets(group.update().read)
    return all(reached.get(partition, -1) >= end for partition, end in ends.items())
