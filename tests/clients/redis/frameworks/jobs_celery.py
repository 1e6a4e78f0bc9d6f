"""A producer or a worker of Celery for ../test_frameworks.py."""

import os
import sys

from celery import Celery
from jobs import finish, produce

app = Celery(broker=os.environ["REDIS_URL"])
task = app.task(finish)
if sys.argv[1] == "produce":
    produce(task.delay)
else:
    app.worker_main(["worker", "--concurrency", "1"])
