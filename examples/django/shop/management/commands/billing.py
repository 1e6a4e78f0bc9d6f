import json

from confluent_kafka import OFFSET_BEGINNING, Consumer, TopicPartition
from django.conf import settings
from django.core.management import BaseCommand
from redis import Redis, WatchError

GROUP = "billing"


class Command(BaseCommand):
    help = "Adds each paid order to the revenue, exactly once."

    def handle(self, *args, **options):
        redis = Redis.from_url(settings.REDIS_URL)
        consumer = subscribe()
        expected = {}
        while True:
            event = consumer.poll(1)
            if event is None:
                continue
            if event.error():
                self.stderr.write(str(event.error()))
                continue
            # An exception must stop the process: the next event would move the offset past this one.
            consume(redis, consumer, expected, event)


def subscribe():
    consumer = Consumer({
        "bootstrap.servers": settings.KAFKA_BOOTSTRAP_SERVERS,
        "group.id": GROUP,
        "auto.offset.reset": "earliest",
        "enable.auto.commit": False,  # MQ.COMMIT does it.
        "session.timeout.ms": 10_000,
        **settings.KAFKA_LOGIN,
    })
    consumer.subscribe(["orders"])
    return consumer


def consume(redis, consumer, expected, event):
    """`expected` has each partition's committed offset, as this process has last read or set it."""
    topic, partition, offset = event.topic(), event.partition(), event.offset()
    if bill(redis, event, expected.get(partition, offset)):
        expected[partition] = offset + 1
        return
    committed = redis.execute_command("MQ.OFFSET", GROUP, topic, partition)
    # This also drops the events that were fetched already.
    consumer.seek(TopicPartition(topic, partition, committed if committed >= 0 else OFFSET_BEGINNING))
    expected[partition] = committed


def bill(redis, event, expected):
    """Returns False, and changes nothing, unless the committed offset is the expected one."""
    multi = redis.pipeline()
    multi.incrby("revenue", json.loads(event.value())["amount"])
    multi.execute_command("MQ.COMMIT", GROUP, event.topic(), event.partition(), event.offset() + 1, "IF", expected)
    try:
        multi.execute()
    except WatchError:
        return False
    return True
