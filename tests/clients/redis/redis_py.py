"""redis-py with default settings. See test_clients.py."""

import itertools
import sys

import redis
from redis.cache import CacheConfig

port, cluster_port = map(int, sys.argv[1:])


def keeps_values(client, value):
    client.set("py:key", value)
    seen = [client.get("py:key"), client.expire("py:key", 100), client.rpush("py:list", value), client.lpop("py:list")]
    seen += client.pipeline().rpush("py:list", value).lpop("py:list").execute()
    return seen == [value, True, 1, value, 1, value]


with redis.RedisCluster("127.0.0.1", cluster_port) as cluster:
    assert keeps_values(cluster, b"cluster")

with redis.Redis("127.0.0.1", port, 8, protocol=3, cache_config=CacheConfig()) as caching:
    caching.hset("py:hash", "field", "value")
    assert caching.hexpire("py:hash", 100, "field") == [1]
    assert caching.hget("py:hash", "field") == b"value"
    assert caching.get_cache().size == 1

client, other = (redis.Redis("127.0.0.1", port, db) for db in (0, 8))
subscriber = client.pubsub()
subscriber.subscribe("py")
assert next(subscriber.listen())["type"] == "subscribe"
for value in (b"%d" % number for number in itertools.count()):
    assert keeps_values(other, value)
    assert client.publish("py", value) <= 1
    while (message := subscriber.get_message(timeout=1)) is None or message["data"] != value:
        if message and message["type"] == "subscribe":
            assert client.publish("py", value) == 1
    assert keeps_values(client, value)
    print("ok")
