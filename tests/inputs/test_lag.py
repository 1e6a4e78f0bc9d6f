"""The command, the metrics and the console show the same lag, and a group with unread records never looks caught up."""

import json
import re
import time

import pytest
from confluent_kafka import Consumer, Producer, ShareConsumer, TopicPartition
from confluent_kafka.admin import AdminClient

from inputs.helpers import command, get, succeed

pytestmark = pytest.mark.gate


@pytest.fixture(params=[0, 1], ids=["group 0", "data group"])
def member(member, request):
    member.add_data_groups(request.param)
    succeed(member, "topic create t --partitions=2")
    return member


def servers(member):
    return {"bootstrap.servers": member.addresses("kafka")[0]}


def fill(member, partition, count):
    succeed(member, f"produce t --partition={partition}", input="record\n" * count)


def commit(member, offset):
    consumer = Consumer(servers(member) | {"group.id": "g"})
    consumer.commit(offsets=[TopicPartition("t", 0, offset)], asynchronous=False)
    consumer.close()


def described(member):
    return json.loads(succeed(member, "consumer-group describe g --json"))


def figure(member, label):
    found = re.search(f"<dt>{label}</dt><dd>([^<]*)", get(member, "/consumer-group?id=g")[1])
    return found and found[1]


def check_lag(member, expected):
    """`expected` has the committed offset and the lag of each partition."""
    assert [(row["committed"], row["lag"]) for row in described(member)["offsets"]] == expected
    total = sum(lag for _, lag in expected)
    series = {'kafka_consumergroup_lag_sum{consumergroup="g",topic="t"}': total}
    for partition, (committed, lag) in enumerate(expected):
        labels = f'{{consumergroup="g",partition="{partition}",topic="t"}}'
        series[f"kafka_consumergroup_lag{labels}"] = lag
        series[f"kafka_consumergroup_current_offset{labels}"] = -1 if committed is None else committed
    member.until("the metrics agree", lambda: {name: member.metric(0, name) for name in series} == series)
    member.until("the console agrees", lambda: figure(member, "Lag") == f"{total:,}")
    never = get(member, "/consumer-group?id=g")[1].count("never committed")
    assert never == sum(committed is None for committed, _ in expected)


def test_a_partition_without_a_commit_counts(member):
    for partition in 0, 1:
        fill(member, partition, 500)
    commit(member, 500)
    check_lag(member, [(500, 0), (None, 500)])


def test_a_member_that_has_never_committed_has_lag_and_keeps_its_group(member):
    fill(member, 1, 5000)
    consumer = Consumer(servers(member) | {"group.id": "g", "enable.auto.commit": False})
    consumer.subscribe(["t"])
    member.until("the partitions are assigned", lambda: (consumer.poll(0.1), consumer.assignment())[1])
    check_lag(member, [(None, 0), (None, 5000)])
    assert "has active members" in command(member, "consumer-group delete g").stderr
    consumer.close()


def test_deleted_records_are_no_lag(member):
    fill(member, 0, 100)
    commit(member, 10)
    admin = AdminClient(servers(member))
    for deleted in admin.delete_records([TopicPartition("t", 0, 100)]).values():
        deleted.result()
    check_lag(member, [(10, 0), (None, 0)])
    assert described(member)["deleted_unread"] == 90
    assert figure(member, "Deleted unread") == "90"
    assert member.metric(0, 'triune_mq_deleted_unread_records{consumergroup="g",topic="t"}') == 90


def test_the_age_is_that_of_the_oldest_unread_record(member):
    producer, now_ms = Producer(servers(member) | {"linger.ms": 60_000}), int(time.time() * 1000)
    for hours in range(100, 0, -1):
        producer.produce("t", "record", partition=0, timestamp=now_ms - hours * 3_600_000 - 60_000)
    producer.flush()
    commit(member, 90)
    member.until("the console has the lag", lambda: figure(member, "Lag") == "10")
    assert figure(member, "Age of the lag") == "10 h"


def test_delete_a_group(member):
    commit(member, 0)
    succeed(member, "consumer-group alter jobs --set=share.auto.offset.reset=earliest")
    fill(member, 0, 1)
    worker = ShareConsumer(servers(member) | {"group.id": "jobs"})
    worker.subscribe(["t"])
    member.until("the job arrives", lambda: list(worker.poll(1)))
    worker.close()
    result = command(member, "consumer-group delete g missing jobs")
    assert result.stdout == "deleted group g\ndeleted group jobs\n"
    assert (result.returncode, result.stderr) == (1, "triune: the group missing does not exist\n")
    assert "does not exist" in command(member, "consumer-group describe g").stderr
