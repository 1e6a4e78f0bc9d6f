"""Bills each event of the topic `orders`, in Triune or in PostgreSQL. See test_shop.py.

billing.py triune|postgres BROKERS PARTITIONS PORT|URL
"""

import sys
import time
from collections import defaultdict

import psycopg
import redis
from confluent_kafka import OFFSET_BEGINNING, Consumer, TopicPartition

TOPIC = "orders"
BILL_IN_SQL = """
    WITH new AS (INSERT INTO inbox VALUES (%s) ON CONFLICT DO NOTHING RETURNING id)
    INSERT INTO invoices SELECT %s FROM new"""


def batches(consumer):
    """Yields the next records of one partition at a time."""
    while True:
        by_partition = defaultdict(list)
        for record in consumer.consume(50, 0.05):
            if not record.error():
                by_partition[record.partition()].append(record)
        yield from by_partition.items()


def until_served(call, errors):
    """Repeats a call while its server is unavailable."""
    while True:
        try:
            return call()
        except errors as error:
            print(repr(error), file=sys.stderr)
            time.sleep(0.1)


def bill_in_triune(consumer, group, port):
    client, expected = redis.Redis("127.0.0.1", int(port)), {}

    def commit(partition, records):
        """Returns the committed offset, and whether the guard has held."""
        following = records[-1].offset() + 1
        guard = expected.get(partition, records[0].offset())
        transaction = client.pipeline()
        transaction.execute_command(
            "MQ.COMMIT", group, TOPIC, partition, following, "IF", "NONE" if guard < 0 else guard
        )
        for record in records:
            transaction.hincrby("invoices", record.value(), 1)
        try:
            transaction.execute()
        except redis.WatchError:
            return client.execute_command("MQ.OFFSET", group, TOPIC, partition), False
        return following, True

    for partition, records in batches(consumer):
        offset, has_held = until_served(lambda it=(partition, records): commit(*it), redis.RedisError)
        expected[partition] = offset
        if not has_held:
            consumer.seek(TopicPartition(TOPIC, partition, OFFSET_BEGINNING if offset < 0 else offset))


def bill_in_postgres(consumer, _, url):
    sql = None

    def commit(records):
        nonlocal sql
        if not sql or sql.closed:
            sql = psycopg.connect(url, autocommit=True)
        with sql.transaction():
            for record in records:
                sql.execute(BILL_IN_SQL, [dict(record.headers())["triune-id"].decode(), record.value().decode()])

    for _, records in batches(consumer):
        until_served(lambda it=records: commit(it), psycopg.OperationalError)
        consumer.store_offsets(records[-1])


def main(group, brokers, partitions, address):
    settings = {
        "bootstrap.servers": brokers,
        "group.id": group,
        "auto.offset.reset": "earliest",
        "enable.auto.commit": group == "postgres",
        "auto.commit.interval.ms": 1000,
        "enable.auto.offset.store": False,
        "fetch.wait.max.ms": 20,
        "reconnect.backoff.max.ms": 500,
    }
    consumer = Consumer(settings)
    consumer.assign([TopicPartition(TOPIC, partition) for partition in range(int(partitions))])
    {"triune": bill_in_triune, "postgres": bill_in_postgres}[group](consumer, group, address)


main(*sys.argv[1:])
