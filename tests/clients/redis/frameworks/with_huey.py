"""Huey: a task with a result, and a lock that expires, which needs `HEXPIRE`."""

import sys
import time

from huey import RedisHuey
from huey.exceptions import TaskLockedException

producer, first, second = (RedisHuey("with_huey", url=url) for url in sys.argv[1:])


def add(a, b):
    return a + b


def is_free(huey, name):
    try:
        with huey.lock_task(name, ttl=60):
            return True
    except TaskLockedException:
        return False


first.task()(add)
result = producer.task()(add)(1, 2)
first.execute(first.dequeue())
assert result.get() == 3

with first.lock_task("held", ttl=60):
    assert not is_free(second, "held")
    # The holder of this lock dies without releasing it.
    first.lock_task("abandoned", ttl=1).acquire()
    while not is_free(second, "abandoned"):
        time.sleep(0.05)
    assert not is_free(second, "held")
assert is_free(second, "held")
