"""Measures cross-store transactions on one job queue, before and after a spread: python -m bench orders

32 clients of three members repeat the first MULTI of docs/using/transactions.md, which pushes to one list. They do so
in database 1, and in database 0, which the spread shards. It prints a Markdown table.

    SYNC_MS       the time that each sync takes (10)    TRIUNE  the binary (a release build)
    SECONDS_EACH  the length of a run (8)
"""

import itertools
import os
import selectors
import socket
import time
from contextlib import ExitStack

from support import HOST
from support.cluster import MEMBERS, Cluster
from support.processes import output

SYNC_MS, SECONDS = int(os.getenv("SYNC_MS", 10)), int(os.getenv("SECONDS_EACH", 8))
CLIENTS, DATA_GROUPS = 32, 3
DATABASES = {1: "1, not sharded", 0: "0, sharded"}
ORDER = (
    "MULTI\r\nTXN.ONCE order-{0} 86400\r\nKV.PUT order/{0} paid\r\nSET order:{0} paid EX 600\r\nLPUSH jobs ship:{0}\r\n"
    "MQ.PRODUCE orders {0} paid HEADER type OrderPaid\r\nEXEC\r\nPING\r\n"
)
NUMBERS = itertools.count()


def orders_per_second(cluster, database):
    """Each client has one transaction in flight. Only those that commit in time count."""
    count, end = 0, time.monotonic() + SECONDS
    with ExitStack() as stack:
        selector = stack.enter_context(selectors.DefaultSelector())
        for client in range(CLIENTS):
            port = cluster.ports[client % len(MEMBERS)]["redis"]
            connection = stack.enter_context(socket.create_connection((HOST, port)))
            connection.sendall(f"SELECT {database}\r\n{ORDER.format(next(NUMBERS))}".encode())
            selector.register(connection, selectors.EVENT_READ, bytearray())
        while selector.get_map():
            for (connection, _, _, replies), _ in selector.select():
                received = connection.recv(4096)
                replies += received
                if received and not replies.endswith(b"+PONG\r\n"):
                    continue
                # A transaction that waits too long for its lock fails, or has its connection closed.
                if not received or time.monotonic() >= end:
                    selector.unregister(connection)
                    continue
                count += b"+QUEUED\r\n*5\r\n" in replies
                replies.clear()
                connection.sendall(ORDER.format(next(NUMBERS)).encode())
    return count / SECONDS


def measure(cluster):
    delays = [cluster.data_dir(member) / "sync-delay-ms" for member in MEMBERS]
    for delay in delays:
        delay.write_text(str(SYNC_MS))
    rates = [orders_per_second(cluster, database) for database in DATABASES]
    for delay in delays:
        delay.unlink()
    return rates


def main():
    with Cluster(["--disk=slow"], proxied=False) as cluster:
        cluster.start_all()
        # The topic is older than the data groups, so it is in group 0, and only the spread differs between the runs.
        brokers = f"--brokers={cluster.addresses('kafka')[0]}"
        output(cluster.binary, "topic", "create", "orders", "--partitions=1", brokers)
        cluster.add_data_groups(DATA_GROUPS)
        before = measure(cluster)
        cluster.spread_slots()
        after = measure(cluster)
    print("| database | orders a second before | after | ratio |", "|--|--:|--:|--:|", sep="\n")
    for name, old, new in zip(DATABASES.values(), before, after):
        print(f"| {name} | {old:,.0f} | {new:,.0f} | {new / old:.3f} × |")


if __name__ == "__main__":
    main()
