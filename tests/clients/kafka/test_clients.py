"""Stock Kafka clients run concurrently through a leader failover, a restart and compaction.

Each client is a program with the arguments `produce|consume BROKERS TOPIC`. A producer sends each line of its input.
A consumer joins the group named like the topic, prints each value, and logs "assigned:" after each rebalance. Both
stop at the end of their input, and exit with an error if a call fails. All settings are the defaults, except that a
new group starts at the earliest offset.

Some clients also have the role `copy`: they copy the topic to TOPIC-copy in transactions, with the offsets of the group
TOPIC-copy. They write each batch twice, and abort the first attempt. They use `group.protocol=consumer` if they can.
"""

import subprocess
import time

import pytest

from clients.kafka.programs import client_program
from support.cluster import TIMEOUT_SECONDS, Cluster

CLIENTS = {
    "basic": ["kcat", "kafka-python"],
    "all": ["kcat", "kafka-python", "confluent-kafka", "kafkajs", "franz-go", "java"],
}
# The others store a record twice if the connection breaks before its response.
IDEMPOTENT = {"kafka-python", "franz-go", "java"}
# These join their group again by themselves when a connection breaks.
REJOINING = {"kafkajs", "franz-go"}
COPYING = {"kafka-python", "confluent-kafka", "java"}
# kafka-python copies after the election.
COPYING_THROUGH_ELECTION = COPYING - {"kafka-python"}


def run(*command, stdin=""):
    options = {"text": True, "timeout": TIMEOUT_SECONDS, "stdout": subprocess.PIPE, "check": True}
    return subprocess.run(command, input=stdin, **options).stdout


class Brokers(Cluster):
    """The cluster as Kafka's tools see it. With data groups and five members, each lacks some partitions."""

    def __init__(self, members):
        super().__init__(["--listeners=kafka,admin", "--mq-cleanup-interval=200ms"], proxied=False, size=members)
        self.brokers = ",".join(self.addresses("kafka"))

    def kcat(self, *arguments, stdin=""):
        return run("kcat", "-b", self.brokers, *arguments, stdin=stdin)

    def read(self, topic, isolation="read_committed"):
        return sorted(self.kcat("-Ceq", "-t", topic, "-Xlog_level=2", f"-Xisolation.level={isolation}").split())


class Client:
    """A producer and a consumer on the topic that has the client's name. Values are numbered from 0."""

    def __init__(self, name, program, cluster):
        self.name = name
        self.program = program
        self.cluster = cluster
        self.brokers = cluster.brokers
        self.sent = 0
        run(cluster.binary, "topic", "create", name, "--partitions=2", "--brokers", self.brokers)
        self.producer, self.consumer = self.start("produce"), self.start("consume")
        if name in COPYING:
            run(cluster.binary, "topic", "create", f"{name}-copy", "--partitions=2", "--brokers", self.brokers)
        self.copier = self.start("copy") if name in COPYING_THROUGH_ELECTION else None

    def start(self, role):
        if self.name == "kcat":
            flags = ["-P", "-t"] if role == "produce" else ["-u", "-X", "auto.offset.reset=earliest", "-G", self.name]
            command = [*self.program, "-b", self.brokers, *flags, self.name]
        else:
            command = [*self.program, role, self.brokers, self.name]
        (self.cluster.directory / f"{self.name}-{role}.out").unlink(missing_ok=True)
        return self.cluster.spawn(f"{self.name}-{role}", command)

    def send(self):
        # kcat reads its input in blocks, which short lines would take long to fill.
        if self.producer.poll() is None:
            self.producer.stdin.write(b"%0*d\n" % (200 if self.name == "kcat" else 20, self.sent))
        self.sent += 1

    def received(self):
        output = (self.cluster.directory / f"{self.name}-consume.out").read_text()
        return [int(line) for line in output.split("\n")[:-1]]

    def has_received(self, count):
        return set(self.received()) >= set(range(count))

    def rebalances(self):
        return self.cluster.log(f"{self.name}-consume").count("assigned:")


def keep_sending(cluster, clients, what):
    target, began, seconds = clients[0].sent + 20, time.monotonic(), {}

    def step():
        for client in clients:
            client.send()
            if client.name not in seconds and client.has_received(target):
                seconds[client.name] = round(time.monotonic() - began, 1)
        return len(seconds) == len(clients)

    try:
        cluster.until(what, step)
    finally:
        print("        ", seconds)


def stop_consumers(cluster, clients):
    for client in clients:
        client.consumer.stdin.close()
        if client.name == "kcat":
            client.consumer.terminate()
    cluster.until("the consumers have left", lambda: all(client.consumer.poll() == 0 for client in clients))


def no_call_fails_during_failover(cluster, clients):
    keep_sending(cluster, clients, "every client has sent and received")
    for name in COPYING_THROUGH_ELECTION & {client.name for client in clients}:
        cluster.until(f"{name} has committed a transaction", lambda: cluster.read(f"{name}-copy"))
    before = [client.rebalances() for client in clients]
    assert all(before)
    cluster.stop(f"m{cluster.leader()}")
    keep_sending(cluster, clients, "every client has sent and received again")
    for client in clients:
        client.producer.stdin.close()
    cluster.until("every record is acknowledged", lambda: all(client.producer.poll() == 0 for client in clients))
    cluster.until("every record is received", lambda: all(client.has_received(client.sent) for client in clients))
    for client, rebalances in zip(clients, before):
        assert client.name in REJOINING or client.rebalances() == rebalances, f"{client.name} rebalanced"
    stop_consumers(cluster, clients)


