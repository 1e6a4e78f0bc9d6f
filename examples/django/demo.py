"""Pays 100 orders, rolls every tenth payment back, runs the jobs, and compares the rows, the cache and the jobs."""

import os

from django.db import connection, transaction
from redis import Redis
from rq import SimpleWorker

from shop import CACHE, Order, pay, queue, redis

with connection.schema_editor() as editor:
    editor.create_model(Order)
ids = [order.id for order in Order.objects.bulk_create(Order() for _ in range(100))]
cache = Redis(port=int(os.environ["REDIS_PORT"]), db=CACHE)
cache.mset({f"order:{id}": "new" for id in ids})

for id in ids:
    with transaction.atomic():
        pay(id)
        transaction.set_rollback(id % 10 == 0)
paid = [id for id in ids if id % 10 != 0]
print(f"paid {len(paid)} orders, and rolled {len(ids) - len(paid)} payments back")

# Only a reader of its own writes needs this.
redis.execute_command("SOURCE.WAIT", "shop", 30_000)
assert [id for id in ids if not cache.exists(f"order:{id}")] == paid
assert [job.args[0] for job in queue.jobs] == paid
print(f"cache entries dropped: {len(paid)}\njobs, in the order of the commits: {len(paid)}")

SimpleWorker([queue], connection=redis).work(burst=True, logging_level="WARNING")
assert sorted(Order.objects.filter(state="shipped").values_list("id", flat=True)) == paid
print(f"orders shipped: {len(paid)}")
