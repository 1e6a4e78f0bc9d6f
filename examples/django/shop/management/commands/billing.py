import json
from contextlib import suppress

from confluent_kafka import Consumer
from django.conf import settings
from django.core.management import BaseCommand
from redis import Redis, WatchError

GROUP = "billing"


class Command(BaseCommand):
    help = "Adds each paid order to the revenue, exactly once."

    def handle(self, *args, **options):
        redis = Redis.from_url(settings.REDIS_URL)
        consumer = Consumer({
            "bootstrap.servers": settings.KAFKA_BROKERS,
            "group.id": GROUP,
            "auto.offset.reset": "earliest",
            "enable.auto.commit": False,  # MQ.COMMIT does it.
            "session.timeout.ms": 10_000,
        })
        consumer.subscribe(["orders"])
        while True:
            event = consumer.poll(1)
            if event is None:
                continue
            if event.error():
                self.stderr.write(str(event.error()))
                continue
            # An exception ends the process. Never go on after one: the next event would move the cursor past this one.
            bill(redis, event)


def bill(redis, event):
    topic, partition, offset = event.topic(), event.partition(), event.offset()
    # redis-py raises WatchError if the guard fails, which means that the event is billed already.
    with redis.pipeline() as multi, suppress(WatchError):
        multi.execute_command("TXN.ADVANCE", f"{GROUP}/{topic}/{partition}", offset, offset + 1)
        multi.incrby("revenue", json.loads(event.value())["amount"])
        multi.execute_command("MQ.COMMIT", GROUP, topic, partition, offset + 1)
        multi.execute()
