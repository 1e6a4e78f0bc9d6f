"""confluent-kafka as a producer or a group consumer. test_clients.py describes the interface."""

import select
import sys

from confluent_kafka import Consumer, KafkaException, Producer

role, brokers, topic = sys.argv[1:4]


def check(error, _message=None):
    if error:
        raise KafkaException(error)


if role == "produce":
    producer = Producer({"bootstrap.servers": brokers})
    for line in sys.stdin:
        producer.produce(topic, line.strip(), on_delivery=check)
        producer.poll(0)
    producer.flush()
elif role == "follow":
    # It has the default settings, and so commits by itself. ../test_restore.py uses it.
    consumer = Consumer({"bootstrap.servers": brokers, "group.id": topic, "group.protocol": sys.argv[4]})
    consumer.subscribe([topic])
    while True:
        if (message := consumer.poll(0.2)) is not None:
            print(
                message.error() or message.value().decode(),
                file=sys.stderr if message.error() else sys.stdout,
                flush=True,
            )
elif role == "copy":
    copy, servers = f"{topic}-copy", {"bootstrap.servers": brokers}
    producer = Producer(servers | {"transactional.id": copy})
    producer.init_transactions()
    settings = {"group.id": copy, "auto.offset.reset": "earliest", "enable.auto.commit": False}
    consumer = Consumer(servers | settings | {"group.protocol": "consumer"})
    consumer.subscribe([topic])
    while not select.select([sys.stdin], [], [], 0)[0]:
        if messages := consumer.consume(100, 0.2):
            offsets = consumer.position(consumer.assignment())
            for end in producer.abort_transaction, producer.commit_transaction:
                producer.begin_transaction()
                for message in messages:
                    check(message.error())
                    producer.produce(copy, message.value(), on_delivery=check)
                producer.send_offsets_to_transaction(offsets, consumer.consumer_group_metadata())
                producer.flush()
                end()
    consumer.close()
else:
    consumer = Consumer({"bootstrap.servers": brokers, "group.id": topic, "auto.offset.reset": "earliest"})
    consumer.subscribe([topic], on_assign=lambda _, partitions: print("assigned:", partitions, file=sys.stderr))
    while not select.select([sys.stdin], [], [], 0)[0]:
        if (message := consumer.poll(0.2)) is not None:
            check(message.error())
            print(message.value().decode(), flush=True)
    consumer.close()
