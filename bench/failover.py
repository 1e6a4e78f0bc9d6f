"""Measures how long clients stop after kill -9 of the leader: python -m bench failover [ROW...]

    row       server                              one client repeats, at a member that survives
    etcd      three etcd members                  a put, through the JSON gateway
    put       Triune with its default settings    the same
    set       the same                            SET
    read      the same                            SET, while another client repeats a read at the leader
    script    the same                            EVAL of a script that calls SET
    publish   the same                            PUBLISH

    row       server                              four clients use one partition with three replicas
    kafka     three Kafka brokers                 a producer and a consumer, each in Java and with librdkafka
    queue     Triune with its default settings    the same

Without arguments it runs all rows, and prints a Markdown table. The gap is the longest time between two successful
replies around the kill. A put without a reply is sent again after 100 ms, because etcd drops the requests that it has
forwarded to a dead leader. The killed member is started again after each round.

Kafka's clients have their default settings, which include acks=all. Each round has a new topic and new clients, and
kills the partition's leader. The gap is the longest time between two acknowledgements, or two received records. Each
consumer has its own group and reads the records of both producers, so its gap is at least that of the faster producer.
It must receive every acknowledged record. Kafka has its defaults, but min.insync.replicas=2. Each of its brokers is
also a controller, and the table says how often the killed one was the active controller.

    ROUNDS    kills in each row (5)          TRIUNE    the binary (a release build)

The row `etcd` installs etcd, which needs Go. `kafka` and `queue` need kcat, javac, mvn and pip.
"""

import json
import os
import random
import socket
import statistics
import sys
import threading
import time
from collections import namedtuple
from contextlib import suppress
from functools import partial
from itertools import pairwise

from support import HOST, ROOT, install
from support.binary import triune_binary
from support.brokers import Brokers, Topic, java, kafka_broker
from support.cluster import MEMBERS, Cluster
from support.processes import log, output, until
from support.servers import etcd_leader, pids_of, post, start_etcd

ROUNDS = int(os.getenv("ROUNDS", 5))

# The outcome of a round. `was_leader` says whether the member led the whole cluster. `gaps_ms` is by client.
Kill = namedtuple("Kill", "member was_leader gaps_ms")
# A record that a Kafka client has reported: when it was acknowledged or received, when it was sent, and by which
# library.
Event = namedtuple("Event", "at_ns sent_ns library")


class Triune:
    def __init__(self, host):
        self.host = host
        self.start, self.await_ready, self.leader = host.start, host.await_ready, host.leader


class Etcd:
    def __init__(self, host):
        self.host = host
        self.start, self.leader = partial(start_etcd, host), partial(etcd_leader, host)

    def await_ready(self):
        self.host.until("all members serve", lambda: all(put(ports) for ports in self.host.ports))


class Kafka:
    def __init__(self, host):
        self.host = host
        ports = [(ports["kafka"], ports["peer"]) for ports in host.ports]
        self.commands = [kafka_broker(host.directory, member, ports) for member in MEMBERS]

    def start(self, member):
        self.host.spawn(f"m{member}", self.commands[member])

    def await_ready(self):
        """Also waits for the replicas of the consumers' offsets, so that the next kill leaves two of each."""
        brokers = brokers_of(self.host)

        def are_in_sync():
            topics = json.loads(brokers.kcat("-LJ"))["topics"]
            return all(len(partition["isrs"]) == len(MEMBERS) for topic in topics for partition in topic["partitions"])

        until("all replicas are in sync", are_in_sync, interval_seconds=0.5)

    def leader(self):
        """The active controller. Metadata names a random broker instead."""
        states = self.host.directory.glob("kafka*/log/__cluster_metadata-0/quorum-state")
        return max((json.loads(file.read_text()) for file in states), key=lambda state: state["leaderEpoch"])[
            "leaderId"
        ]


def brokers_of(host):
    return Brokers(host.addresses("kafka"), pids_of(host), host.directory)


def put(ports):
    return post(ports, "kv/put", {"key": "aw==", "value": "dg=="}, timeout=0.1) is not None


def redis(command, ports):
    with suppress(OSError), socket.create_connection((HOST, ports["redis"]), timeout=15) as connection:
        connection.sendall(command + b"\r\n")
        return connection.recv(256)[:1] in (b"+", b":")


def write_gap(write, servers):
    """Kills the leader while a client writes."""
    host, leader = servers.host, servers.leader()
    ports = host.ports[random.choice([member for member in MEMBERS if member != leader])]
    replies, done = [], threading.Event()

    def repeat():
        while not done.wait(0.002):
            if write(ports):
                replies.append(time.monotonic())

    client = threading.Thread(target=repeat, daemon=True)
    client.start()
    host.until("the client writes", lambda: replies)
    # The kill must fall anywhere between two heartbeats.
    time.sleep(random.uniform(0.5, 0.6))
    before = len(replies)
    host.stop(f"m{leader}")
    host.until("the client writes again", lambda: len(replies) > before + 20)
    done.set()
    client.join()
    return Kill(leader, True, {"": 1e3 * longest_pause(replies[before - 1 :])})


def write_gap_under_reads(servers):
    """The reads make the leader hold its lease, which the election must wait for."""
    ports = servers.host.ports[servers.leader()]

    def read():
        while redis(b"EXISTS k", ports):
            time.sleep(0.002)

    threading.Thread(target=read, daemon=True).start()
    return write_gap(partial(redis, b"SET k v"), servers)


