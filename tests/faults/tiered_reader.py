"""The consumer of test_tiered_storage.py. As a program, it takes BROKERS TOPIC END and prints its throughput."""

import random
import sys
import time

from confluent_kafka import Consumer, TopicPartition

from support.cluster import TIMEOUT_SECONDS

PARTITIONS, RECORD_BYTES = range(3), 16 << 10
NOISE = random.Random(0).randbytes(2 * RECORD_BYTES)
QUIET = {"log_level": 0}


def value_of(partition, offset):
    start = (offset * 31 + partition) % RECORD_BYTES
    return b"%8d" % offset + NOISE[start : start + RECORD_BYTES - 8]


def consumer_at(brokers, topic, starts):
    # By default librdkafka pauses for a second whenever its buffer is full.
    config = {
        "group.id": "reader",
        "enable.auto.commit": False,
        "fetch.queue.backoff.ms": 5,
        "auto.offset.reset": "error",
    }
    consumer = Consumer({"bootstrap.servers": brokers} | config | QUIET)
    consumer.assign([TopicPartition(topic, partition, start) for partition, start in starts.items()])
    return consumer


def read(brokers, topic, starts, end, verifies=True):
    """Reads each partition up to `end`, and returns the MiB per second from the first record on."""
    consumer, next_offsets, began = consumer_at(brokers, topic, starts), dict(starts), None
    total = left = sum(end - start for start in starts.values())
    while left:
        messages = consumer.consume(min(left, 200) if began else 1, TIMEOUT_SECONDS)
        assert messages, f"{topic} stops at {next_offsets}"
        began = began or time.monotonic()
        for message in messages:
            partition, offset = message.partition(), message.offset()
            assert not message.error(), (message.error(), partition, offset)
            assert offset == next_offsets[partition], (message.error(), partition, offset)
            assert not verifies or message.value() == value_of(partition, offset), (partition, offset)
            next_offsets[partition] += 1
            left -= offset < end
    seconds = time.monotonic() - began
    consumer.close()
    return total * RECORD_BYTES / seconds / (1 << 20)


if __name__ == "__main__":
    print(read(sys.argv[1], sys.argv[2], dict.fromkeys(PARTITIONS, 0), int(sys.argv[3]), verifies=False))
