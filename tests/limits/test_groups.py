"""The limits on consumer groups and share groups."""

import itertools
import time
import zipfile
from types import new_class

import pytest
from kafka.protocol.admin import DescribeGroupsRequest, IncrementalAlterConfigsRequest
from kafka.protocol.api_message import ApiMessage
from kafka.protocol.consumer import FetchRequest, JoinGroupRequest, ListOffsetsRequest, SyncGroupRequest
from kafka.protocol.producer import AddOffsetsToTxnRequest, TxnOffsetCommitRequest

from limits.broker import HOUR_MS, Broker, batch, commit, produce, raise_for_each
from limits.helpers import FAMILIES, KIB, MIB, await_usage, fill, rejected

pytestmark = pytest.mark.long

# kafka-python lacks these messages. It finds a response's class by itself, as long as that class exists.
MESSAGES = {}
SESSION_MS_MAX = 30 * 60_000
GROUP_RESOURCE = 32
RELEASE = 2
REJECT = 3
DEAD_LETTERS = {"errors.deadletterqueue.topic.name": "dead", "errors.deadletterqueue.copy.record.enable": "true"}
MOST_LOCKS = {"share.partition.max.record.locks": 10_000}


@pytest.fixture(scope="module", autouse=True)
def _messages(kafka_jars, tmp_path_factory):
    """Fills MESSAGES from the schemas in the Java client, which kafka-python loads as package resources."""
    directory = tmp_path_factory.mktemp("schemas")
    [jar] = kafka_jars.glob("kafka-clients-*.jar")
    with zipfile.ZipFile(jar) as files:
        files.extractall(directory / "java_client", [it for it in files.namelist() if it.startswith("common/message/")])
    with pytest.MonkeyPatch.context() as patch:
        patch.syspath_prepend(directory)
        for api in "ConsumerGroupHeartbeat", "ShareGroupHeartbeat", "ShareFetch", "ShareAcknowledge":
            for name in f"{api}Request", f"{api}Response":
                MESSAGES[name] = new_class(name, (ApiMessage,), {"load_json": "java_client.common.message"})


def join(group, instance="i", protocol="range", metadata=b"", session_ms=SESSION_MS_MAX):
    return JoinGroupRequest[5](group, session_ms, HOUR_MS, "", instance, "test", [(protocol, metadata)])


def consumer_join(group, member, **subscription):
    request = MESSAGES["ConsumerGroupHeartbeatRequest"][1]
    return request(
        group_id=group, member_id=str(member), rebalance_timeout_ms=HOUR_MS, topic_partitions=[], **subscription
    )


def share_join(group, member, topics):
    return MESSAGES["ShareGroupHeartbeatRequest"][1](
        group_id=group, member_id=str(member), subscribed_topic_names=topics
    )


def share_session(group, member, topic_ids, partitions):
    topics = [(topic_id, [(number, []) for number in range(partitions)]) for topic_id in topic_ids]
    return MESSAGES["ShareFetchRequest"][1](group_id=group, member_id=str(member), topics=topics)


def configure(broker, group, settings):
    changes = [(name, 0, str(value)) for name, value in settings.items()]
    raise_for_each(broker.call(IncrementalAlterConfigsRequest[0]([(GROUP_RESOURCE, group, changes)], False)).responses)


class ShareConsumer:
    """The only member of a share group. It reads the topic `t` from its start, and nothing expires for an hour."""

    def __init__(self, broker, topic_id, settings, group="g", partitions=1):
        timeouts = {"share.session.timeout.ms": HOUR_MS, "share.record.lock.duration.ms": HOUR_MS}
        configure(broker, group, {"share.auto.offset.reset": "earliest", **timeouts, **settings})
        broker.call(share_join(group, "m", ["t"]))
        self.broker = broker.another()
        self.topic_id = topic_id
        self.group = group
        self.partitions = partitions
        self.epochs = itertools.count()

    def acquire(self):
        """Returns the number of records that one fetch locks."""
        request = share_session(self.group, "m", [self.topic_id], self.partitions)
        request.share_session_epoch = next(self.epochs)
        request.max_records = 10_001
        request.max_wait_ms = HOUR_MS
        partitions = [partition for topic in self.broker.call(request).responses for partition in topic.partitions]
        return sum(part.last_offset + 1 - part.first_offset for it in partitions for part in it.acquired_records)

    def acknowledge(self, first, last, outcome):
        topics = [(self.topic_id, [(0, [(first, last, [outcome])])])]
        request = MESSAGES["ShareAcknowledgeRequest"][1](
            group_id=self.group, member_id="m", share_session_epoch=next(self.epochs), topics=topics
        )
        raise_for_each(self.broker.call(request).responses[0].partitions)


