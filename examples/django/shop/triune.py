"""Makes invalidations, Celery tasks and events a part of the current SQL transaction. Copy this file into your project."""

import json

from django.conf import settings
from django.core.cache import cache
from django.db import connection
from kombu.transport import redis
from kombu.utils.json import dumps


def invalidate(key):
    """Deletes a key of Django's cache."""
    execute("SELECT triune.invalidate(%s, %s)", settings.CACHE_DATABASE, cache.make_key(key))


def publish(topic, key, value):
    """Appends a record whose value is JSON."""
    execute("SELECT triune.publish(%s, %s, %s)", topic, str(key), json.dumps(value))


def execute(sql, *parameters):
    with connection.cursor() as cursor:
        cursor.execute(sql, parameters)


class Channel(redis.Channel):
    def _put(self, queue, message, **options):
        if not connection.in_atomic_block:
            super()._put(queue, message, **options)
            return
        priority = self._get_message_priority(message, reverse=False)
        key = self.global_keyprefix + self._q_for_pri(queue, priority)
        database = int(self.connection.client.virtual_host.strip("/") or 0)
        execute("SELECT triune.redis(%s, 'LPUSH', %s, %s)", database, key, dumps(message))


class Transport(redis.Transport):
    """Celery's Redis transport, except that a task which is sent inside `transaction.atomic` goes through SQL."""

    Channel = Channel
