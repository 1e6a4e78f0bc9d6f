"""kafka-python as a producer or a group consumer. test_clients.py describes the interface."""

import select
import sys

from kafka import ConsumerRebalanceListener, KafkaConsumer, KafkaProducer, OffsetAndMetadata

role, brokers, topic = sys.argv[1:]


class Listener(ConsumerRebalanceListener):
    def on_partitions_assigned(self, assigned):
        if assigned:
            print("assigned:", assigned, file=sys.stderr)

    def on_partitions_revoked(self, revoked):
        pass


if role == "produce":
    producer = KafkaProducer(bootstrap_servers=brokers.split(","))
    for sent in [producer.send(topic, line.strip()) for line in sys.stdin.buffer]:
        sent.get()
    producer.close()
elif role == "copy":
    copy, servers = f"{topic}-copy", {"bootstrap_servers": brokers.split(",")}
    producer = KafkaProducer(transactional_id=copy, **servers)
    producer.init_transactions()
    consumer = KafkaConsumer(topic, group_id=copy, auto_offset_reset="earliest", enable_auto_commit=False, **servers)
    while not select.select([sys.stdin], [], [], 0)[0]:
        for partition, records in consumer.poll(1000).items():
            offsets = {partition: OffsetAndMetadata(records[-1].offset + 1, "", -1)}
            for end in producer.abort_transaction, producer.commit_transaction:
                producer.begin_transaction()
                for sent in [producer.send(copy, record.value) for record in records]:
                    sent.get()
                producer.send_offsets_to_transaction(offsets, consumer.group_metadata())
                end()
    producer.close()
    consumer.close()
else:
    consumer = KafkaConsumer(bootstrap_servers=brokers.split(","), group_id=topic, auto_offset_reset="earliest")
    consumer.subscribe([topic], listener=Listener())
    while not select.select([sys.stdin], [], [], 0)[0]:
        for records in consumer.poll(1000).values():
            for record in records:
                print(record.value.decode(), flush=True)
            consumer.commit()
    consumer.close()
