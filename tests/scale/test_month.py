"""A month of ordinary use, compressed, on a member with 1 GiB and without an operator.

At MONTH_PERCENT=100, it has 100,000 short-lived producers, 10,000 abandoned consumer groups and 10 GB of overwrites.
Nothing has time to expire, so it is harder than a real month. A smaller run lowers the limits that it must exceed.
"""

import asyncio
import os
import uuid

import pytest
from aetcd import rpc
from kafka.protocol.consumer import OffsetCommitRequest
from kafka.protocol.producer import InitProducerIdRequest, ProduceRequest

from limits.broker import HOUR_MS, Broker, batch, commit, produce, raise_for_each
from limits.helpers import MIB, channel, redis_client
from support.processes import log

pytestmark = pytest.mark.long

PERCENT = int(os.getenv("MONTH_PERCENT", "5"))
DAYS = 25
PRODUCERS_PER_DAY = 40 * PERCENT
GROUPS_PER_DAY = 4 * PERCENT
OVERWRITES_PER_DAY = 4 * PERCENT
VALUE_BYTES = 1_000_000
PARTITIONS = 10
CONNECTIONS = 40
SMALLER_LIMITS = [
    f"--etcd-quota={max(128 * MIB * PERCENT // 100, 16 * MIB)}",
    f"--limit-override=mq.producer_states_max={2_500 * PERCENT}",
]


def call_all(clients, requests):
    """Sends one request on each connection, and returns the responses."""
    for client, request in zip(clients, requests):
        client.send(request)
    return [client.receive() for client, _ in zip(clients, requests)]


def run_producers(clients):
    """Each connection starts a producer, which writes one record to each partition and ends."""
    producers = call_all(clients, [InitProducerIdRequest[1](None, HOUR_MS)] * len(clients))
    raise_for_each(producers)
    batches = [batch(b"v", producer_id=it.producer_id, producer_epoch=0, base_sequence=0) for it in producers]
    requests = [ProduceRequest[7](None, -1, HOUR_MS, [("t", list(enumerate([it] * PARTITIONS)))]) for it in batches]
    for response in call_all(clients, requests):
        raise_for_each(response.responses[0].partition_responses)


def abandon_groups(clients):
    offsets = [("t", [(partition, 0, "") for partition in range(3)])]
    requests = [OffsetCommitRequest[5](f"cache-refresh-{uuid.uuid4()}", -1, "", offsets) for _ in clients]
    for response in call_all(clients, requests):
        raise_for_each(response.topics[0].partitions)


async def overwrite(kv, value):
    await asyncio.gather(*(kv.Put(rpc.PutRequest(key=b"key-%d" % number, value=value)) for number in range(4)))


async def test_every_store_accepts_writes_after_a_month(new_cluster):
    cluster = new_cluster(proxied=False, size=1)
    broker = Broker.start(cluster, "--memory-budget=1GiB", *(SMALLER_LIMITS if PERCENT < 100 else []))
    broker.create(["t"], PARTITIONS)
    clients = [broker.another() for _ in range(CONNECTIONS)]
    kv = rpc.KVStub(channel(cluster, 0))
    cache = redis_client(cluster, 0)
    value = os.urandom(VALUE_BYTES)

    for day in range(DAYS):
        for _ in range(PRODUCERS_PER_DAY // CONNECTIONS):
            run_producers(clients)
        for _ in range(GROUPS_PER_DAY // 4):
            abandon_groups(clients[:4])
        for _ in range(OVERWRITES_PER_DAY // 4):
            await overwrite(kv, value)
        assert cache.set("day", day)
        produce(broker, "t", [batch(b"v")])
        commit(broker, "payments", [0], "")
        allocated_mib = cluster.metric(0, "triune_memory_allocated_bytes") / MIB
        log(f"day {day + 1}: {allocated_mib:.0f} MiB allocated")

    run_producers(clients)
    commit(broker, "shipping", [1], "")
    await kv.Put(rpc.PutRequest(key=b"new", value=value))
    assert cache.set("new", "v")

    produced = (DAYS * PRODUCERS_PER_DAY + CONNECTIONS) * PARTITIONS + DAYS
    lag = 'kafka_consumergroup_lag_sum{{consumergroup="{}",topic="t"}}'.format
    assert [cluster.metric(0, lag("payments")), cluster.metric(0, lag("shipping"))] == [produced] * 2
    assert cluster.page(0, "/metrics").count("\nkafka_consumergroup_lag_sum{") == DAYS * GROUPS_PER_DAY + 2
    assert cluster.metric(0, "triune_mq_evicted_producer_states_total") > 0
    assert "raising NOSPACE" not in cluster.log("m0")
    quota = cluster.metric(0, 'triune_limit_max{limit="etcd.quota"}')
    cluster.until("the history fits", lambda: cluster.metric(0, 'triune_limit_used{limit="etcd.quota"}') < 0.8 * quota)
