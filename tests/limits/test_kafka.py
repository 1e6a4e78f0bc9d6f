"""The limits on Kafka's requests, topics, producers and transactions."""

import os

import pytest
from kafka import KafkaConsumer, KafkaProducer, TopicPartition
from kafka.protocol.admin import AlterClientQuotasRequest
from kafka.protocol.consumer import FetchRequest, OffsetFetchRequest
from kafka.protocol.metadata import MetadataRequest
from kafka.protocol.parser import KafkaProtocol
from kafka.protocol.producer import (
    AddOffsetsToTxnRequest,
    AddPartitionsToTxnRequest,
    EndTxnRequest,
    InitProducerIdRequest,
    ProduceRequest,
)

from limits.broker import HOUR_MS, Broker, batch, produce, raise_for, raise_for_each
from limits.helpers import FAMILIES, KIB, MIB, await_usage, rejected
from support.cluster import TIMEOUT_SECONDS

pytestmark = pytest.mark.long

LARGEST_BATCHES = [("max.message.bytes", str(32 * MIB))]
GZIP = 1


def test_batch_size(cluster):
    broker = Broker.start(cluster)
    servers = cluster.addresses("kafka")
    for topic, size, settings in ("default", 1_048_588, []), ("largest", 32 * MIB, LARGEST_BATCHES):
        broker.create([topic], 1, settings)
        # The rest is for the headers of the batch and the record.
        value = os.urandom(size - 74)
        producer = KafkaProducer(bootstrap_servers=servers, max_request_size=64 * MIB)
        producer.send(topic, value).get(TIMEOUT_SECONDS)
        producer.close()
        consumer = KafkaConsumer(
            bootstrap_servers=servers, auto_offset_reset="earliest", consumer_timeout_ms=TIMEOUT_SECONDS * 1000
        )
        consumer.assign([TopicPartition(topic, 0)])
        assert next(consumer).value == value
        consumer.close()
        with rejected("TOO_LARGE"):
            produce(broker, topic, [batch(value + b"more")])


def test_decompressed_size(cluster):
    broker = Broker.start(cluster)
    broker.create(["t"], 18)
    largest = batch(bytes(32 * MIB - 74), GZIP)
    produce(broker, "t", [largest] * 16)
    # The batch that crosses the limit is still accepted.
    with rejected("TOO_LARGE"):
        produce(broker, "t", [largest] * 18)
    with rejected("TOO_LARGE"):
        produce(broker, "t", [batch(bytes(32 * MIB), GZIP)])


def test_request_size(cluster):
    broker = Broker.start(cluster)
    broker.create(["t"], 100)
    produce(broker, "t", [batch(bytes(MIB - 100))] * 100)


def test_large_requests(single):
    """Their topic does not exist, because a request must arrive within 30 s however slow the disk is."""
    broker = Broker.start(single)
    request = ProduceRequest[7](None, -1, HOUR_MS, [("t", [(0, batch(bytes(16 * MIB - KIB)))])])
    clients = [broker.another() for _ in range(16)]
    frames = [client.encode(request) for client in clients]
    for client, frame in zip(clients, frames):
        client.socket.sendall(frame[:-1])
    await_usage(single, 0, "kafka.large_requests_bytes_max", 255 * MIB)
    for client, frame in zip(clients, frames):
        client.socket.sendall(frame[-1:])
    for client in clients:
        with rejected("UNKNOWN_TOPIC_OR_PARTITION"):
            raise_for_each(client.receive().responses[0].partition_responses)


def test_request_elements(cluster):
    broker = Broker.start(cluster)
    response = broker.call(OffsetFetchRequest[5]("g", [("t", list(range(99_999)))]))
    assert len(response.topics[0].partitions) == 99_999
    with rejected("the connection is closed"):
        broker.call(OffsetFetchRequest[5]("g", [("t", list(range(100_000)))]))


def test_fetch_size(cluster):
    broker = Broker.start(cluster)
    broker.create(["t"])
    records = batch(bytes(MIB - KIB))
    for _ in range(18):
        produce(broker, "t", [records])
    response = broker.call(FetchRequest[4](-1, 0, 1, 64 * MIB, 0, [("t", [(0, 0, 64 * MIB)])]))
    assert len(response.responses[0].partitions[0].records) == 16 * len(records)


def test_unsent_fetch_responses(single):
    broker = Broker.start(single)
    broker.create(["t"])
    records = batch(bytes(MIB - KIB))
    for _ in range(16):
        produce(broker, "t", [records])
    request = FetchRequest[4](-1, 0, 1, 16 * MIB, 0, [("t", [(0, 0, 16 * MIB)])])
    clients = [broker.another() for _ in range(16)]
    for client in clients:
        client.send(request)
    await_usage(single, 0, "node.response_bytes_max", 255 * MIB)
    for client in clients:
        assert len(client.receive().responses[0].partitions[0].records) == 16 * len(records)


