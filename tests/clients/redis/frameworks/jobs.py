"""What jobs_rq.py and jobs_celery.py have in common."""

import os
import sys
import time
import traceback


def produce(enqueue):
    for line in sys.stdin:
        try:
            enqueue(line.strip())
            print("queued", line.strip(), flush=True)
        except Exception:
            traceback.print_exc()
            print("failed", line.strip(), flush=True)


def finish(name):
    time.sleep(0.05)
    with open(os.environ["DONE"], "a") as done:
        print(name, file=done)
