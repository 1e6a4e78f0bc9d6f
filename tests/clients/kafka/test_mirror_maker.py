"""Follows the book's page "Moving from Kafka": MirrorMaker 2 moves a running Apache Kafka here, and a topic back."""

import itertools
import os
import random
import subprocess
from types import SimpleNamespace

import pytest

from clients.kafka.tools import GROUP_CASES, command, install_libs, output_of, started, tool, triune
from support import HOST

pytestmark = [*GROUP_CASES, pytest.mark.usefixtures("kafka_tools")]

TOPICS = {
    "orders": "--partitions 3 --set retention.ms=5000000 --set segment.jitter.ms=1000",
    "table": "--set cleanup.policy=compact --set compression.type=lz4 --set min.compaction.lag.ms=3600000",
    "large": "--set max.message.bytes=10000000",
}
# These defaults describe Triune, which syncs every record and removes files immediately.
OWN_DEFAULTS = {"flush.messages", "flush.ms", "file.delete.delay.ms"}


def start_kafka(cluster):
    """Returns one broker of Apache Kafka, in the form that `tool` and `triune` take. The cluster ends its process."""
    client, controller = (f"{HOST}:{next(cluster.free_ports)}" for _ in range(2))
    settings = cluster.directory / "server.properties"
    settings.write_text(f"""
        process.roles=broker,controller
        node.id=1
        controller.quorum.voters=1@{controller}
        controller.listener.names=CONTROLLER
        listeners=PLAINTEXT://{client},CONTROLLER://{controller}
        log.dirs={cluster.directory}/kafka
        offsets.topic.replication.factor=1
        offsets.topic.num.partitions=1
        group.initial.rebalance.delay.ms=0
    """)
    launcher = f"{os.environ['KAFKA_PATH']}/bin/kafka-run-class.sh"
    output_of([launcher, "kafka.tools.StorageTool", "format", "-t", "dHJpdW5lLW1pcnJvci10ZQ", "-c", settings])
    cluster.spawn("kafka", [launcher, "kafka.Kafka", settings])
    cluster.until("Kafka serves", lambda: subprocess.run(["kcat", "-Lb", client], capture_output=True).returncode == 0)
    return SimpleNamespace(binary=cluster.binary, brokers=client)


def start_mirror(cluster, name, source, target, topics):
    """The settings are the book's, with shorter intervals.

    MirrorMaker 4.1.0 lists the target's topics without waiting for their creation. It copies no changed setting to a
    topic that this list has missed, until its next refresh of the topics. So that interval is short too.
    """
    settings = cluster.directory / f"{name}.properties"
    settings.write_text(f"""
        clusters = {name}, target
        {name}.bootstrap.servers = {source.brokers}
        target.bootstrap.servers = {target.brokers}
        {name}->target.enabled = true
        topics = {topics}
        replication.policy.class = org.apache.kafka.connect.mirror.IdentityReplicationPolicy
        target.producer.max.request.size = 33554432
        target.producer.buffer.memory = 134217728
        sync.group.offsets.enabled = true
        sync.topic.acls.enabled = false
        offset-syncs.topic.location = target
        emit.heartbeats.enabled = false
        offset.lag.max = 0
        replication.factor = -1
        checkpoints.topic.replication.factor = -1
        offset-syncs.topic.replication.factor = -1
        config.storage.replication.factor = -1
        offset.storage.replication.factor = -1
        status.storage.replication.factor = -1
        sync.group.offsets.interval.seconds = 1
        emit.checkpoints.interval.seconds = 1
        sync.topic.configs.interval.seconds = 3
        refresh.topics.interval.seconds = 3
        offset.flush.interval.ms = 1000
    """)
    jars = install_libs("mirror-4.1.0", *(f"org.apache.kafka:connect-{it}:4.1.0" for it in ("mirror", "runtime")))
    java = ["java", "-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC", "-cp", jars]
    cluster.spawn(name, [*java, "org.apache.kafka.connect.mirror.MirrorMaker", settings, "--clusters", "target"])


def settings_of(side, topic):
    rows = (line.split() for line in triune(side, f"topic settings {topic}").splitlines()[1:])
    return {name: value for name, *value in rows if name not in OWN_DEFAULTS and not name.startswith("triune.")}


def records_of(side, topic):
    """The records of each partition in their order. None if the topic does not exist yet."""
    if topic in triune(side, "topic list").split():
        lines = output_of(["kcat", "-Ceqb", side.brokers, "-t", topic, "-f", r"%p %T %k %s\n"]).splitlines()
        return sorted(lines, key=lambda line: line.split()[0])


def produce(side, topic, records):
    lines = "".join(f"{key}={value}\n" for key, value in records)
    output_of(["kcat", "-Pb", side.brokers, "-t", topic, "-K=", "-Xmessage.max.bytes=10000000"], stdin=lines)


def bill(side, count):
    """Reads as the consumer group `billing`, and commits."""
    options = f"--topic orders --group billing --from-beginning --max-messages {count} --timeout-ms 60000"
    return output_of(command(side, f"ConsoleConsumer {options}")).split()


def test_migration(enter, data_groups):
    cluster = enter(started(data_groups, "--mq-auto-create-topics=false"))
    kafka, numbers, orders = start_kafka(cluster), itertools.count(), []

    def order(side, count):
        orders.extend(str(next(numbers)) for _ in range(count))
        produce(side, "orders", zip(orders[-count:], orders[-count:]))

    def await_equal(what, observe, topics=TOPICS):
        for topic in topics:
            cluster.until(f"{what} of {topic} are equal", lambda: observe(cluster, topic) == observe(kafka, topic))

    for topic, options in TOPICS.items():
        triune(kafka, f"topic create {topic} {options}")
    order(kafka, 300)
    produce(kafka, "table", ((n % 7, n) for n in range(100)))
    large = random.randbytes(4_000_000).hex()
    produce(kafka, "large", [("key", large)])
    billed = bill(kafka, 100)

    start_mirror(cluster, "there", kafka, cluster, ",".join(TOPICS))
    await_equal("the records", records_of)
    order(kafka, 300)
    triune(kafka, "topic alter orders --set retention.bytes=1000000000 --reset segment.jitter.ms")
    await_equal("the settings", settings_of)
    billed += bill(kafka, 500)
    await_equal("the records", records_of)

    def ends(side):
        return [line.split()[:3] for line in triune(side, "consumer-group describe billing").splitlines()]

    cluster.until("the group exists", lambda: "billing" in triune(cluster, "consumer-group list"))
    cluster.until("its offsets arrive", lambda: ends(cluster) == ends(kafka))
    cluster.stop("there")

    order(cluster, 100)
    assert sorted(billed + bill(cluster, 100)) == sorted(orders), "the consumer group has missed or duplicated records"
    assert tool(cluster, "ConsoleConsumer --topic large --from-beginning --max-messages 1").strip() == large
    codecs = subprocess.run(["kcat", "-Ceb", cluster.brokers, "-ttable", "-dfetch"], capture_output=True, text=True)
    assert "lz4" in codecs.stderr, codecs.stderr

    triune(cluster, f"topic create newer {TOPICS['table']}")
    produce(cluster, "newer", [("a", 1), ("b", 2)])
    start_mirror(cluster, "back", cluster, kafka, "newer")
    await_equal("the records", records_of, ["newer"])
    await_equal("the settings", settings_of, ["newer"])
