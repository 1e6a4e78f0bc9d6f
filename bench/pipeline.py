"""Measures the members' CPU for a plain client's pipeline, before and after a spread: python -m bench pipeline

One client sends pipelines of 100 SETs on random keys to port 6379 of one of three members. The spread has the default
number of data groups.

    TRIUNE        the binary (a release build)
    SECONDS_EACH  the length of a run (8)
"""

import os
import random
import socket
import time

from support import HOST
from support.cluster import Cluster
from support.processes import usage
from support.servers import pids_of, settle

SECONDS = int(os.getenv("SECONDS_EACH", 8))
KEYS, PIPELINE = 100_000, 100
OK = b"+OK\r\n"


def pipeline():
    command = b"*3\r\n$3\r\nSET\r\n$16\r\nkey:%012d\r\n$64\r\n%064d\r\n"
    return b"".join(command % (random.randrange(KEYS), number) for number in range(PIPELINE))


def cpu_ms(cluster):
    """The CPU time of all members for one pipeline."""
    pids, count = pids_of(cluster), 0
    settle(pids)
    before, end = usage(pids).cpu_seconds, time.monotonic() + SECONDS
    with socket.create_connection((HOST, cluster.ports[0]["redis"])) as client, client.makefile("rb") as replies:
        while time.monotonic() < end:
            client.sendall(pipeline())
            assert replies.read(len(OK) * PIPELINE) == OK * PIPELINE, "a SET has failed"
            count += 1
    return 1000 * (usage(pids).cpu_seconds - before) / count


def main():
    with Cluster(proxied=False) as cluster:
        cluster.start_all()
        before = cpu_ms(cluster)
        cluster.admin("slots", "spread", *cluster.sharding_flags())
        cluster.until("the groups are balanced", lambda: cluster.placement()["is_balanced"])
        after = cpu_ms(cluster)
    print(f"CPU for a pipeline of {PIPELINE} SETs: {before:.1f} ms before the spread, and {after:.1f} ms after it")


if __name__ == "__main__":
    main()
