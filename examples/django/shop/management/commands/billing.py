import json
import logging

from confluent_kafka import Consumer
from django.conf import settings
from django.core.management import BaseCommand
from redis import Redis, WatchError

GROUP = "billing"


class Command(BaseCommand):
    help = "Adds each paid order to the revenue, exactly once."

    def handle(self, *args, **options):
        redis = Redis.from_url(settings.REDIS_URL)
        consumer = subscribe()
        while True:
            event = consumer.poll(1)
            if event is None:
                continue
            if event.error():
                self.stderr.write(str(event.error()))
                continue
            # An exception must stop the process: the next event would move the cursor past this one.
            bill(redis, event)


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


def bill(redis, event):
    topic, partition, offset = event.topic(), event.partition(), event.offset()
    amount = json.loads(event.value())["amount"]
    # As in Redis, an INCRBY that fails does not undo the other commands.
    if type(amount) is not int:
        raise ValueError(f"the amount {amount!r} is not an integer")
    cursor = f"{GROUP}/{topic}/{partition}"
    multi = redis.pipeline()
    multi.execute_command("TXN.ADVANCE", cursor, offset, offset + 1)
    multi.incrby("revenue", amount)
    multi.execute_command("MQ.COMMIT", GROUP, topic, partition, offset + 1)
    try:
        multi.execute()
    except WatchError:  # The guard failed.
        logging.warning("skipped event %d, because the cursor %s is past it", offset, cursor)
