"""Members whose round trip is much longer than a heartbeat interval, with default timers."""

from base64 import b64encode

import pytest

from support.cloud import DistantCluster
from support.cluster import MEMBERS
from support.fixtures import exit_stack
from support.redis_client import connect
from support.servers import post

ROUND_TRIP_MS = 300


@pytest.fixture
def cluster(request):
    with exit_stack(request) as stack:
        yield stack.enter_context(DistantCluster(ROUND_TRIP_MS))


@pytest.mark.long
def test_every_member_becomes_ready_and_serves_reads(cluster):
    cluster.start_all()
    urls = [f"redis://{address}" for address in cluster.addresses("redis")]
    row = {"key": b64encode(b"key").decode(), "value": b64encode(b"value").decode()}
    assert post(cluster.ports[0], "kv/put", row, timeout=30)
    assert connect(urls[0]).set("key", "value")
    for member in MEMBERS:
        response = post(cluster.ports[member], "kv/range", {"key": row["key"]}, timeout=30)
        assert response["kvs"][0]["value"] == row["value"]
        assert connect(urls[member]).get("key") == b"value"
