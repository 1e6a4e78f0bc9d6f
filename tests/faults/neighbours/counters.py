"""Usage: counters.py django|plain|cluster PORT

Increments counters in many slots, and prints "ok" for each round. See ../test_cache_neighbours.py.
"""

import os
import sys
import time
import traceback

import redis

KIND, PORT = sys.argv[1], int(sys.argv[2])
KEYS = [f"{KIND}:{os.getpid()}:{number}" for number in range(24)]


def with_django():
    from django.conf import settings
    from django.core.cache import cache

    backend = {"BACKEND": "django.core.cache.backends.redis.RedisCache", "LOCATION": f"redis://127.0.0.1:{PORT}"}
    settings.configure(CACHES={"default": backend})
    cache.set_many(dict.fromkeys(KEYS, 0), timeout=None)
    pages = [f"page:{key}" for key in KEYS]
    for number in range(1, sys.maxsize):
        assert [cache.incr(key) for key in KEYS] == [number] * len(KEYS)
        cache.set_many(dict.fromkeys(pages, number))
        assert cache.get_many(pages) == dict.fromkeys(pages, number)
        cache.delete_many(pages)
        assert not cache.get_many(pages)
        yield


def with_plain_client():
    client = redis.Redis(port=PORT)
    for number in range(1, sys.maxsize):
        pipeline = client.pipeline(transaction=False)
        for key in KEYS:
            pipeline.incr(key).lpush(f"list:{key}", number)
        assert pipeline.execute() == [number, 1] * len(KEYS)
        assert [int(client.brpop(f"list:{key}", 1)[1]) for key in KEYS] == [number] * len(KEYS)
        yield


def with_cluster_client():
    client = redis.RedisCluster("127.0.0.1", PORT)
    last = dict.fromkeys(KEYS, 0)
    while True:
        try:
            for key in KEYS:
                value = client.incr(key)
                assert value > last[key], f"{key} went from {last[key]} to {value}"
                last[key] = value
            yield
        except (redis.RedisError, redis.exceptions.RedisClusterException):
            traceback.print_exc()


for _ in {"django": with_django, "plain": with_plain_client, "cluster": with_cluster_client}[KIND]():
    print("ok", flush=True)
    time.sleep(0.05)