def count_dead_letters(broker):
    return broker.call(ListOffsetsRequest[1](-1, [("dead", [(0, -1)])])).topics[0].partitions[0].offset


def test_settings(single):
    broker = Broker.start(single)
    for name, lowest, highest in [
        ("share.record.lock.duration.ms", 1_000, HOUR_MS),
        ("share.delivery.count.limit", 2, 25),
        ("share.partition.max.record.locks", 100, 10_000),
        ("share.heartbeat.interval.ms", 500, 15_000),
        ("share.session.timeout.ms", 20_000, HOUR_MS),
        ("consumer.session.timeout.ms", 45_000, 60_000),
        ("consumer.heartbeat.interval.ms", 5_000, 15_000),
    ]:
        for value in lowest, highest:
            configure(broker, "g", {name: value})
        for value in lowest - 1, highest + 1:
            with rejected("INVALID_CONFIG"):
                configure(broker, "g", {name: value})


def test_fields(cluster):
    broker = Broker.start(cluster)
    broker.call(join("g" * KIB, instance="i" * 249, protocol="p" * 249))
    broker.call(join("short", session_ms=6_000))
    broker.call(join("large", metadata=bytes(4 * MIB - KIB)))
    broker.call(consumer_join("pattern", 0, subscribed_topic_regex="(a)" * 255))
    # Each letter takes 32 bytes when compiled.
    broker.call(consumer_join("long-pattern", 0, subscribed_topic_regex="a" * 8_100))
    broker.call(share_join("share", 0, [f"t{number}" for number in range(1_000)]))
    for error, request in [
        ("INVALID_GROUP_ID", join("g" * (KIB + 1))),
        ("INCONSISTENT_GROUP_PROTOCOL", join("g", instance="i" * 250)),
        ("INCONSISTENT_GROUP_PROTOCOL", join("g", protocol="p" * 250)),
        ("INVALID_SESSION_TIMEOUT", join("g", session_ms=5_999)),
        ("INVALID_SESSION_TIMEOUT", join("g", session_ms=SESSION_MS_MAX + 1)),
        ("INVALID_REQUEST", join("g", metadata=bytes(4 * MIB))),
        ("INVALID_REGULAR_EXPRESSION", consumer_join("g", 0, subscribed_topic_regex="(a)" * 256)),
        ("INVALID_REGULAR_EXPRESSION", consumer_join("g", 0, subscribed_topic_regex="a" * 8_200)),
        ("INVALID_REQUEST", share_join("g", 0, [f"t{number}" for number in range(1_001)])),
    ]:
        with rejected(error):
            broker.call(request)


def test_classic_members(cluster):
    """The most members, with nearly 64 MiB together, complete a rebalance."""
    broker = Broker.start(cluster)
    leader = broker.call(join("g"))
    others = [broker.another() for _ in range(999)]
    for number, other in enumerate(others):
        other.send(join("g", instance=str(number), metadata=bytes(64 * KIB)))
    cluster.until(
        "all have joined", lambda: len(broker.call(DescribeGroupsRequest[0](["g"])).groups[0].members) == 1_000
    )
    with rejected("GROUP_MAX_SIZE_REACHED"):
        broker.call(join("g", instance="more"))
    again = join("g")
    again.member_id = leader.member_id
    leader = broker.call(again)
    assert len(leader.members) == 1_000
    raise_for_each(other.receive() for other in others)
    assignments = [(member.member_id, b"part") for member in leader.members]
    assert (
        broker.call(SyncGroupRequest[3]("g", leader.generation_id, leader.member_id, "i", assignments)).assignment
        == b"part"
    )


