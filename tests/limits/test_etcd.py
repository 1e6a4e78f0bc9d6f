"""The limits of the key-value store, through gRPC's Python client and the JSON gateway."""

import asyncio
import json
import os
from base64 import b64encode
from contextlib import closing
from http.client import HTTPConnection

import pytest
from aetcd import rpc

from limits.helpers import KIB, MIB, REQUEST_BYTES, await_usage, channel, rejected, start
from support.cluster import TIMEOUT_SECONDS

pytestmark = pytest.mark.long


def puts(keys):
    return rpc.TxnRequest(success=[{"request_put": {"key": key.encode(), "value": b"v"}} for key in keys])


def nested(depth):
    step = {"request_txn": nested(depth - 1)} if depth > 1 else {"request_put": {"key": "a2V5"}}
    return {"success": [step]}


async def try_request_size(cluster, member, size):
    kv = rpc.KVStub(channel(cluster, member))
    value = os.urandom(size - 32)
    await kv.Put(rpc.PutRequest(key=b"k", value=value))
    with rejected("request is too large"):
        await kv.Put(rpc.PutRequest(key=b"k", value=bytes(size)))
    for reader in cluster.members:
        response = await rpc.KVStub(channel(cluster, reader)).Range(rpc.RangeRequest(key=b"k"))
        assert response.kvs[0].value == value


async def test_request_size(cluster):
    await try_request_size(cluster, start(cluster), REQUEST_BYTES)


async def test_largest_request_size(cluster):
    await try_request_size(cluster, start(cluster, "--etcd-request-size-max=64MiB"), 64 * MIB)


async def test_request_allowance(single):
    kv = rpc.KVStub(channel(single, start(single)))
    size = REQUEST_BYTES + 512 * KIB
    await kv.Range(rpc.RangeRequest(key=bytes(size - 4)))
    with rejected("request is too large"):
        await kv.Put(rpc.PutRequest(key=bytes(size - 4)))
    with rejected("RESOURCE_EXHAUSTED"):
        await kv.Range(rpc.RangeRequest(key=bytes(size - 3)))


def test_json(cluster):
    address = cluster.addresses("etcd")[start(cluster)]
    put = {"key": "a2V5", "value": b64encode(bytes(REQUEST_BYTES - 32)).decode()}
    for path, request in ("put", put), ("txn", nested(40)):
        with closing(HTTPConnection(address, timeout=TIMEOUT_SECONDS)) as http:
            http.request("POST", f"/v3/kv/{path}", json.dumps(request).ljust(REQUEST_BYTES * 3 // 2))
            response = http.getresponse()
            assert response.status == 200, response.read()


async def test_operations(cluster):
    kv = rpc.KVStub(channel(cluster, start(cluster)))
    for prefixes in ["k"], ["k", ".triune/cache/0/k", ".triune/mq/t/0/k"]:
        keys = [f"{prefixes[number % len(prefixes)]}{number}" for number in range(129)]
        assert len((await kv.Txn(puts(keys[:128]))).responses) == 128
        with rejected("too many operations"):
            await kv.Txn(puts(keys))


async def test_work(cluster):
    kv = rpc.KVStub(channel(cluster, start(cluster)))
    for batch in range(1_000):
        await kv.Txn(puts(f"k{batch}/{number}" for number in range(100)))

    def write_and_read(keys, **options):
        request = puts(["written"])
        for _ in range(keys // 100_000):
            request.success.add(request_range={"key": b"k", "range_end": b"l", **options})
        return kv.Txn(request)

    assert sum(len(step.response_range.kvs) for step in (await write_and_read(200_000)).responses) == 200_000
    assert (
        sum(step.response_range.count for step in (await write_and_read(6_000_000, count_only=True)).responses)
        == 6_000_000
    )
    with rejected("INVALID_ARGUMENT"):
        await write_and_read(300_000)


async def test_calls(cluster):
    """A call is open from its headers on, so these hold back their messages."""
    member = start(cluster)
    channels = [channel(cluster, member) for _ in range(20)]
    calls = [each.stream_unary("/etcdserverpb.KV/Put")() for each in channels for _ in range(545)]
    await asyncio.to_thread(await_usage, cluster, member, "etcd.calls_max", 10_900)

    async def finish(call):
        await call.write(rpc.PutRequest(key=b"k").SerializeToString())
        await call.done_writing()
        await call

    await asyncio.gather(*map(finish, calls))


async def test_watch_streams(cluster):
    member = start(cluster)
    channels = [channel(cluster, member) for _ in range(99)]
    streams = []
    for each in channels:
        watch = rpc.WatchStub(each).Watch
        streams += [watch() for _ in range(1_000)]
        await streams[-1].write(rpc.WatchRequest(create_request={"key": b"k"}))
        assert (await streams[-1].read()).created
    await asyncio.to_thread(await_usage, cluster, member, "etcd.watch_streams_max", 99_000)
    await rpc.KVStub(channels[0]).Put(rpc.PutRequest(key=b"k"))
    assert (await streams[-1].read()).events


async def test_unread_responses(single):
    """Without its probes, gRPC keeps the flow control windows small, so the responses stay in the member."""
    connection = channel(single, start(single), ("grpc.http2.bdp_probe", 0), ("grpc.http2.lookahead_bytes", KIB))
    kv = rpc.KVStub(connection)
    value = bytes(MIB - KIB)
    await kv.Put(rpc.PutRequest(key=b"k", value=value))
    request = rpc.RangeRequest(key=b"k")
    calls = []
    for _ in range(512):
        calls.append(connection.unary_stream("/etcdserverpb.KV/Range")(request.SerializeToString()))
        await calls[-1].initial_metadata()
    with rejected("too many unread responses"):
        await kv.Range(request)
    for call in calls:
        assert rpc.RangeResponse.FromString(await call.read()).kvs[0].value == value


async def test_range_size(single):
    """The response has nearly 2 GiB, and its keys nearly fill the largest default quota."""
    connection = channel(single, start(single, "--memory-budget=16GiB"))
    kv = rpc.KVStub(connection)
    value = bytes(MIB - KIB)
    for number in range(2_040):
        await kv.Put(rpc.PutRequest(key=b"k%d" % number, value=value))
    request = rpc.RangeRequest(key=b"k", range_end=b"l").SerializeToString()
    size = await connection.unary_unary("/etcdserverpb.KV/Range", response_deserializer=len)(request)
    assert size > 2_040 * len(value)
    with rejected("database space exceeded"):
        for number in range(100):
            await kv.Put(rpc.PutRequest(key=b"more%d" % number, value=value))
