"""The limits on members, replicated groups, the admin API, the console, the audit log and traces."""

import json
from contextlib import closing
from functools import partial
from http.client import HTTPConnection
from http.server import BaseHTTPRequestHandler, HTTPServer
from subprocess import CalledProcessError

import pytest
from aetcd import rpc
from kafka.record.memory_records import MemoryRecordsBuilder

from limits.broker import Broker, batch, commit, produce
from limits.helpers import FAMILIES, KIB, MIB, channel, redis_client, rejected, start, triune
from support import HOST
from support.cluster import TIMEOUT_SECONDS, background

pytestmark = pytest.mark.long


@pytest.mark.parametrize("started", [1, 125])
def test_members(new_cluster, started):
    """125 members are added to three. The last `started` of them run, and serve clients."""
    cluster = new_cluster(proxied=False, size=128)
    cluster.initial_members = range(3)
    cluster.members = list(cluster.initial_members)
    cluster.start_all()
    for member in range(3, 128):
        triune(cluster, "member", "add", f"m{member}", f"--peer-addr={cluster.addresses('peer')[member]}")
    with pytest.raises(CalledProcessError):
        triune(cluster, "member", "add", "more", f"--peer-addr={HOST}:1")

    for member in range(128 - started, 128):
        cluster.replaced.add(member)
        cluster.members.append(member)
        cluster.start(member)
        cluster.until(f"m{member} is ready", partial(cluster.page, member, "/readyz"))
    for count, member in enumerate(cluster.members, 1):
        assert redis_client(cluster, member).incr("k") == count


def test_global_groups(cluster):
    broker = Broker.start(cluster, "--groups=1024")
    cluster.leader(1_023)
    # The queue uses only the first 64.
    broker.create(["t"], 1, [("triune.group", "63")])
    produce(broker, "t", [batch(b"v")])
    with rejected("INVALID_CONFIG"):
        broker.create(["more"], 1, [("triune.group", "64")])


def test_admin_body(cluster):
    address = cluster.addresses("admin")[start(cluster)]
    for size, status in (16 * KIB, 200), (16 * KIB + 1, 413):
        with closing(HTTPConnection(address, timeout=TIMEOUT_SECONDS)) as http:
            http.request(
                "POST", "/api/cluster-name", '{"name": "shop"}'.ljust(size), {"Content-Type": "application/json"}
            )
            assert http.getresponse().status == status


def test_console_values(cluster):
    member = start(cluster)
    redis = redis_client(cluster, member)

    def page_with(key, value):
        redis.execute_command("KV.PUT", key, value)
        return cluster.page(member, "/keys")

    for excess, is_whole in (0, True), (1, False):
        key = "k" * (KIB + excess)
        assert (key in page_with(key, "v")) == is_whole
        value = "v" * (16 * KIB + excess)
        assert (value in page_with("text", value)) == is_whole
        text = "j" * (64 * KIB - len(json.dumps([""], indent=2)) + excess)
        assert (text in page_with("json", json.dumps([text]))) == is_whole

    headers = [word for number in range(1, 22) for word in ("HEADER", f"header-{number}", "v")]
    redis.execute_command("MQ.PRODUCE", "t", "k", "v", *headers)
    assert cluster.page(member, "/topic?name=t").count("header-") == 20
    for _ in range(101):
        redis.xadd("s", {"stream-field": "v"})
    assert cluster.page(member, "/cache?key=s").count("stream-field") == 100


def test_console_partitions(cluster):
    broker = Broker.start(cluster)
    broker.create(FAMILIES[:2], 10_000)
    assert "too many partitions" not in cluster.page(broker.member, "/topics")
    broker.create(["more"])
    cluster.until("the list is truncated", lambda: "too many partitions" in cluster.page(broker.member, "/topics"))


def test_console_offsets(cluster):
    broker = Broker.start(cluster)
    broker.create(["t"], 10_000)
    for group in FAMILIES[:2]:
        commit(broker, group, range(9_999), "")
    assert "too many partitions or offsets" not in cluster.page(broker.member, "/consumer-groups")
    commit(broker, FAMILIES[0], [9_999], "")
    cluster.until(
        "the list is truncated",
        lambda: "too many partitions or offsets" in cluster.page(broker.member, "/consumer-groups"),
    )


def test_console_scan(single):
    redis = redis_client(single, start(single))
    redis.mset(dict.fromkeys(range(9_900), "v"))
    assert "No keys." in single.page(0, "/cache?pattern=none*")
    redis.mset(dict.fromkeys(range(12_000), "v"))
    assert "in this part of the database" in single.page(0, "/cache?pattern=none*")


def test_audit_target(single):
    Broker.start(single).create(["a" * 126])
    single.until("the entry has the whole name", lambda: "a" * 126 in single.page(0, "/api/audit"))


async def test_audited_deletion(single):
    kv = rpc.KVStub(channel(single, start(single)))
    for prefix, count in (b"smaller", 99), (b"larger", 100):
        puts = [{"request_put": {"key": b"%s/%d" % (prefix, number)}} for number in range(count)]
        await kv.Txn(rpc.TxnRequest(success=puts))
        await kv.DeleteRange(rpc.DeleteRangeRequest(key=prefix + b"/", range_end=prefix + b"0"))
    single.until("the larger deletion has an entry", lambda: "larger" in single.page(0, "/api/audit"))
    assert "smaller" not in single.page(0, "/api/audit")


def test_traces_of_a_request(cluster):
    exported = bytearray()

    class Collector(BaseHTTPRequestHandler):
        def do_POST(self):
            exported.extend(self.rfile.read(int(self.headers["Content-Length"])))
            self.send_response_only(200)
            self.end_headers()

    def produce_in(trace_ids):
        builder = MemoryRecordsBuilder(2, 0, MIB)
        for trace_id in trace_ids:
            builder.append(None, None, b"v", [("traceparent", f"00-{trace_id.hex()}-00f067aa0ba902b7-01".encode())])
        builder.close()
        produce(broker, "t", [bytes(builder.buffer())])

    collector = HTTPServer((HOST, 0), Collector)
    background(collector.serve_forever)
    cluster.env["OTEL_EXPORTER_OTLP_ENDPOINT"] = f"http://{HOST}:{collector.server_port}"
    broker = Broker.start(cluster)
    broker.create(["t"])
    *trace_ids, later = [b"trace-%010d" % number for number in range(258)]
    produce_in(trace_ids)
    produce_in([later])
    cluster.until("the later request is exported", lambda: later in exported)
    assert [trace_id for trace_id in trace_ids if trace_id in exported] == trace_ids[:256]
    collector.shutdown()