def join_all(broker, requests):
    """Sends them concurrently, because these members send no heartbeats and will expire."""
    clients = [broker.another() for _ in requests]
    for client, request in zip(clients, requests):
        client.send(request)
    raise_for_each(client.receive() for client in clients)


def test_consumer_members(cluster):
    broker = Broker.start(cluster)
    topics = [f"t{number}" for number in range(2_000)]
    broker.create(topics)
    # The most members, and the most pairs of a member and a topic.
    for group, members, subscription in ("members", 1_000, topics[:1]), ("pairs", 50, topics):
        join_all(
            broker, [consumer_join(group, member, subscribed_topic_names=subscription) for member in range(members)]
        )
        with rejected("GROUP_MAX_SIZE_REACHED"):
            broker.call(consumer_join(group, "more", subscribed_topic_names=topics[:1]))


def test_share_members(cluster):
    broker = Broker.start(cluster)
    broker.create(["t"])
    join_all(broker, [share_join("g", member, ["t"]) for member in range(1_000)])
    with rejected("GROUP_MAX_SIZE_REACHED"):
        broker.call(share_join("g", "more", ["t"]))


def test_members_size(cluster):
    broker = Broker.start(cluster)
    fill(lambda group: broker.call(join(group, metadata=bytes(MIB))), "COORDINATOR_LOAD_IN_PROGRESS", 256)
    await_usage(cluster, broker.member, "mq.members_bytes_max", 254 * MIB)


def test_share_members_size(single):
    broker = Broker.start(single)
    topics = [f"t{number:0248}" for number in range(1_000)]
    for group in FAMILIES:
        configure(broker, group, {"share.session.timeout.ms": HOUR_MS})
    # Three share groups reach their own limit, and three more the shared one.
    for group, error in zip(FAMILIES, ["GROUP_MAX_SIZE_REACHED"] * 3 + ["COORDINATOR_LOAD_IN_PROGRESS"] * 3):
        with rejected(error):
            for member in range(280):
                broker.call(share_join(group, member, topics))
    await_usage(single, 0, "mq.members_bytes_max", 254 * MIB)


def test_offsets_size(cluster):
    broker = Broker.start(cluster)
    broker.create(["t", "u"], 10_000)
    metadata = "m" * 4_096
    with rejected("OFFSET_METADATA_TOO_LARGE"):
        commit(broker, "g", [0], metadata + "m")
    with rejected("INVALID_COMMIT_OFFSET_SIZE"):
        for topic, first in itertools.product("tu", range(0, 8_200, 100)):
            commit(broker, "g", range(first, first + 100), metadata, topic)
    await_usage(cluster, broker.member, "mq.offsets_bytes_max", 63 * MIB)
    fill(lambda group: commit(broker, group, range(100), metadata), "COORDINATOR_LOAD_IN_PROGRESS", 250)
    await_usage(cluster, broker.member, "mq.offsets_bytes_max", 127 * MIB)


def test_pending_offsets(cluster):
    broker = Broker.start(cluster)
    broker.create(["t"])

    def send_offset(name):
        producer = broker.producer(name)
        broker.call(AddOffsetsToTxnRequest[1](name, *producer, "g"))
        raise_for_each(
            broker.call(TxnOffsetCommitRequest[1](name, "g", *producer, [("t", [(0, 0, "")])])).topics[0].partitions
        )

    for number in range(16):
        send_offset(str(number))
    with rejected("INVALID_COMMIT_OFFSET_SIZE"):
        send_offset("more")


def test_locks_and_dead_letters(cluster):
    """A consumer locks the most records, and rejects them at once. Their dead letters need ten log entries."""
    broker = Broker.start(cluster)
    [topic] = broker.create(["t"])
    broker.create(["dead"], 1, [("errors.deadletterqueue.group.enable", "true")])
    produce(broker, "t", [batch(b"v", count=10_001)])
    consumer = ShareConsumer(broker, topic, MOST_LOCKS | DEAD_LETTERS)
    assert consumer.acquire() == 10_000
    consumer.acknowledge(0, 9_999, REJECT)
    assert count_dead_letters(broker) == 10_000


