"""Apache Kafka's brokers, and topics under the load of bench/programs/kafka.c on any Kafka-compatible server."""

import itertools
import json
import os
import shutil
import time
from collections import namedtuple
from functools import cached_property
from subprocess import DEVNULL, run

from support import HOST, ROOT, install
from support.binary import triune_binary
from support.processes import log, output, stored_bytes, until
from support.servers import settle

Load = namedtuple("Load", "in_flight linger_ms")
SMALL, LARGE, BULK = Load(64, 0), Load(1024, 5), Load(20000, 20)
# Topics are created by name, and their files vanish as soon as they are deleted.
TOPIC_SETTINGS = "auto.create.topics.enable=false", "log.segment.delete.delay.ms=0", "log.initial.task.delay.ms=0"
# What brokers without records store, apart from Triune's write-ahead logs.
EMPTY_BYTES_MAX = 500 * 10**6


def java(jars, *arguments, classes=None):
    path = f"{jars}/*:{classes}" if classes else f"{jars}/*"
    return ["java", "-Xmx1g", "-Dorg.slf4j.simpleLogger.defaultLogLevel=warn", "-cp", path, *arguments]


def install_load():
    """Installs kcat, and what kafka.c needs, if they are missing."""
    if not shutil.which("kcat") or run(["cc", "-E", ROOT / "bench/programs/kafka.c"], capture_output=True).returncode:
        install.debian(["kcat", "librdkafka-dev"])


def compile_load(directory):
    """Returns the path of the load generator."""
    output("cc", "-O2", "-Wall", "-o", directory / "load", ROOT / "bench/programs/kafka.c", "-lrdkafka", "-pthread")
    return directory / "load"


def kafka_broker(directory, number, ports, settings=TOPIC_SETTINGS):
    """Formats a broker's storage and returns its command. `ports` has the client and controller port of each broker."""
    voters = ",".join(f"{n}@{HOST}:{controller}" for n, (_, controller) in enumerate(ports))
    home = directory / f"kafka{number}"
    home.mkdir()
    properties = home / "server.properties"
    properties.write_text(
        f"""process.roles=broker,controller
node.id={number}
controller.quorum.voters={voters}
controller.listener.names=CONTROLLER
listeners=PLAINTEXT://{HOST}:{ports[number][0]},CONTROLLER://{HOST}:{ports[number][1]}
log.dirs={home}/log
default.replication.factor={len(ports)}
min.insync.replicas={min(len(ports), 2)}
"""
        + "\n".join(settings)
    )
    jars = install.kafka()
    formatter = ["-XX:TieredStopAtLevel=1", "kafka.tools.StorageTool", "format", "-t", "dHJpdW5lLWJlbmNobWFyaw"]
    output(*java(jars, *formatter, "-c", properties))
    return java(jars, "-Xms1g", "-XX:+UseG1GC", "kafka.Kafka", properties)


def warm_up(loads, steady_seconds):
    """Runs the loads in turn, until none has needed less CPU for a message than before in `steady_seconds`.

    `loads` maps a name to a function that returns a result of `Topic.run`. On two cores, JVMs take minutes for this.
    """
    lowest_us, fallen_at = dict.fromkeys(loads, float("inf")), time.monotonic()
    while time.monotonic() < fallen_at + steady_seconds:
        for name, load in loads.items():
            result = load()
            log(f"warming up {name}: {result['rate']:,} messages/s, {result['server_us']:.2f} µs of CPU each")
            # Less than this is noise.
            if result["server_us"] < 0.9 * lowest_us[name]:
                lowest_us[name], fallen_at = result["server_us"], time.monotonic()


class Brokers:
    """The running brokers of one cluster. `directory` is on their file system, and gets the load generator."""

    def __init__(self, addresses, pids, directory):
        self.addresses, self.pids, self.directory = ",".join(addresses), pids, directory
        until("all brokers serve", lambda: len(json.loads(self.kcat("-LJ"))["brokers"]) == len(pids))

    @cached_property
    def generator(self):
        return compile_load(self.directory)

    def kcat(self, *arguments):
        return output("kcat", "-b", self.addresses, *arguments, stderr=DEVNULL)

    def await_empty(self):
        """Waits until the files of deleted topics are gone, so no run pays for that.

        It measures all of `directory`, so the other topics of every cluster there must be empty.
        """
        until("the records are deleted", lambda: stored_bytes(self.directory, "--exclude=wal") < EMPTY_BYTES_MAX)
        settle(self.pids)


class Topic:
    """A topic with a replica on each broker. `settings` are flags of `triune topic create`."""

    numbers = itertools.count()

    def __init__(self, brokers, partitions=4, settings=()):
        self.brokers, self.partitions, self.settings = brokers, partitions, settings
        self.create()

    def admin(self, verb, *flags):
        return output(triune_binary(), "topic", verb, self.name, f"--brokers={self.brokers.addresses}", *flags)

    def create(self):
        self.name, self.acknowledged = f"bench{next(self.numbers)}", 0
        self.admin("create", f"--partitions={self.partitions}", *self.settings)
        until(f"{self.name} is replicated", lambda: self.replicas() == self.partitions * len(self.brokers.pids))

    def replicas(self):
        [topic] = json.loads(self.brokers.kcat("-LJ", "-t", self.name))["topics"]
        return sum(len(partition["isrs"]) for partition in topic["partitions"])

    def leader(self):
        """The address of the broker that leads the first partition."""
        metadata = json.loads(self.brokers.kcat("-LJ", "-t", self.name))
        addresses = {broker["id"]: broker["name"] for broker in metadata["brokers"]}
        return addresses[metadata["topics"][0]["partitions"][0]["leader"]]

    def stored(self):
        ends = self.brokers.kcat("-Q", *(f"-t{self.name}:{partition}:-1" for partition in range(self.partitions)))
        return sum(int(line.split()[-1]) for line in ends.splitlines())

    def delete(self):
        until(f"{self.name} holds all acknowledged messages", lambda: self.stored() >= self.acknowledged)
        self.admin("delete")

    def replace(self):
        """Frees the gigabytes that a run has written, and continues with a new topic."""
        self.delete()
        self.create()
        self.brokers.await_empty()

    def run(self, size, seconds, *options, **environment):
        brokers = self.brokers
        command = [brokers.generator, *options, brokers.addresses, self.name, size, seconds, *brokers.pids]
        result = json.loads(output(*command, env=os.environ | environment))
        self.acknowledged += result["acknowledged"]
        # Otherwise the next run would pay for writing back this one's pages.
        output("sync", "-f", brokers.directory)
        return result

    def produce(self, load, size, seconds, *options):
        settings = f"linger.ms={load.linger_ms} {os.getenv('KAFKA_SETTINGS', '')}"
        return self.run(size, seconds, f"-f{load.in_flight}", *options, KAFKA_SETTINGS=settings)
