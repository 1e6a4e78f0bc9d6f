"""Usage: queue_clients.py idempotent|transactional|group|share|copier|audit BROKERS TOPIC NAME

The librdkafka clients of queue_workload.py, test_exactly_once.py and test_placement.py. Each prints the events that
queue_history.py describes, stops at the end of its input, and fails on an error that an application could not retry.
KAFKA_SETTINGS may hold further settings, as NAME=VALUE separated by spaces.
"""

import itertools
import os
import random
import select
import sys
from concurrent.futures import ThreadPoolExecutor

from confluent_kafka import (
    OFFSET_BEGINNING,
    Consumer,
    KafkaError,
    KafkaException,
    Producer,
    ShareConsumer,
    TopicPartition,
)
from confluent_kafka.admin import AdminClient, AlterConfigOpType, ConfigEntry, ConfigResource

ROLE, BROKERS, TOPIC, NAME = sys.argv[1:]
KEYS = 24
# The default of 10 s would only make the run longer.
COMMON = {"bootstrap.servers": BROKERS, "client.id": NAME, "reconnect.backoff.max.ms": 1000}
OVERRIDES = dict(setting.split("=") for setting in os.environ.get("KAFKA_SETTINGS", "").split())
numbers = itertools.count()


def report(*words):
    os.write(1, " ".join(map(str, words)).encode() + b"\n")


def report_record(event, message):
    report(event, message.partition(), message.offset(), message.key().decode(), *message.value().decode().split()[:2])


def runs_after(seconds):
    return not select.select([sys.stdin], [], [], seconds)[0]


def send_some(producer, on_delivery):
    for number in itertools.islice(numbers, random.randint(1, 6)):
        value = f"{NAME} {number} {'x' * random.randrange(500)}"
        producer.produce(TOPIC, value, f"key{random.randrange(KEYS)}", on_delivery=on_delivery)


def idempotent():
    def delivered(error, message):
        assert not error, error
        report_record("acknowledged", message)

    # Small batches keep several requests of a partition in flight after a fault.
    producer = Producer(COMMON | {"enable.idempotence": True, "batch.num.messages": 5} | OVERRIDES)
    while runs_after(random.uniform(0, 0.15)):
        send_some(producer, delivered)
        producer.poll(0)
    producer.flush()


def retry(call):
    while True:
        try:
            return call()
        except KafkaException as exception:
            if not exception.args[0].retriable():
                raise


def requires_abort(error):
    """Once its transaction has failed in the background, `produce` reports only a wrong state."""
    return error.txn_requires_abort() or error.code() == KafkaError._STATE


def transactional():
    producer = Producer(COMMON | {"transactional.id": NAME} | OVERRIDES)
    retry(producer.init_transactions)
    while runs_after(0):
        stored, outcome = [], random.choice(["acknowledged", "acknowledged", "aborted"])
        producer.begin_transaction()
        try:
            # The pauses make it likely that a fault meets an open transaction.
            for _ in range(2):
                send_some(producer, lambda error, message: error or stored.append(message))
                runs_after(random.uniform(0, 0.2))
            producer.flush()
            if outcome == "acknowledged":
                retry(producer.commit_transaction)
        except KafkaException as exception:
            print(exception, file=sys.stderr)
            if not requires_abort(exception.args[0]):
                raise
            outcome = "aborted"
        if outcome == "aborted":
            retry(producer.abort_transaction)
        for message in stored:
            report_record(outcome, message)


def new_consumer(settings):
    return Consumer(COMMON | {"group.id": NAME, "auto.offset.reset": "earliest"} | settings | OVERRIDES)


def group_member(member):
    def rebalanced(sign):
        return lambda _, partitions: report("rebalance", member, *(f"{sign}{each.partition}" for each in partitions))

    protocol = os.environ.get("GROUP_PROTOCOL", "classic")
    heartbeat = {"heartbeat.interval.ms": 500} if protocol == "classic" else {}
    consumer = new_consumer({"group.protocol": protocol, "auto.commit.interval.ms": 500} | heartbeat)
    consumer.subscribe([TOPIC], on_assign=rebalanced("+"), on_revoke=rebalanced("-"))
    while runs_after(0):
        for message in consumer.consume(1000, 0.2):
            if message.error():
                report("error", message.error())
            else:
                report_record("read", message)
    consumer.close()