def test_deliveries(single):
    broker = Broker.start(single)
    [topic] = broker.create(["t"])
    broker.create(["dead"], 1, [("errors.deadletterqueue.group.enable", "true")])
    produce(broker, "t", [batch(b"v")])
    consumer = ShareConsumer(broker, topic, {"share.delivery.count.limit": 25} | DEAD_LETTERS)
    for _ in range(25):
        assert consumer.acquire() == 1
        consumer.acknowledge(0, 0, RELEASE)
    assert count_dead_letters(broker) == 1


def test_dead_letter_copies(single):
    """The first two records are in one batch, so their copies fill one log entry. The third is too large to copy."""
    broker = Broker.start(single)
    settings = [("max.message.bytes", str(4 * MIB)), ("errors.deadletterqueue.group.enable", "true")]
    [topic] = broker.create(["t"], 1, settings)
    broker.create(["dead"], 1, settings)
    value = b"v" * (MIB - KIB)
    produce(broker, "t", [batch(value, count=2)])
    produce(broker, "t", [batch(b"v" * (MIB + KIB))])
    consumer = ShareConsumer(broker, topic, DEAD_LETTERS)
    assert [consumer.acquire(), consumer.acquire()] == [2, 1]
    consumer.acknowledge(0, 2, REJECT)
    assert count_dead_letters(broker) == 3
    response = broker.call(FetchRequest[4](-1, 0, 1, 4 * MIB, 0, [("dead", [(0, 0, 4 * MIB)])]))
    assert bytes(response.responses[0].partitions[0].records).count(value) == 2


def test_share_fetch_size(single):
    broker = Broker.start(single)
    [topic] = broker.create(["t"])
    for _ in range(18):
        produce(broker, "t", [batch(bytes(64 * KIB - 100))])
    assert ShareConsumer(broker, topic, {}).acquire() == 16


def test_share_poll(single):
    """The poll asks to wait for an hour."""
    broker = Broker.start(single)
    [topic] = broker.create(["t"])
    consumer = ShareConsumer(broker, topic, {})
    began = time.monotonic()
    assert consumer.acquire() == 0
    assert time.monotonic() - began >= 10


def test_records_in_flight(single):
    """At 64 bytes each, the records of these share groups nearly fill 128 MiB."""
    broker = Broker.start(single)
    [topic] = broker.create(["t"], 52)
    produce(broker, "t", [batch(b"v", count=10_000)] * 52)
    for group, partitions in zip(FAMILIES, [52, 52, 52, 46, 5]):
        consumer = ShareConsumer(broker, topic, MOST_LOCKS, group, partitions)
        remaining = partitions * 10_000
        while remaining:
            acquired = consumer.acquire()
            assert acquired >= 10_000
            remaining -= acquired
    await_usage(single, 0, "mq.offsets_bytes_max", 126 * MIB)


def test_share_sessions(cluster):
    broker = Broker.start(cluster)
    topic = broker.create(["t"])
    with rejected("SHARE_SESSION_LIMIT_REACHED"):
        broker.another().call(share_session("g", "unknown", topic, 1 + 101))
    for member in range(4):
        broker.call(share_session("g", member, topic, 1 + 100))
    with rejected("SHARE_SESSION_LIMIT_REACHED"):
        broker.call(share_session("g", "more", topic, 1))

    wide = broker.create(FAMILIES[:6], 10_000)
    broker.another().call(share_session("g", "wide", wide[:5], 10_000))
    with rejected("SHARE_SESSION_LIMIT_REACHED"):
        broker.another().call(share_session("g", "wider", wide, 8_334))


def test_share_sessions_size(cluster):
    broker = Broker.start(cluster)
    topic = broker.create(["t"])
    clients = []

    def open_sessions(group):
        clients.append(broker.another())
        for member in range(4):
            clients[-1].call(share_session(group, member, topic, 1))

    fill(open_sessions, "SHARE_SESSION_LIMIT_REACHED", 5_200)
    await_usage(cluster, broker.member, "kafka.share_sessions_bytes_max", 99 * MIB)
