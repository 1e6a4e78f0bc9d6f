"""Tries the limits that the book documents, at their default values unless a check says otherwise. `scripts/limits` runs it.

Each function `check_NAME` gets a new cluster of three members, which it starts. The numbers are those of the book.
"""

import socket
import subprocess
from contextlib import contextmanager

from cluster import HOST, PATIENCE_SECONDS
from redis_sizes import connect

KIB = 1 << 10
MIB = 1 << 20
# One family of names gets only 10/11 of what is free under a fair limit, so it takes several to reach the limit.
FAMILIES = "red green blue yellow orange purple brown white black silver".split()


def start(cluster, *flags):
    """Starts the members and returns a follower, whose requests must also pass the link to the leader."""
    cluster.flags += flags
    cluster.start_all()
    return (cluster.leader() + 1) % len(cluster.members)


def dial(cluster, member, port, source=HOST):
    return socket.create_connection((HOST, cluster.ports[member][port]), PATIENCE_SECONDS, (source, 0))


def redis_client(cluster, member):
    return connect(f"redis://{cluster.addresses('redis')[member]}")


def triune(cluster, *words):
    return subprocess.check_output(
        [cluster.binary, *words], env={"TRIUNE_ENDPOINTS": cluster.addresses("etcd")[0]}, text=True
    )


def await_usage(cluster, member, limit, amount):
    """Waits until the member reports at least this use of a shared limit."""
    metric = f'triune_limit_used{{limit="{limit}"}}'
    cluster.until(f"{metric} is {amount}", lambda: (cluster.metric(member, metric) or 0) >= amount)


@contextmanager
def refused(text):
    """The block must raise an error that contains `text`."""
    try:
        yield
    except Exception as error:
        if text not in str(error):
            raise
    else:
        raise AssertionError(f"expected the error {text!r}")


def fill(add, refusal, count_max):
    """Calls `add` with new names, until each of three families is refused. Together they get 99.9 % of a fair limit."""
    for family in FAMILIES[:3]:
        with refused(refusal):
            for number in range(count_max):
                add(f"{family}-{number}")
