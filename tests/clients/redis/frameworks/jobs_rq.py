"""A producer or a worker of RQ for ../test_frameworks.py."""

import os
import sys

from jobs import finish, produce
from redis import Redis
from rq import Queue, Worker

redis = Redis.from_url(os.environ["REDIS_URL"])
queue = Queue(connection=redis)
if sys.argv[1] == "produce":
    produce(lambda name: queue.enqueue(finish, name))
else:
    Worker([queue], connection=redis).work()
