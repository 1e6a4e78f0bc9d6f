"""Transactions across the three stores, and the checks of them, for the tests of the archive."""

import re
import socket
import threading
import time
import uuid
from contextlib import closing, suppress
from datetime import datetime
from subprocess import run

from confluent_kafka import OFFSET_BEGINNING, Consumer, KafkaError, TopicPartition

from support import HOST
from support.cluster import TIMEOUT_SECONDS, background

PARTITIONS = range(3)


def triune(cluster, *words):
    done = run([cluster.binary, *map(str, words)], capture_output=True, text=True, env=cluster.env)
    assert done.returncode == 0, done.stderr
    return done.stdout


def commit(cluster, member, name):
    """Sends one transaction, and returns whether it is acknowledged."""
    partition = hash(name) % len(PARTITIONS)
    commands = f"MULTI\r\nSADD names {name}\r\nKV.PUT names/{name} x\r\n"
    commands += f"MQ.PRODUCE orders k {name} PARTITION {partition}\r\nEXEC\r\n"
    with suppress(OSError), socket.create_connection((HOST, cluster.ports[member]["redis"]), timeout=5) as connection:
        connection.sendall(commands.encode())
        with connection.makefile("rb") as replies:
            return [replies.readline() for _ in range(5)][-1] == b"*3\r\n"


class Writer:
    """Commits until it is stopped. `acknowledged` has the time of each name, and `failures` counts the others."""

    def __init__(self, cluster):
        self.acknowledged, self.failures, self.stopped = {}, 0, threading.Event()
        self.threads = [background(self.write, cluster, member) for member in cluster.initial_members]

    def write(self, cluster, member):
        while not self.stopped.wait(0.02):
            if commit(cluster, member, name := uuid.uuid4().hex):
                self.acknowledged[name] = time.time()
            else:
                self.failures += 1

    def await_progress(self, cluster):
        count = len(self.acknowledged)
        cluster.until("writes continue", lambda: len(self.acknowledged) > count + 30)

    def stop(self):
        self.stopped.set()
        for thread in self.threads:
            thread.join()


def connect(cluster):
    config = {
        "group.id": "reader",
        "enable.auto.commit": False,
        "enable.partition.eof": True,
        "auto.offset.reset": "error",
    }
    return closing(Consumer({"bootstrap.servers": ",".join(cluster.addresses("kafka"))} | config))


def end_offsets(cluster):
    with connect(cluster) as consumer:
        return {n: consumer.get_watermark_offsets(TopicPartition("orders", n), TIMEOUT_SECONDS)[1] for n in PARTITIONS}


def records(cluster, starts):
    """Returns the values from these offsets on. The end shows only in a partition that gets no more records."""
    values, ended = [], set()
    with connect(cluster) as consumer:
        consumer.assign([TopicPartition("orders", partition, start) for partition, start in starts.items()])
        while len(ended) < len(starts):
            message = consumer.poll(TIMEOUT_SECONDS)
            if error := message.error():
                assert error.code() == KafkaError._PARTITION_EOF, error
                ended.add(message.partition())
            else:
                values.append(message.value().decode())
    return values


def names_in_all_stores(cluster, member=0):
    """Returns the names of the transactions, which must be the same in each store."""

    def words(*command):
        return run(command, capture_output=True, text=True, check=True).stdout.split()

    def agreed():
        cached = words("redis-cli", "-p", str(cluster.ports[member]["redis"]), "SMEMBERS", "names")
        endpoint = cluster.addresses("etcd")[member]
        keys = words("etcdctl", "--endpoints", endpoint, "get", "--prefix", "--keys-only", "names/")
        values = records(cluster, dict.fromkeys(PARTITIONS, OFFSET_BEGINNING))
        return sorted(cached) == sorted(key.removeprefix("names/") for key in keys) == sorted(values) and set(cached)

    # A transaction that was decided at the restore point reaches the other groups after the start.
    return cluster.until("the stores have the same transactions", agreed)


def spans(cluster, url):
    found = re.findall(r"restore +(\S+)Z to (\S+)Z", triune(cluster, "archive", "list", url))
    return [[datetime.fromisoformat(f"{text}+00:00").timestamp() for text in span] for span in found]


def await_restore_point(cluster, url):
    now = time.time()
    cluster.until("a later restore point is archived", lambda: any(end > now for _, end in spans(cluster, url)))