def group():
    with ThreadPoolExecutor() as threads:
        list(threads.map(group_member, range(2)))


def share():
    """It may read a record twice, if a member is lost with the acknowledgement."""
    settings = {
        "auto.offset.reset": "earliest",
        "isolation.level": "read_committed",
        "record.lock.duration.ms": "15000",
    }
    edits = [
        ConfigEntry(f"share.{name}", value, incremental_operation=AlterConfigOpType.SET)
        for name, value in settings.items()
    ]
    admin, resource = AdminClient(COMMON), ConfigResource("group", NAME, incremental_configs=edits)
    while error := admin.incremental_alter_configs([resource])[resource].exception():
        assert error.args[0].code() in (KafkaError.NOT_CONTROLLER, KafkaError.REQUEST_TIMED_OUT), error
    with ShareConsumer(COMMON | {"group.id": NAME}) as consumer:
        consumer.subscribe([TOPIC])
        while runs_after(0):
            for message in consumer.poll(0.2):
                if message.error():
                    report("error", message.error())
                else:
                    report_record("read", message)


def copier():
    """Turns each record of TOPIC into a debit and a credit in TOPIC-out, in the transaction that commits its offset."""
    consumer, rebalanced = new_consumer({"enable.auto.commit": False, "heartbeat.interval.ms": 500}), []
    consumer.subscribe([TOPIC], on_revoke=lambda *_: rebalanced.append(True))
    # An abort that meets a batch's retry waits until that batch times out.
    producer = Producer(
        COMMON | {"transactional.id": f"{NAME}-{os.getpid()}", "message.timeout.ms": 20_000} | OVERRIDES
    )
    retry(producer.init_transactions)
    while runs_after(0):
        rebalanced.clear()
        messages = consumer.consume(200, 0.1)
        # If OffsetFetch gets NOT_COORDINATOR, librdkafka reports an error and never starts to read the partition.
        failed = any(message.error() for message in messages)
        if messages and (rebalanced or failed or not copy(producer, messages, consumer.consumer_group_metadata())):
            # Without offsets, it goes back to the committed ones.
            consumer.assign([TopicPartition(TOPIC, each.partition) for each in consumer.assignment()])
    consumer.close()


def copy(producer, messages, group_metadata):
    """Returns whether the transaction has committed. The pauses make it likely that a late request meets it."""
    ends = {message.partition(): message.offset() + 1 for message in messages}
    offsets = [TopicPartition(TOPIC, partition, end) for partition, end in ends.items()]
    producer.begin_transaction()
    try:
        for partition, key in enumerate(["debit", "credit"]):
            for message in messages:
                producer.produce(f"{TOPIC}-out", message.value(), key, partition)
            runs_after(random.uniform(0, 0.1))
        retry(lambda: producer.send_offsets_to_transaction(offsets, group_metadata))
        # A fault hits mostly the request that the producer is about to send.
        runs_after(random.uniform(0, 0.3))
        if random.random() < 0.6:
            retry(producer.commit_transaction)
            for message in messages:
                report_record("acknowledged", message)
            return True
    except KafkaException as exception:
        print(exception, file=sys.stderr)
        if not requires_abort(exception.args[0]):
            raise
    retry(producer.abort_transaction)
    return False


def audit():
    consumer = new_consumer({"enable.partition.eof": True, "enable.auto.commit": False})
    unread = set(consumer.list_topics(TOPIC).topics[TOPIC].partitions)
    consumer.assign([TopicPartition(TOPIC, partition, OFFSET_BEGINNING) for partition in unread])
    while unread:
        message = consumer.poll()
        if message.error():
            assert message.error().code() == KafkaError._PARTITION_EOF, message.error()
            unread.discard(message.partition())
        else:
            report_record("read", message)
    consumer.close()


{role.__name__: role for role in (idempotent, transactional, group, share, copier, audit)}[ROLE]()
