import os
import time
from contextlib import closing
from unittest import mock, skipUnless

from celery.contrib.testing.worker import start_worker
from django.conf import settings
from django.db import connection
from django.test import TestCase, TransactionTestCase
from redis import Redis

from . import celery_app
from .management.commands import billing
from .models import Order


class UnitTest(TestCase):
    @mock.patch("shop.views.ship")  # `delay` connects to the broker.
    def test_payment_calls(self, ship):
        Order.objects.create(id=1, amount=30)
        self.client.post("/orders/1/pay")
        self.assertEqual(pending(), [
            ("INVALIDATE", None, ":1:order:1", None),
            ("MQ.PRODUCE", "orders", "1", '{"amount": 30}'),
        ])
        ship.delay.assert_called_once_with(1)


# Triune sees only what is committed, and a TestCase never commits.
@skipUnless("REDIS_URL" in os.environ, "needs `triune dev --`")
class IntegrationTest(TransactionTestCase):
    def test_payment_effects(self):
        redis = Redis.from_url(settings.REDIS_URL, socket_timeout=60)
        Order.objects.create(id=2, amount=30)
        self.assertContains(self.client.get("/orders/2"), "new")

        self.client.post("/orders/2/pay")
        redis.execute_command("SOURCE.WAIT", "shop", 30_000)
        self.assertContains(self.client.get("/orders/2"), "paid")

        with start_worker(celery_app, perform_ping_check=False):
            wait_until("the order is shipped", lambda: Order.objects.get(id=2).shipped)

        with closing(billing.subscribe()) as consumer:
            event = consumer.poll(30)
        self.assertTrue(billing.bill(redis, event, expected=-1))
        self.assertFalse(billing.bill(redis, event, expected=-1))  # A redelivery must not count.
        self.assertEqual(redis.get("revenue"), b"30")


def pending():
    with connection.cursor() as cursor:
        cursor.execute("SELECT command, topic, key, value FROM triune.pending ORDER BY n")
        return cursor.fetchall()


def wait_until(what, condition):
    deadline = time.monotonic() + 30
    while not condition():
        assert time.monotonic() < deadline, f"timed out waiting until {what}"
        time.sleep(0.05)
