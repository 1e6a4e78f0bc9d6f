"""The limits on members, replicated groups, the admin API, the console, the audit log and traces."""

import asyncio
import json
import resource
import time
from contextlib import closing
from functools import partial
from http.client import HTTPConnection
from http.server import BaseHTTPRequestHandler, HTTPServer
from subprocess import CalledProcessError

import pytest
from aetcd import rpc
from kafka.protocol.metadata import ApiVersionsRequest
from kafka.record.memory_records import MemoryRecordsBuilder

from limits.broker import Broker, batch, commit, produce
from limits.helpers import FAMILIES, KIB, MIB, channel, dial, redis_client, rejected, start, triune
from support import HOST
from support.cluster import TIMEOUT_SECONDS, background

pytestmark = pytest.mark.long

# Below about 1,900 files, a member would reserve only half of them.
FILES_MAX = 2_048


def test_members(new_cluster):
    """125 members are added to three. Only the last of them runs, because 50 idle members already need a core."""
    cluster = new_cluster(proxied=False, size=128)
    cluster.initial_members = range(3)
    cluster.members = list(cluster.initial_members)
    cluster.start_all()
    for member in range(3, 128):
        triune(cluster, "member", "add", f"m{member}", f"--peer-addr={cluster.addresses('peer')[member]}")
    with pytest.raises(CalledProcessError):
        triune(cluster, "member", "add", "more", f"--peer-addr={HOST}:1")

    last = 127
    cluster.replaced.add(last)
    cluster.members.append(last)
    cluster.start(last)
    cluster.until("the last member is ready", partial(cluster.page, last, "/readyz"))
    for count, member in enumerate(cluster.members, 1):
        assert redis_client(cluster, member).incr("k") == count


def test_data_groups(cluster):
    """Each of them can have partitions and slots."""
    cluster.start_all(data_groups=256)
    with pytest.raises(CalledProcessError):
        cluster.add_data_groups(1)

    broker = Broker(cluster, cluster.leader())
    last = cluster.data_group_ids[-1]
    broker.create(["t"], 1, [("triune.group", str(last))])
    produce(broker, "t", [batch(b"v")])
    with rejected("INVALID_CONFIG"):
        broker.create(["more"], 1, [("triune.group", str(last + 1))])

    redis, keys = redis_client(cluster, 0), range(2_000)
    redis.mset({key: key for key in keys})
    cluster.admin("slots", "spread", "--groups=256", *cluster.sharding_flags())
    ranges = json.loads(cluster.admin("slots", "list", "--json"))["ranges"]
    assert {it["group"] for it in ranges} == set(cluster.data_group_ids)
    assert [int(redis.get(key)) for key in keys] == list(keys)
    assert redis.dbsize() == len(keys)


def test_open_files(single, enter):
    single.start_all(preexec_fn=lambda: resource.setrlimit(resource.RLIMIT_NOFILE, (FILES_MAX, FILES_MAX)))

    def is_served(port, request, reply, number):
        client = enter(dial(single, 0, port, f"127.0.1.{1 + number % 250}"))
        client.sendall(request)
        return reply in client.recv(KIB)

    # The limit is fair, so it takes several ports and addresses to reach it.
    api_versions = ApiVersionsRequest[0]()
    api_versions.with_header(correlation_id=int.from_bytes(b"echo", "big"))
    for port, request, reply, count in [
        ("redis", b"PING\r\n", b"+PONG", 980),
        ("kafka", api_versions.encode(header=True, framed=True), b"echo", 95),
    ]:
        assert all(is_served(port, request, reply, number) for number in range(count))
    assert not is_served("redis", b"PING\r\n", b"+PONG", 0)
    assert single.metric(0, 'triune_limit_max{limit="open_files"}') == FILES_MAX * 31 // 32 - 896