def test_waiting_fetches(single):
    """The limit is enough for 17 of these fetches. They take turns, although each asks to wait for an hour."""
    broker = Broker.start(single)
    topic = "t" * 249
    broker.create([topic], 10_000)
    request = FetchRequest[4](-1, HOUR_MS, 1, MIB, 0, [(topic, [(number, 0, MIB) for number in range(10_000)])])
    clients = [broker.another() for _ in range(8 * 17)]
    frames = [client.encode(request) for client in clients]
    for client, frame in zip(clients, frames):
        client.socket.sendall(frame)
    await_usage(single, 0, "kafka.fetch_requests_bytes_max", 128 * MIB)
    for client in clients:
        raise_for_each(client.receive().responses[0].partitions)


def test_partitions(cluster):
    broker = Broker.start(cluster)
    with rejected("INVALID_PARTITIONS"):
        broker.create(["t"], 10_001)
    broker.create(FAMILIES, 10_000)
    assert sum(len(topic.partitions) for topic in broker.call(MetadataRequest[4](FAMILIES)).topics) == 100_000
    with rejected("POLICY_VIOLATION"):
        broker.create(["t"])


def test_delay_partitions(cluster):
    broker = Broker.start(cluster)
    broker.create(["t"])
    broker.create(FAMILIES, 100, [("triune.delay.target", "t")])
    with rejected("POLICY_VIOLATION"):
        broker.create(["more"], 1, [("triune.delay.target", "t")])


def test_topic_copies(cluster):
    cluster.start_all(data_groups=256)
    broker = Broker(cluster, cluster.leader())
    # Together they are 1,945.
    for family, count in zip(FAMILIES, [1_700, 220, 22, 2, 1]):
        # A request waits until every group has its topics, so a large one can time out.
        for first in range(0, count, 50):
            broker.create(f"{family}-{number}" for number in range(first, min(first + 50, count)))
    with rejected("POLICY_VIOLATION"):
        broker.create(["more"])


def test_client_quotas(cluster):
    broker = Broker.start(cluster)

    def set_quotas(clients):
        entries = [([("client-id", str(client))], [("producer_byte_rate", 1e6, False)]) for client in clients]
        raise_for_each(broker.call(AlterClientQuotasRequest[0](entries, False)).entries)

    set_quotas(range(10_000))
    with rejected("POLICY_VIOLATION"):
        set_quotas(["more"])


def test_measured_clients(single):
    """Each client fetches its quota of an hour, so the member keeps its rate. One that shared a rate would wait."""
    broker = Broker.start(single)
    broker.create(["t"])
    produce(broker, "t", [batch(bytes(3_600))])
    default_quota = ([("client-id", None)], [("consumer_byte_rate", 1.0, False)])
    raise_for_each(broker.call(AlterClientQuotasRequest[0]([default_quota], False)).entries)

    def is_throttled(number):
        broker.protocol = KafkaProtocol(client_id=str(number))
        return broker.call(FetchRequest[4](-1, 0, 1, MIB, 0, [("t", [(0, 0, MIB)])])).throttle_time_ms > 0

    single.until("the quota applies", lambda: is_throttled(0))
    assert all(map(is_throttled, range(1, 10_000)))
    await_usage(single, 0, "kafka.quota_clients_max", 10_000)


def test_producer_states(cluster):
    broker = Broker.start(cluster)
    broker.create(FAMILIES, 1_000)
    for _ in range(101):
        producer_id, epoch = broker.producer()
        first = batch(b"v", producer_id=producer_id, producer_epoch=epoch, base_sequence=0)
        for topic in FAMILIES:
            produce(broker, topic, [first] * 1_000)
    assert cluster.metric(broker.member, "triune_mq_producer_states") == 1_000_000


def test_transactional_ids(cluster):
    broker = Broker.start(cluster)
    with rejected("INVALID_REQUEST"):
        broker.producer("x" * (KIB + 1))
    with rejected("INVALID_TRANSACTION_TIMEOUT"):
        broker.producer("x", HOUR_MS + 1)
    # An id of 1 KiB counts 17 times.
    clients = [(broker.another(), family) for family in FAMILIES * 20]
    for turn in range(291):
        for number, (client, family) in enumerate(clients):
            client.send(InitProducerIdRequest[1](f"{family}-{turn}-{number}-".ljust(KIB, "0"), HOUR_MS))
        raise_for_each(client.receive() for client, _ in clients)
    await_usage(cluster, broker.member, "mq.transactional_ids_max", 989_400)


def test_transaction_partitions(cluster):
    broker = Broker.start(cluster)
    broker.create(["t"], 10_000)

    def begin(name, partitions):
        transaction = (name, *broker.producer(name))
        response = broker.call(AddPartitionsToTxnRequest[1](*transaction, [("t", list(range(partitions)))]))
        for result in response.results_by_topic_v3_and_below[0].results_by_partition:
            raise_for(result.partition_error_code)
        return transaction

    first = begin("first", 10_000)
    with rejected("POLICY_VIOLATION"):
        broker.call(AddOffsetsToTxnRequest[1](*first, "g"))
    for name in [*(f"many-{number}" for number in range(14)), *FAMILIES]:
        begin(name, 10_000)
    with rejected("COORDINATOR_LOAD_IN_PROGRESS"):
        begin("more", 1)
    broker.call(EndTxnRequest[1](*first, True))
