"""Usage: backlog_rq.py URL JOBS. One script empties the queue."""

import sys

from redis import Redis
from rq import Queue

redis = Redis.from_url(sys.argv[1])
backlog = int(sys.argv[2])
queue = Queue("backlog", connection=redis)
for first in range(0, backlog, 500):
    queue.enqueue_many(
        [Queue.prepare_data("math.sqrt", (number,)) for number in range(first, min(first + 500, backlog))]
    )
assert queue.count == backlog
assert queue.empty() == backlog
assert queue.count == 0
assert redis.keys("rq:job:*") == []