def longest_pause(times):
    return max(later - earlier for earlier, later in pairwise(times))


def queue_gaps(servers):
    """Kills the leader of a partition while four clients use it, and checks that the consumers miss nothing."""
    host, topic = servers.host, Topic(brokers_of(servers.host), partitions=1)
    producers, consumers = start_clients(host, topic, "producer"), start_clients(host, topic, "consumer")
    clients = producers + consumers

    def await_new_records():
        now_ns = time.monotonic_ns()
        for client in clients:
            host.until(f"the {client} has a new record", partial(has_record_since, host, client, now_ns))

    await_new_records()
    time.sleep(random.uniform(1, 1.5))
    victim, controller = host.addresses("kafka").index(topic.leader()), servers.leader()
    killed_ns = time.monotonic_ns()
    host.stop(f"m{victim}")
    await_new_records()
    # A consumer may stop again after its next heartbeat, if it has lost its coordinator.
    time.sleep(3)
    await_new_records()
    host.stop(*producers)

    gaps_ms = {}
    ended_ns = time.monotonic_ns()
    for client in clients:
        times = [event.at_ns for event in events(host, client) if event.at_ns < ended_ns]
        before = sum(at_ns < killed_ns for at_ns in times)
        gaps_ms[client] = longest_pause(times[before - 1 :]) / 1e6

    def records(client):
        return {(event.sent_ns, event.library) for event in events(host, client)}

    acknowledged = set.union(*map(records, producers))
    for consumer in consumers:
        host.until(f"the {consumer} has every acknowledged record", lambda: acknowledged <= records(consumer))
    host.stop(*consumers)
    return Kill(victim, victim == controller, gaps_ms)


def start_clients(host, topic, role):
    """Starts a client of each library, and returns their names."""
    jars = install.kafka_java_client()
    arguments = role, topic.brokers.addresses, topic.name
    commands = {
        f"Java {role}": java(jars, "-XX:TieredStopAtLevel=1", "FailoverClient", classes=host.directory),
        f"librdkafka {role}": [install.python() / "python", ROOT / "bench/programs/failover_client.py"],
    }
    if not (host.directory / "FailoverClient.class").exists():
        output("javac", "-cp", f"{jars}/*", "-d", host.directory, ROOT / "bench/programs/FailoverClient.java")
    for name, command in commands.items():
        (host.directory / f"{name}.out").unlink(missing_ok=True)
        host.spawn(name, [*command, *arguments])
    return list(commands)


def events(host, client, part=slice(None)):
    # The last line may be incomplete.
    lines = (host.directory / f"{client}.out").read_text().split("\n")[:-1]
    return [Event(int(at_ns), int(sent_ns), name) for at_ns, sent_ns, name in map(str.split, lines[part])]


def has_record_since(host, client, since_ns):
    # Parsing all lines at each look would take CPU time from the servers.
    return any(event.sent_ns > since_ns for event in events(host, client, slice(-10, None)))


# The servers, and one round.
ROWS = {
    "etcd": (Etcd, partial(write_gap, put)),
    "put": (Triune, partial(write_gap, put)),
    "set": (Triune, partial(write_gap, partial(redis, b"SET k v"))),
    "read": (Triune, write_gap_under_reads),
    "script": (Triune, partial(write_gap, partial(redis, b"EVAL \"return redis.call('SET', KEYS[1], 'v')\" 1 k"))),
    "publish": (Triune, partial(write_gap, partial(redis, b"PUBLISH channel message"))),
    "kafka": (Kafka, queue_gaps),
    "queue": (Triune, queue_gaps),
}


def measure(row):
    """Yields a line of the table for each client."""
    kind, kill_leader = ROWS[row]
    kills = []
    with Cluster(proxied=False) as host:
        servers, stopped = kind(host), MEMBERS
        for _ in range(ROUNDS):
            for member in stopped:
                servers.start(member)
            servers.await_ready()
            # A member that has just started keeps the promises that it may have made before.
            time.sleep(1.5)
            kills.append(kill := kill_leader(servers))
            stopped = [kill.member]
            gaps = ", ".join(f"{client} {gap:.0f} ms".strip() for client, gap in kill.gaps_ms.items())
            log(f"{row}: {gaps}{'; the active controller' if kind is Kafka and kill.was_leader else ''}")
        host.stop(*host.processes)
    note = f"{sum(kill.was_leader for kill in kills)} of {ROUNDS}" if kind is Kafka else ""
    for client in kills[0].gaps_ms:
        gaps = [kill.gaps_ms[client] for kill in kills]
        title = ", ".join(filter(None, (row, client)))
        yield f"| {title} | {statistics.median(gaps):,.0f} | {min(gaps):,.0f} to {max(gaps):,.0f} | {note} |"


def main():
    rows = sys.argv[1:] or list(ROWS)
    if not set(rows) <= set(ROWS):
        sys.exit(__doc__)
    triune_binary()
    lines = []
    try:
        for row in rows:
            lines += measure(row)
    finally:
        # A run that fails or is interrupted still reports the rows that it has finished.
        print(
            "| row | gap in ms, median | range | kills of the active controller |", "|--|--:|--:|--:|", *lines, sep="\n"
        )


if __name__ == "__main__":
    main()
