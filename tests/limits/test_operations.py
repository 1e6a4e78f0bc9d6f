"""The limits on replicated groups, the admin API, the console and traces."""

import json
from contextlib import closing
from http.client import HTTPConnection
from http.server import BaseHTTPRequestHandler, HTTPServer

import pytest
from kafka.record.memory_records import MemoryRecordsBuilder

from limits.broker import Broker, batch, commit, produce
from limits.helpers import FAMILIES, KIB, MIB, redis_client, rejected, start
from support import HOST
from support.cluster import TIMEOUT_SECONDS, background

pytestmark = pytest.mark.long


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
