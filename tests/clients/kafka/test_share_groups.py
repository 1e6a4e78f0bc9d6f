"""Share groups with Apache Kafka's Java client and tools."""

import os
import re
import time
from collections import Counter
from pathlib import Path

import pytest

from clients.kafka.tools import GROUP_CASES, fill, tool, triune
from support.cluster import MEMBERS

pytestmark = [*GROUP_CASES, pytest.mark.usefixtures("kafka_tools")]


def configure(cluster, group, *settings):
    tool(cluster, f"ConfigCommand --entity-type groups --entity-name {group} --alter --add-config {','.join(settings)}")


def test_console_and_tools(cluster):
    """The console consumer acknowledges implicitly."""
    lines = fill(cluster, "jobs", 100, partitions=3)
    configure(cluster, "workers", "share.auto.offset.reset=earliest")
    tool(
        cluster,
        "ConfigCommand --entity-type groups --entity-name workers --describe",
        "share.auto.offset.reset=earliest",
    )
    read = tool(cluster, "ConsoleShareConsumer --topic jobs --group workers --max-messages 100")
    assert sorted(read.split()) == sorted(lines.split())
    tool(cluster, "ShareGroupCommand --list --state", r"workers\s+Empty")
    group = "ShareGroupCommand --group workers"
    tool(cluster, f"{group} --describe --state", r"Empty\s+0")
    assert sum(start for start, _ in progress(cluster, "workers")) == 100
    tool(cluster, f"{group} --reset-offsets --topic jobs --to-earliest --execute", r"jobs\s+2\s+0")
    assert sum(lag for _, lag in progress(cluster, "workers")) == 100
    tool(cluster, f"{group} --delete-offsets --topic jobs", "Successful")
    tool(cluster, f"{group} --delete", "was successful")
    assert "workers" not in tool(cluster, "ShareGroupCommand --list")


def progress(cluster, group):
    """The start offset and the lag of each partition."""
    table = tool(cluster, f"ShareGroupCommand --group {group} --describe")
    return [(int(start), int(lag)) for start, lag in re.findall(rf"(?m)^{group}\s+\S+\s+\d+\s+(\d+)\s+(\d+)", table)]


def start_consumer(cluster, name, *arguments):
    java = [f"{os.environ['KAFKA_PATH']}/bin/kafka-run-class.sh", Path(__file__).with_name("ShareClient.java")]
    cluster.spawn(name, [*java, cluster.brokers, *arguments])


def stop_consumer(cluster, name):
    cluster.processes[name].stdin.write(b"\n")
    assert cluster.processes.pop(name).wait(60) == 0


def test_renewals(cluster):
    fill(cluster, "slow", 50)
    configure(cluster, "slow", "share.auto.offset.reset=by_duration:PT1H", "share.record.lock.duration.ms=600000")
    start_consumer(cluster, "slow", "slow", "batch_optimized", "renew")
    cluster.until("40 are accepted", lambda: (cluster.directory / "slow.out").read_text().count("accepted") == 40)
    cluster.until("the others are dropped", lambda: progress(cluster, "slow") == [(50, 0)])
    stop_consumer(cluster, "slow")


def test_dead_letters_through_failover(cluster):
    """Each record ends accepted or as one dead letter. ShareClient.java says which."""
    count, modes = 3000, ("record_limit", "batch_optimized")

    def printed(word):
        outputs = ((cluster.directory / f"{mode}.out").read_text() for mode in modes)
        return Counter(int(number) for output in outputs for number in re.findall(rf"{word} (\d+)\n", output))

    def produce(numbers):
        triune(cluster, "produce tasks", stdin="".join(f"{number}\n" for number in numbers))

    triune(cluster, "topic create tasks --partitions 3")
    triune(cluster, "topic create dlq.tasks --partitions 2 --set errors.deadletterqueue.group.enable=true")
    dead_letters = "errors.deadletterqueue.topic.name=dlq.tasks", "errors.deadletterqueue.copy.record.enable=true"
    limits = "share.delivery.count.limit=3", "share.record.lock.duration.ms=8000"
    configure(cluster, "tasks", "share.auto.offset.reset=earliest", *limits, *dead_letters)
    for mode in modes:
        start_consumer(cluster, mode, "tasks", mode)
    members = "ShareGroupCommand --group tasks --describe --members"
    cluster.until("the group exists", lambda: "tasks" in tool(cluster, "ShareGroupCommand --list"))
    cluster.until("both have joined", lambda: tool(cluster, members).count("tasks:0,1,2") == 2)
    for first in range(0, count, 100):
        produce(range(first, first + 100))
        if first == count // 2:
            cluster.until("records are accepted", lambda: printed("accepted"))
            produce(range(count, count + 1000))
            leader = cluster.leader()
            cluster.stop(f"m{leader}")
            cluster.until("a leader is elected", lambda: cluster.leader() != leader)
    cluster.start(leader)
    cluster.until("all records are done", lambda: sum(start for start, _ in progress(cluster, "tasks")) == count + 1000)

    def letters():
        found = Counter(map(int, triune(cluster, "consume dlq.tasks").split()))
        return set(found) | set(printed("took")) == set(range(count + 1000)) and found

    dead = cluster.until("the last letters arrive", letters)
    empty_polls_are_not_logged(cluster)
    for mode in modes:
        stop_consumer(cluster, mode)
    accepted = printed("accepted")
    print(f"{len(accepted)} accepted, {len(dead)} dead letters, {count + 1000 - len(accepted + dead)} unconfirmed")
    assert set((accepted + dead).values()) == {1}
    assert len(accepted) > count / 2
    assert all(number in dead for number in range(count + 1000) if number % 10 < 2)
    options = "--from-beginning --max-messages 1 --formatter-property print.headers=true"
    tool(cluster, f"ConsoleConsumer --topic dlq.tasks {options}", "__dlq.errors.topic:tasks,__dlq.errors.partition:")


def empty_polls_are_not_logged(cluster):
    """In five seconds, two consumers poll many times, and send two heartbeats."""

    def counts():
        polls = 'triune_kafka_request_duration_seconds_count{api="ShareFetch"}'
        applied = cluster.metric(0, "etcd_server_proposals_applied_total")
        return sum(cluster.metric(member, polls) or 0 for member in MEMBERS), applied

    def is_quiet():
        before = counts()
        time.sleep(5)
        polls, entries = (new - old for old, new in zip(before, counts()))
        return polls > 10 and entries < polls / 2

    cluster.await_ready()
    cluster.until("polls outnumber the log entries", is_quiet)
