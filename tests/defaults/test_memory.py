"""No read takes a member beyond its memory budget, and a client that does not read delays the others only briefly."""

import asyncio
import json
import os
import socket
import time
import urllib.request
from base64 import b64encode
from concurrent.futures import ThreadPoolExecutor

import grpc
import pytest
from aetcd import rpc
from redis import ResponseError

from defaults.helpers import MIB, redis_of, start_one
from support import HOST
from support.processes import proc_field

pytestmark = pytest.mark.gate

EVERYTHING = {"key": b"k", "range_end": b"l"}


def connect_kv(cluster):
    options = [("grpc.max_receive_message_length", -1), ("grpc.use_local_subchannel_pool", 1)]
    return rpc.KVStub(grpc.aio.insecure_channel(cluster.addresses("etcd")[0], options=options))


async def start_with_pairs(new_cluster, budget_mib, data_mib, *flags):
    cluster = start_one(new_cluster, f"--memory-budget={budget_mib}MiB", *flags)
    kv = connect_kv(cluster)
    for key in range(data_mib * 2):
        await kv.Put(rpc.PutRequest(key=b"k%d" % key, value=os.urandom(MIB // 2)))
    return cluster


def peak_mib(cluster):
    peak = proc_field(cluster.processes["m0"].pid, "status", "VmHWM") >> 10
    print(f"the peak is {peak} MiB")
    return peak


async def count_pairs(kv, how):
    if how in ("txn", "write"):
        put = [{"request_put": {"key": b"w"}}] if how == "write" else []
        response = await kv.Txn(rpc.TxnRequest(success=[{"request_range": EVERYTHING}, *put]))
        return len(response.responses[0].response_range.kvs)
    order = {"sort_target": "VALUE", "sort_order": "DESCEND"} if how == "sorted" else {}
    return len((await kv.Range(rpc.RangeRequest(**EVERYTHING, **order))).kvs)


@pytest.mark.parametrize("how", ["range", "txn", "write", "sorted"])
async def test_one_client_lists_a_prefix_many_times_at_once(new_cluster, how):
    cluster = await start_with_pairs(new_cluster, 512, 20)
    kv = connect_kv(cluster)
    calls = 100 if how == "range" else 30
    assert await asyncio.gather(*(count_pairs(kv, how) for _ in range(calls))) == [40] * calls
    assert peak_mib(cluster) < 512


async def test_many_clients_list_a_nearly_full_store_while_writes_go_on(new_cluster):
    cluster = await start_with_pairs(new_cluster, 1024, 100)
    lists = asyncio.gather(*(count_pairs(connect_kv(cluster), "range") for _ in range(30)))
    writer = connect_kv(cluster)
    while not lists.done():
        await writer.Put(rpc.PutRequest(key=b"w", value=bytes(10_000), prev_kv=True))
        assert len((await writer.Range(rpc.RangeRequest(key=b"w"))).kvs) == 1
        await asyncio.sleep(0.05)
    assert await lists == [200] * 30
    assert peak_mib(cluster) < 1024


async def test_a_list_that_cannot_fit_is_refused_with_the_remedy(new_cluster):
    kv = connect_kv(await start_with_pairs(new_cluster, 512, 8, "--limit-override=node.response_bytes_max=8MiB"))
    with pytest.raises(grpc.RpcError, match="set a limit") as error:
        await count_pairs(kv, "range")
    assert error.value.code() == grpc.StatusCode.RESOURCE_EXHAUSTED
    assert len((await kv.Range(rpc.RangeRequest(**EVERYTHING, limit=5))).kvs) == 5


async def test_a_client_that_has_stopped_reading_is_disconnected_when_another_waits(new_cluster):
    cluster = await start_with_pairs(new_cluster, 512, 12, "--limit-override=node.response_bytes_max=72MiB")
    body = json.dumps({name: b64encode(key).decode() for name, key in EVERYTHING.items()}).encode()
    with socket.create_connection((HOST, cluster.ports[0]["etcd"])) as stalled:
        stalled.sendall(b"POST /v3/kv/range HTTP/1.1\r\nHost: x\r\nContent-Length: %d\r\n\r\n%s" % (len(body), body))
        stalled.recv(1)
        with urllib.request.urlopen(f"http://{cluster.addresses('etcd')[0]}/v3/kv/range", body, 50) as response:
            assert len(json.load(response)["kvs"]) == 24
        assert len(stalled.makefile("rb").read()) < 12 * MIB


@pytest.mark.parametrize("clients", [1, 10])
def test_a_reply_that_repeats_a_large_value_is_refused(new_cluster, clients):
    cluster = start_one(new_cluster, "--memory-budget=1GiB")
    redis_of(cluster).set("k", os.urandom(10 * MIB))

    def read(_):
        redis = redis_of(cluster)
        with pytest.raises(ResponseError, match="LIMIT"):
            redis.mget(["k"] * 50)
        with pytest.raises(ResponseError, match="LIMIT"):
            redis.eval("return redis.call('MGET', unpack(KEYS))", 50, *["k"] * 50)

    with ThreadPoolExecutor(clients) as threads:
        list(threads.map(read, range(clients)))
    assert len(redis_of(cluster).mget(["k"] * 5)) == 5
    assert peak_mib(cluster) < 1024


def test_a_request_that_announces_too_much_is_refused_before_it_arrives(new_cluster):
    cluster = start_one(new_cluster, "--memory-budget=1GiB")
    with socket.create_connection((HOST, cluster.ports[0]["redis"]), timeout=30) as client:
        replies = client.makefile("rb")
        client.sendall(b"MULTI\r\n*5\r\n$3\r\nSET\r\n$1\r\nk\r\n$%d\r\n" % (200 * MIB))
        assert replies.readline() == b"+OK\r\n"
        assert replies.readline().startswith(b"-LIMIT request is too large")
        client.sendall(b"PING\r\n" * (200 * MIB // 6) + b"xx\r\n$2\r\nEX\r\n$2\r\n10\r\nEXEC\r\nPING\r\n")
        assert replies.readline().startswith(b"-EXECABORT")
        assert replies.readline() == b"+PONG\r\n"
    assert peak_mib(cluster) < 200


def test_hot_keys_survive_a_flood_of_new_ones(new_cluster):
    redis = redis_of(start_one(new_cluster, "--maxmemory=4MiB", "--maxmemory-policy=allkeys-lru"))
    hot = [f"hot{number}" for number in range(50)]
    redis.mset(dict.fromkeys(hot, bytes(1000)))
    # Each round adds a fifteenth of the cache.
    for number in range(50):
        for part in range(25):
            redis.mset({f"{number}:{part}:{key}": bytes(1000) for key in range(10)})
        time.sleep(0.1)
        assert None not in redis.mget(hot), f"round {number}"
    assert redis.info()["evicted_keys"] > 5_000
