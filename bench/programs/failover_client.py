"""Usage: failover_client.py producer|consumer BROKERS TOPIC

A librdkafka client of `failover`, with default settings. It runs until it is killed. The producer sends a record
every 5 ms, whose value is the time and the library's name. Each acknowledged or received record is printed as a line
with the time and the value. Times are nanoseconds of the monotonic clock.
"""

import sys
import time

from confluent_kafka import Consumer, Producer


def produce(brokers, topic):
    producer = Producer({"bootstrap.servers": brokers})
    while True:
        producer.produce(topic, f"{time.monotonic_ns()} librdkafka", on_delivery=report)
        time.sleep(0.005)
        producer.poll(0)


def consume(brokers, topic):
    consumer = Consumer(
        {"bootstrap.servers": brokers, "group.id": f"{topic}-librdkafka", "auto.offset.reset": "earliest"}
    )
    consumer.subscribe([topic])
    while True:
        if (record := consumer.poll(1)) is not None:
            report(record.error(), record)


def report(error, record):
    assert not error, error
    print(time.monotonic_ns(), record.value().decode(), flush=True)


{"producer": produce, "consumer": consume}[sys.argv[1]](*sys.argv[2:])
