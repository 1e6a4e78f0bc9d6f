"""The limits on consumer groups and share groups."""

import zipfile
from types import new_class

import pytest
from kafka.protocol.admin import DescribeGroupsRequest, IncrementalAlterConfigsRequest
from kafka.protocol.api_message import ApiMessage
from kafka.protocol.consumer import JoinGroupRequest, ListOffsetsRequest, SyncGroupRequest
from kafka.protocol.producer import AddOffsetsToTxnRequest, TxnOffsetCommitRequest

from limits.broker import HOUR_MS, Broker, batch, commit, produce, raise_for_each
from limits.helpers import FAMILIES, KIB, MIB, await_usage, fill, rejected

pytestmark = pytest.mark.long

# kafka-python lacks these messages. It finds a response's class by itself, as long as that class exists.
MESSAGES = {}
SESSION_MS_MAX = 30 * 60_000
GROUP_RESOURCE = 32
REJECT = 3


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


def test_share_members_size(cluster):
    """The limit is lowered to 16 MiB, because these members send no heartbeats and will expire."""
    broker = Broker.start(cluster, "--limit-override=mq.members_bytes_max=16MiB")
    topics = [f"t{number:0248}" for number in range(1_000)]
    fill(lambda group: broker.call(share_join(group, 0, topics)), "COORDINATOR_LOAD_IN_PROGRESS", 70)
    await_usage(cluster, broker.member, "mq.members_bytes_max", 15 * MIB)


def test_offsets_size(cluster):
    broker = Broker.start(cluster)
    broker.create(["t"], 10_000)
    metadata = "m" * 4_096
    with rejected("OFFSET_METADATA_TOO_LARGE"):
        commit(broker, "g", [0], metadata + "m")
    with rejected("INVALID_COMMIT_OFFSET_SIZE"):
        for first in range(0, 8_200, 100):
            commit(broker, "g", range(first, first + 100), metadata)
    await_usage(cluster, broker.member, "mq.offsets_bytes_max", 31 * MIB)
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
    settings = [
        ("share.auto.offset.reset", 0, "earliest"),
        ("share.partition.max.record.locks", 0, "10000"),
        ("errors.deadletterqueue.topic.name", 0, "dead"),
        ("errors.deadletterqueue.copy.record.enable", 0, "true"),
    ]
    raise_for_each(broker.call(IncrementalAlterConfigsRequest[0]([(GROUP_RESOURCE, "g", settings)], False)).responses)
    produce(broker, "t", [batch(b"v", count=10_001)])

    broker.call(share_join("g", "m", ["t"]))
    fetch = share_session("g", "m", [topic], 1)
    fetch.max_records = 10_001
    fetch.max_wait_ms = HOUR_MS
    acquired = broker.call(fetch).responses[0].partitions[0].acquired_records
    assert sum(part.last_offset + 1 - part.first_offset for part in acquired) == 10_000

    rejections = [(topic, [(0, [(0, 9_999, [REJECT])])])]
    acknowledge = MESSAGES["ShareAcknowledgeRequest"][1](
        group_id="g", member_id="m", share_session_epoch=1, topics=rejections
    )
    raise_for_each(broker.call(acknowledge).responses[0].partitions)
    assert broker.call(ListOffsetsRequest[1](-1, [("dead", [(0, -1)])])).topics[0].partitions[0].offset == 10_000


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
