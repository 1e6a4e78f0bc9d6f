"""The CPU and memory cost of idle partitions.

Three members with a limit of 1,024 open files get 10,000 partitions, and an idempotent producer writes one record to
each. The topics have a retention of 7 days, so the cleaner visits them. Each member may then use 5 % of a core, and
64 KiB of resident memory for each partition, counting the whole process. Finally the members are killed and restarted,
and a consumer must find every record.
"""

import os
import re
import resource
import time
from pathlib import Path

import pytest
from confluent_kafka import Consumer, Producer, TopicPartition
from confluent_kafka.admin import AdminClient, NewTopic

from support.cluster import MEMBERS, TIMEOUT_SECONDS

pytestmark = pytest.mark.timed

PARTITIONS = 10_000
OPEN_FILES_MAX, CPU_PERCENT_MAX, PARTITION_KIB_MAX = 1024, 5, 64
# Longer than the pause between two rounds of the cleaner.
IDLE_SECONDS = 35
# librdkafka searches its topics linearly, so each client gets only some.
PARTITIONS_PER_CLIENT = 1000


def limit_open_files():
    resource.setrlimit(resource.RLIMIT_NOFILE, (OPEN_FILES_MAX, OPEN_FILES_MAX))


def value_of(topic, partition):
    return f"{topic}/{partition}".encode().ljust(100)


def create(servers, count):
    admin, config = AdminClient(servers), {"retention.ms": str(7 * 24 * 3600 * 1000)}
    topics = [NewTopic(f"topic{n}", PARTITIONS // count, config=config) for n in range(count)]
    for created in admin.create_topics(topics, request_timeout=TIMEOUT_SECONDS).values():
        created.result()


def produce(servers, partitions):
    producer, errors = Producer(servers | {"enable.idempotence": True}), []
    for topic, index in partitions:
        producer.produce(
            topic, value_of(topic, index), partition=index, on_delivery=lambda error, _: errors.append(error)
        )
    assert producer.flush(TIMEOUT_SECONDS) == 0, set(map(str, errors))
    assert not any(errors), set(map(str, errors))


def read(servers, partitions):
    consumer, unread = Consumer(servers | {"group.id": "reader", "enable.auto.commit": False}), set(partitions)
    consumer.assign([TopicPartition(topic, index, 0) for topic, index in partitions])
    while unread:
        message = consumer.poll(TIMEOUT_SECONDS)
        assert message is not None, f"{len(unread)} partitions have lost their record"
        assert message.value() == value_of(message.topic(), message.partition()), message.error()
        unread.remove((message.topic(), message.partition()))
    consumer.close()


def cpu_seconds(process):
    user, system = (process / "stat").read_text().rpartition(")")[2].split()[11:13]
    return (int(user) + int(system)) / os.sysconf("SC_CLK_TCK")


def measure(cluster):
    """Returns whether all members keep the limits."""
    processes = [Path(f"/proc/{cluster.processes[f'm{member}'].pid}") for member in MEMBERS]
    before, passed = list(map(cpu_seconds, processes)), True
    time.sleep(IDLE_SECONDS)
    for member, process in enumerate(processes):
        percent = (cpu_seconds(process) - before[member]) / IDLE_SECONDS * 100
        kib = int(re.search(r"VmRSS:\s*(\d+)", (process / "status").read_text())[1]) / PARTITIONS
        files = len(list((process / "fd").iterdir()))
        print(f"m{member}: {percent:.1f} % of a core, {kib:.1f} KiB for each partition, {files} open files", flush=True)
        passed &= percent <= CPU_PERCENT_MAX and kib <= PARTITION_KIB_MAX
    return passed


def is_flushed(cluster, member):
    stats = [cluster.metric(member, f"triune_mq_{name}") for name in ("records_total", "unwritten_bytes")]
    return stats == [PARTITIONS, 0]


@pytest.mark.case("long", topics=10, data_groups=0)
@pytest.mark.case("long", topics=10_000, data_groups=0)
@pytest.mark.case("long", topics=10_000, data_groups=2)
def test_idle_cost(cluster, topics, data_groups):
    assert PARTITIONS % topics == 0, f"--topics must divide {PARTITIONS}"
    partitions = [(f"topic{topic}", index) for topic in range(topics) for index in range(PARTITIONS // topics)]
    shares = [partitions[first:][:PARTITIONS_PER_CLIENT] for first in range(0, PARTITIONS, PARTITIONS_PER_CLIENT)]
    cluster.flags += ["--listeners=kafka,admin"]
    servers = {"bootstrap.servers": ",".join(cluster.addresses("kafka"))}
    cluster.start_all(data_groups, preexec_fn=limit_open_files)
    create(servers, topics)
    for share in shares:
        produce(servers, share)
    cluster.until("all records are in segment files", lambda: all(is_flushed(cluster, member) for member in MEMBERS))
    assert measure(cluster), f"the limits are {CPU_PERCENT_MAX} % and {PARTITION_KIB_MAX} KiB"
    cluster.stop(*cluster.processes)
    cluster.start_all(preexec_fn=limit_open_files)
    for share in shares:
        read(servers, share)
