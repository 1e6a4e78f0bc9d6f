"""A compacted partition has the same batches as on Apache Kafka."""

import time

import pytest
from kafka.protocol.consumer import FetchRequest
from kafka.record.memory_records import MemoryRecords, MemoryRecordsBuilder

from limits.broker import Broker, produce, raise_for_each
from limits.helpers import MIB, dial
from support.brokers import kafka_broker
from support.processes import output

pytestmark = pytest.mark.long

COMPACTION = ["cleanup.policy=compact", f"segment.bytes={MIB}", "min.cleanable.dirty.ratio=0"]


def batches():
    """Yields enough for several steps of Triune's cleaner. A batch loses all of its records, some, or none."""
    now_ms = int(time.time() * 1000)
    for number in range(200):
        records = [("often", 400_000)]
        if number < 6 or number > 190:
            records.insert(0, (f"once-{number}", 60_000))
        if number in (2, 195):
            records.pop()
        yield encode(records, now_ms + 10 * number)
    # It fills a segment of its own, which Kafka does not compact.
    yield encode([("last", 1_000_000)], now_ms + 2_000)


def encode(records, first_ms):
    builder = MemoryRecordsBuilder(2, 0, 2 * MIB)
    for number, (key, size) in enumerate(records):
        builder.append(first_ms + number, key.encode(), bytes(size))
    builder.close()
    return bytes(builder.buffer())


def read(broker):
    """Returns the header and the records of each batch."""
    found = []
    offset = 0
    while True:
        [topic] = broker.call(FetchRequest[4](-1, 0, 1, 16 * MIB, 0, [("t", [(0, offset, 16 * MIB)])])).responses
        raise_for_each(topic.partitions)
        if offset == topic.partitions[0].high_watermark:
            return found
        for batch in MemoryRecords(bytes(topic.partitions[0].records)):
            header = batch.base_offset, batch.last_offset_delta, batch.attributes, batch.max_timestamp
            found.append((header, [(it.offset, it.timestamp, it.key, len(it.value)) for it in batch]))
            offset = batch.base_offset + batch.last_offset_delta + 1


def compacted(cluster, member, sent):
    def topic(*words):
        output(cluster.binary, "topic", *words, f"--brokers={cluster.addresses('kafka')[member]}")

    def is_done():
        return sum(key == b"often" for _, records in read(broker) for _, _, key, _ in records) == 1

    topic("create", "t", "--partitions=1", *(f"--set={setting}" for setting in COMPACTION[1:]))
    broker = Broker(cluster, member)
    cluster.until("the partition has a leader", lambda: succeeds(lambda: read(broker)))
    for batch in sent:
        produce(broker, "t", [batch])
    topic("alter", "t", f"--set={COMPACTION[0]}")
    cluster.until("the topic is compacted", is_done)
    return read(broker)


def succeeds(call):
    try:
        call()
    except (OSError, RuntimeError):
        return False
    return True


def test_batches_equal_those_of_kafka(new_cluster):
    sent = list(batches())
    triune = new_cluster(proxied=False, size=1)
    triune.start_all()
    actual = compacted(triune, 0, sent)

    host = new_cluster(proxied=False, size=1)
    ports = [(host.ports[0]["kafka"], host.ports[0]["peer"])]
    settings = ["log.cleaner.backoff.ms=100", "log.initial.task.delay.ms=0"]
    host.spawn("kafka", kafka_broker(host.directory, 0, ports, settings))
    host.until("Kafka serves", lambda: succeeds(lambda: dial(host, 0, "kafka").close()))
    assert actual == compacted(host, 0, sent)
