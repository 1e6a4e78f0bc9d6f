"""Helpers for the tests of limits."""

import re
import socket
import subprocess

import grpc
import pytest

from support import HOST
from support.cluster import TIMEOUT_SECONDS
from support.redis_client import connect

KIB = 1 << 10
MIB = 1 << 20
REQUEST_BYTES = 1536 * KIB
# One family of names gets only 10/11 of what is free under a fair limit, so it takes several to reach the limit.
FAMILIES = "red green blue yellow orange purple brown white black silver".split()


def start(cluster, *flags):
    """Starts the members and returns a follower, whose requests must also pass the link to the leader."""
    cluster.flags += flags
    cluster.start_all()
    return (cluster.leader() + 1) % len(cluster.members)


def dial(cluster, member, port, source=HOST):
    return socket.create_connection((HOST, cluster.ports[member][port]), TIMEOUT_SECONDS, (source, 0))


def redis_client(cluster, member):
    return connect(f"redis://{cluster.addresses('redis')[member]}")


def channel(cluster, member, *more_options):
    """Returns a channel with a connection of its own."""
    options = {"grpc.max_receive_message_length": -1, "grpc.use_local_subchannel_pool": 1, "grpc.enable_http_proxy": 0}
    return grpc.aio.insecure_channel(cluster.addresses("etcd")[member], [*options.items(), *more_options])


def triune(cluster, *words):
    return subprocess.check_output(
        [cluster.binary, *words], env={"TRIUNE_ENDPOINTS": cluster.addresses("etcd")[0]}, text=True
    )


def await_usage(cluster, member, limit, amount):
    """Waits until the member reports at least this use of a shared limit."""
    metric = f'triune_limit_used{{limit="{limit}"}}'
    cluster.until(f"{metric} is {amount}", lambda: (cluster.metric(member, metric) or 0) >= amount)


def rejected(text):
    """The block must raise an error that contains `text`. Each client library has its own error types."""
    return pytest.raises(Exception, match=re.escape(text))


def fill(add, rejection, count_max):
    """Calls `add` with new names, until each of three families is rejected.

    Together they get 99.9 % of a fair limit.
    """
    for family in FAMILIES[:3]:
        with rejected(rejection):
            for number in range(count_max):
                add(f"{family}-{number}")
