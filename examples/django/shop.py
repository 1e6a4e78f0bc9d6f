"""A Django application in one file. Paying an order changes its row, drops its cache entry, enqueues an RQ job and
publishes an event. All of that happens exactly once if the SQL transaction commits, and otherwise not at all."""

import json
import os

import django
from django.conf import settings
from django.db import connection, models, transaction
from redis import Redis
from rq import Queue

# libpq finds the server in PGHOST, PGUSER and PGPASSWORD.
settings.configure(DATABASES={"default": {"ENGINE": "django.db.backends.postgresql", "NAME": "shop"}})
django.setup()

JOBS, CACHE = 0, 8  # With `triune dev`, database 0 is durable and 8 is in memory.
redis = Redis(port=int(os.environ.get("REDIS_PORT", 6379)), db=JOBS)
queue = Queue(connection=redis)


class Order(models.Model):
    state = models.TextField(default="new")

    class Meta:
        app_label = "shop"


@transaction.atomic
def pay(order_id):
    if not Order.objects.filter(id=order_id, state="new").update(state="paid"):
        return
    command(CACHE, "DEL", f"order:{order_id}")
    enqueue(ship, order_id)
    publish("orders", str(order_id), {"state": "paid"}, type="OrderPaid")


def ship(order_id):
    """The job. It never starts before the row is paid, so it needs no `on_commit` and no delay."""
    Order.objects.filter(id=order_id, state="paid").update(state="shipped")


# Copy these three functions into your project.


def command(database, *args):
    """Runs a Redis command when the current SQL transaction commits."""
    encoded = [bytes(redis.get_encoder().encode(arg)) for arg in args]
    with connection.cursor() as cursor:
        cursor.execute("SELECT triune.redis_bytes(%s, %s::bytea[])", [database, encoded])


def enqueue(function, *args):
    """Lets RQ write its commands into a pipeline that is never sent, and hands them to the SQL transaction."""
    with redis.pipeline() as pipeline, transaction.atomic():
        queue.enqueue(function, *args, pipeline=pipeline)
        for arguments, _ in pipeline.command_stack:
            command(JOBS, *arguments)


def publish(topic, key, value, **headers):
    """Appends a record when the current SQL transaction commits."""
    with connection.cursor() as cursor:
        cursor.execute("SELECT triune.publish(%s, %s, %s, %s)", [topic, key, json.dumps(value), json.dumps(headers)])
