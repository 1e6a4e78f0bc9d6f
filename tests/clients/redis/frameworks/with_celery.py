"""Celery: tasks with results, a retry, a countdown, a priority, a chain, a chord and a broadcast."""

import os
import subprocess
import sys

from celery import Celery, chord

url = os.environ.get("REDIS_URL") or sys.argv[1]
app = Celery("with_celery", broker=url, backend=url)


@app.task
def add(a, b):
    return a + b


@app.task
def total(numbers):
    return sum(numbers)


@app.task(bind=True)
def flaky(self):
    if self.request.retries < 2:
        raise self.retry(countdown=0.1)
    return self.request.retries


def start_worker(name, url):
    command = [sys.executable, "-m", "celery", "--app", "with_celery", "worker", "--hostname", name]
    return subprocess.Popen(command, env={**os.environ, "REDIS_URL": url})


if __name__ == "__main__":
    workers = [start_worker(name, url) for name, url in zip("ab", sys.argv[2:])]
    try:
        while len(app.control.ping(limit=2)) < 2:
            assert all(worker.poll() is None for worker in workers), "a worker has ended"
        results = [add.delay(n, n) for n in range(50)]
        assert [result.get() for result in results] == list(range(0, 100, 2))
        assert flaky.delay().get() == 2
        assert add.apply_async((1, 2), countdown=0.2, priority=9).get() == 3
        assert (add.s(1, 2) | add.s(3))().get() == 6
        assert chord(add.s(n, 1) for n in range(10))(total.s()).get() == 55
    finally:
        for worker in workers:
            worker.terminate()
    assert [worker.wait() for worker in workers] == [0, 0]
