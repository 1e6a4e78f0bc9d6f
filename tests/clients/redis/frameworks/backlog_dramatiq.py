"""Usage: backlog_dramatiq.py URL JOBS. A worker takes all jobs and dies.

One script, which calls KEYS, puts them back.
"""

import sys
from concurrent.futures import ThreadPoolExecutor

from dramatiq import Message
from dramatiq.brokers.redis import MAINTENANCE_SCALE, RedisBroker

url = sys.argv[1]
backlog = int(sys.argv[2])


def message(number):
    return Message(queue_name="backlog", actor_name="mail", args=(number,), kwargs={}, options={})


with ThreadPoolExecutor(32) as pool:
    list(pool.map(RedisBroker(url=url).enqueue, map(message, range(backlog))))
worker = RedisBroker(url=url)
consumer = worker.consume("backlog", prefetch=backlog)
for _ in range(backlog):
    assert next(consumer) is not None
assert worker.client.llen("dramatiq:backlog") == 0

# By default, one call in 1,000 looks for workers that have been silent for a minute. This does not wait for either.
worker.client.zadd("dramatiq:__heartbeats__", {worker.broker_id: 1})
RedisBroker(url=url, maintenance_chance=MAINTENANCE_SCALE).enqueue(message(backlog))
assert worker.client.llen("dramatiq:backlog") == backlog + 1
assert worker.client.zscore("dramatiq:__heartbeats__", worker.broker_id) is None