def transactions_copy_each_record_exactly_once(cluster, clients):
    for client in (client for client in clients if client.name in COPYING):
        client.copier = client.copier or client.start("copy")
        original, copy = cluster.read(client.name), f"{client.name}-copy"
        cluster.until(f"{client.name} has copied each record once", lambda: cluster.read(copy) == original)
        assert len(cluster.read(copy, "read_uncommitted")) == 2 * len(original)
        client.copier.stdin.close()
        cluster.until("the copier has left", lambda: client.copier.poll() == 0)
        assert not cluster.kcat("-eq", "-Xauto.offset.reset=earliest", "-G", copy, client.name), "offsets are missing"


def records_and_offsets_survive_a_restart(cluster, clients):
    cluster.stop(*(f"m{member}" for member in cluster.members if f"m{member}" in cluster.processes))
    cluster.start_all()
    for client in clients:
        stored = [int(line) for line in cluster.kcat("-Ceq", "-t", client.name).split()]
        assert set(stored) == set(range(client.sent)), f"records of {client.name} are missing"
        assert client.name not in IDEMPOTENT or len(stored) == client.sent, f"{client.name} stored duplicates"
        # One new record in each partition: the group must get these and nothing older.
        run(cluster.binary, "produce", client.name, "--brokers", cluster.brokers, stdin="-1\n-1\n")
        client.consumer = client.start("consume")
    cluster.until("every group has resumed", lambda: all(client.received().count(-1) == 2 for client in clients))
    stop_consumers(cluster, clients)
    for client in clients:
        assert client.received() == [-1, -1], f"{client.name} lost its committed offsets"


def consumers_cross_the_gaps_of_a_compacted_topic(cluster, clients):
    """Each group's offset lies in a gap, and one batch has lost its last records."""

    def triune(*arguments, stdin=""):
        return run(cluster.binary, *arguments, "--brokers", cluster.brokers, stdin=stdin)

    settings = ["cleanup.policy=compact", "segment.ms=1", "min.cleanable.dirty.ratio=0", "delete.retention.ms=0"]
    for client in clients:
        triune("topic", "delete", client.name)
        triune("topic", "create", client.name, "--partitions=2", *(f"--set={setting}" for setting in settings))
        for lines in "a:0\na:0\n", "b:1\na:0\nc:0\n", "c:\n", "a:2\n":
            cluster.kcat("-PZK:", "-t", client.name, "-p0", stdin=lines)
        triune("consumer-group", "reset", client.name, client.name, "--to=1")
    for client in clients:
        cluster.until(f"{client.name}'s topic is compacted", lambda: triune("consume", client.name) == "1\n2\n")
        triune("topic", "alter", client.name, "--reset=cleanup.policy")
    for client in clients:
        client.consumer = client.start("consume")
    cluster.until(
        "every group has read the last values", lambda: all(client.received() == [1, 2] for client in clients)
    )
    for client in clients:
        triune("produce", client.name, stdin="3\n3\n")
    cluster.until("every group has continued", lambda: all(client.received() == [1, 2, 3, 3] for client in clients))
    stop_consumers(cluster, clients)


def compressed_batches_pass_through(cluster):
    value = "compressible" * 1000 + "\n"
    for codec in "gzip", "snappy", "lz4", "zstd":
        cluster.kcat("-P", "-t", codec, "-X", f"compression.codec={codec}", stdin=value)
        # A client that doubts the broker's versions silently sends uncompressed batches. Its log tells.
        reader = ["kcat", "-b", cluster.brokers, "-C", "-c1", "-t", codec, "-d", "fetch"]
        read = subprocess.run(reader, capture_output=True, text=True, timeout=TIMEOUT_SECONDS)
        assert read.stdout == value, read.stderr
        assert f", {codec})" in read.stderr, read.stderr


@pytest.fixture
def programs(selection):
    return {name: ["kcat"] if name == "kcat" else client_program(name) for name in CLIENTS[selection]}


@pytest.mark.case("gate", selection="basic", members=3, data_groups=0)
@pytest.mark.case("long", selection="all", members=3, data_groups=0)
@pytest.mark.case("long", selection="all", members=3, data_groups=2)
@pytest.mark.case("long", selection="all", members=5, data_groups=5)
def test_clients(enter, programs, members, data_groups):
    cluster = enter(Brokers(members))
    cluster.start_all(data_groups)
    clients = [Client(name, program, cluster) for name, program in programs.items()]
    no_call_fails_during_failover(cluster, clients)
    transactions_copy_each_record_exactly_once(cluster, clients)
    records_and_offsets_survive_a_restart(cluster, clients)
    consumers_cross_the_gaps_of_a_compacted_topic(cluster, clients)
    compressed_batches_pass_through(cluster)
