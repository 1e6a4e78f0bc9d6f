"""Installs and runs Apache Kafka's command-line tools, and starts brokers with the settings that they expect."""

import os
import re
import subprocess
from contextlib import contextmanager

import pytest

from support import install
from support.cluster import MEMBERS, Cluster

GROUP_CASES = [pytest.mark.case("long", data_groups=count) for count in (0, 2)]

# The classes behind kafka-topics.sh and the other scripts.
CLASSES = {
    "ConsoleConsumer": "org.apache.kafka.tools.consumer.ConsoleConsumer",
    "ConsoleShareConsumer": "org.apache.kafka.tools.consumer.ConsoleShareConsumer",
    "ShareGroupCommand": "org.apache.kafka.tools.consumer.group.ShareGroupCommand",
    "ConsumerGroupCommand": "org.apache.kafka.tools.consumer.group.ConsumerGroupCommand",
    "ReassignPartitionsCommand": "org.apache.kafka.tools.reassign.ReassignPartitionsCommand",
}
RUN_CLASS = """exec java -XX:TieredStopAtLevel=1 -XX:+UseSerialGC -Dorg.slf4j.simpleLogger.defaultLogLevel=warn \\
    -cp "$KAFKA_PATH/libs/*:${CLASSPATH:-}" "$@"
"""


def install_suite(name, build):
    return install.once(f"kafka-suites/{name}", build, stamp="installed")


def download_libs(directory, *artifacts):
    install.maven(directory / "libs", *artifacts, install.SLF4J, exclude="log4j-slf4j-impl")


def install_libs(name, *artifacts):
    """Returns the class path of these Maven artifacts."""
    return f"{install_suite(name, lambda it: download_libs(it, *artifacts))}/libs/*"


def install_kafka(version):
    """Returns a directory with the part of a Kafka distribution that librdkafka's tests use."""

    def build(directory):
        download_libs(directory, f"org.apache.kafka:kafka-tools:{version}", f"org.apache.kafka:kafka_2.13:{version}")
        (directory / "bin").mkdir(exist_ok=True)
        install.write_script(directory / "bin/kafka-run-class.sh", RUN_CLASS)
        topics = 'exec "$KAFKA_PATH/bin/kafka-run-class.sh" org.apache.kafka.tools.TopicCommand "$@"'
        install.write_script(directory / "bin/kafka-topics.sh", topics)

    return install_suite(f"kafka-{version}", build)


@contextmanager
def started(data_groups, *flags):
    common = ["--listeners=etcd,kafka,admin", "--mq-partitions-default=4", "--mq-cleanup-interval=2s"]
    common += ["--mq-initial-rebalance-delay=3s"]
    with Cluster([*common, *flags, *os.environ.get("TRIUNE_FLAGS", "").split()], proxied=False) as cluster:
        shared = cluster.flags
        for member in MEMBERS:
            # librdkafka's test 0101 derives the rack from the broker's id.
            cluster.flags = [*shared, f"--zone=RACK{member + 1}"]
            cluster.start(member)
        cluster.await_ready()
        cluster.add_data_groups(data_groups)
        cluster.brokers = ",".join(cluster.addresses("kafka"))
        yield cluster
        cluster.await_ready()


def command(cluster, line):
    """`line` names a class and its arguments. An @ stands for the brokers; without one, they come first."""
    name, _, arguments = line.partition(" ")
    arguments = arguments if "@" in arguments else f"--bootstrap-server @ {arguments}"
    launcher = f"{os.environ['KAFKA_PATH']}/bin/kafka-run-class.sh"
    return [
        launcher,
        CLASSES.get(name, f"org.apache.kafka.tools.{name}"),
        *arguments.replace("@", cluster.brokers).split(),
    ]


def output_of(arguments, expected=(), stdin=""):
    """Some tools exit with 0 after an error, so the output must also match each pattern in `expected`."""
    done = subprocess.run(arguments, input=stdin, capture_output=True, text=True, timeout=300)
    matches = all(re.search(pattern, done.stdout) for pattern in expected)
    assert done.returncode == 0, f"{arguments} {expected}:\n{done.stdout[-3000:]}{done.stderr[-3000:]}"
    assert matches, f"{arguments} {expected}:\n{done.stdout[-3000:]}{done.stderr[-3000:]}"
    return done.stdout


def tool(cluster, line, *expected, stdin=""):
    return output_of(command(cluster, line), expected, stdin)


def triune(cluster, line, *expected, stdin=""):
    return output_of([cluster.binary, *line.split(), f"--brokers={cluster.brokers}"], expected, stdin)


def fill(cluster, topic, count, partitions=1):
    lines = "".join(f"{number}\n" for number in range(count))
    triune(cluster, f"topic create {topic} --partitions {partitions}")
    triune(cluster, f"produce {topic}", stdin=lines)
    return lines
