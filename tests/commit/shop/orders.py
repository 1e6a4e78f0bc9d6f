"""Places the orders that its input names, with redis-py's default settings. See test_shop.py."""

import os
import sys
import time
from concurrent.futures import ThreadPoolExecutor

import redis

client = redis.Redis("127.0.0.1", int(sys.argv[1]))


def place(order):
    while True:
        transaction = client.pipeline()
        transaction.execute_command("TXN.ONCE", order, 3600)
        transaction.execute_command("KV.PUT", f"order/{order}", "paid")
        transaction.incr(f"parcels:{order}")
        transaction.execute_command("MQ.PRODUCE", "orders", order, order)
        try:
            partition, offset = transaction.execute()[-1]
        except redis.WatchError:
            os.write(1, f"{order} null\n".encode())
            return
        except redis.RedisError as error:
            os.write(2, f"sent again: {error!r}\n".encode())
            time.sleep(0.1)
        else:
            os.write(1, f"{order} {partition} {offset}\n".encode())
            return


with ThreadPoolExecutor(8) as pool:
    for line in sys.stdin:
        pool.submit(place, line.strip())