async def test_outbox(new_cluster):
    """Five members keep their quorum while a data group loses its own, so its records stay in the outbox."""
    cluster = new_cluster(proxied=False, size=5)
    cluster.start_all()
    triune(cluster, "group", "add", "1", f"--timeout={TIMEOUT_SECONDS}s")
    leader = cluster.leader()

    def is_voter(member):
        return any(it["group"] == 2_000 for it in json.loads(cluster.page(member, "/groups")))

    cluster.until("the data group has its voters", lambda: sum(map(is_voter, cluster.members)) == 3)
    others = [f"m{member}" for member in cluster.members if member != leader and is_voter(member)]
    cluster.stop(*others[:2])
    kv = rpc.KVStub(channel(cluster, leader))

    def publish(key):
        # The topic is new, because a transaction for an existing one would wait for a leader before its commit.
        record = {"key": b".triune/mq/%s/0/k" % key, "value": bytes(MIB - KIB)}
        puts = [{"request_put": {"key": key, "value": b"v"}}, {"request_put": record}]
        return kv.Txn(rpc.TxnRequest(success=puts))

    # The record that crosses the limit is still accepted. Its response waits for the data group, but its key appears.
    redis = redis_client(cluster, leader)
    for number in range(16 + 1):
        key = b"k%d" % number
        call = publish(key)
        await asyncio.to_thread(cluster.until, "it is committed", partial(redis.execute_command, "KV.GET", key))
        call.cancel()
    with rejected("awaiting delivery"):
        await publish(b"more")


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
        text = "j" * (64 * KIB - len(json.dumps([""])) + excess)
        assert (text in page_with("json", json.dumps([text]))) == is_whole

    headers = [word for number in range(1, 22) for word in ("HEADER", f"header-{number}", "v")]
    redis.execute_command("MQ.PRODUCE", "t", "k", "v", *headers)
    assert cluster.page(member, "/topic?name=t").count("header-") == 20
    for _ in range(101):
        redis.xadd("s", {"stream-field": "v"})
    assert cluster.page(member, "/cache?key=s").count("stream-field") == 100


def test_console_has_no_limit_on_partitions_and_offsets(cluster):
    """The names are listed in their order, so the last ones come after 20,000 rows."""
    broker = Broker.start(cluster)
    broker.create(["a", "t"], 10_000)
    broker.create(["very-last"])
    for group in FAMILIES[:2]:
        commit(broker, group, range(10_000), "")
    commit(broker, "the-last-group", [0], "")
    for path, name in ("/topics", "very-last"), ("/consumer-groups", "the-last-group"):
        cluster.until(f"{name} is listed", lambda: name in cluster.page(broker.member, path))


def test_console_scan(single):
    redis = redis_client(single, start(single))
    redis.mset(dict.fromkeys(range(9_900), "v"))
    assert "No key matches." in single.page(0, "/cache?pattern=none*")
    redis.mset(dict.fromkeys(range(12_000), "v"))
    assert "in this part of the database" in single.page(0, "/cache?pattern=none*")


def test_console_events(cluster):
    """Each unreachable source is one event at the leader, and another when that member no longer leads."""
    start(cluster, *(f"--source=s{number}=postgres://u@{HOST}:1/d{number}" for number in range(55)))
    leader = cluster.leader()

    def events():
        status = json.loads(cluster.page(leader, "/api/status"))
        return [event["text"] for event in status["events"] if f"m{leader}" in event["members"]]

    cluster.until("the sources have failed", lambda: sum("source" in text.lower() for text in events()) >= 55)
    others = stop_others(cluster, leader)
    cluster.until("the first event is dropped", lambda: not any("started, version" in text for text in events()))
    assert len(events()) == 100
    for member in others:
        cluster.start(member)


def stop_others(cluster, survivor):
    others = [member for member in cluster.members if member != survivor]
    cluster.stop(*(f"m{member}" for member in others))
    return others


def test_audit_entries_at_shutdown(cluster):
    """Without a quorum, the member prints all waiting entries, which fill several batches here."""
    cluster.start_all()
    redis = redis_client(cluster, 0)
    redis.ping()
    stop_others(cluster, 0)
    for number in range(600):
        redis.client_unblock(1_000 + number)
    cluster.processes["m0"].terminate()
    cluster.processes["m0"].wait(TIMEOUT_SECONDS)
    assert cluster.log("m0").count("the audit log may lack this entry") == 600
    cluster.start_all()


def test_denial_interval(single):
    redis = redis_client(single, start(single)).client()

    def deny(name):
        redis.client_setname(name)
        with rejected("invalid username-password"):
            redis.auth("wrong", "nobody")
        single.until("the denial has an entry", lambda: name in single.page(0, "/api/audit"))

    began = time.monotonic()
    deny("first-client")
    deny("second-client")
    assert time.monotonic() - began >= 5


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
