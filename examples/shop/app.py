"""The shop. It places an order for each line of its input, prints the order's number, and ships orders in the background.

It never writes to Triune, and has no code that repairs anything after a crash. The lines `before` and `after` make it
kill itself just before or just after the COMMIT of that order.
"""

import os
import signal
import sys
import threading
import time
from contextlib import suppress

import psycopg
import redis


def place(database, crash):
    with database.transaction():
        (order,) = database.execute("INSERT INTO orders (state) VALUES ('paid') RETURNING id").fetchone()
        database.execute("SELECT triune.redis(0, 'SET', %s, 'paid')", [f"order:{order}"])
        database.execute("SELECT triune.redis(0, 'RPUSH', 'jobs', %s)", [order])
        database.execute("SELECT triune.publish('orders', %s, 'OrderPaid')", [order])
        print(order, flush=True)
        if crash == "before":
            os.kill(os.getpid(), signal.SIGKILL)
    if crash == "after":
        os.kill(os.getpid(), signal.SIGKILL)


def ship(database, order):
    """Runs a job. It leaves the queue in the transaction that does its work."""
    with database.transaction():
        if database.execute("UPDATE orders SET state = 'shipped' WHERE id = %s AND state = 'paid'", [order]).rowcount:
            database.execute("SELECT triune.redis(0, 'SET', %s, 'shipped')", [f"order:{order}"])
            database.execute("SELECT triune.redis(0, 'LREM', 'jobs', 1, %s)", [order])
            database.execute("SELECT triune.redis(0, 'RPUSH', 'jobs:done', %s)", [order])


def work(ports):
    database = psycopg.connect(autocommit=True)
    members = [redis.Redis("127.0.0.1", port, socket_timeout=5, retry=None) for port in ports]
    while True:
        for member in members:
            time.sleep(1)  # Slow enough to see a job wait.
            with suppress(redis.RedisError):
                for order in member.lrange("jobs", 0, -1):
                    ship(database, int(order))


if __name__ == "__main__":
    threading.Thread(target=work, args=[map(int, sys.argv[1:])], daemon=True).start()
    with psycopg.connect(autocommit=True) as connection:
        for line in sys.stdin:
            place(connection, crash=line.strip())
