"""Kafka Streams, Kafka Connect and Flink process each record exactly once through leader failovers."""

import json
import threading
import urllib.request
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path

from clients.kafka.tools import GROUP_CASES, install_libs, output_of, triune
from support import HOST, install

pytestmark = GROUP_CASES

# The directory in the cache, and the Maven artifacts.
LIBRARIES = {
    "streams": [f"streams-{install.KAFKA_VERSION}", f"org.apache.kafka:kafka-streams:{install.KAFKA_VERSION}"],
    "connect": ["connect-4.3.1", "org.apache.kafka:connect-file:4.3.1", "org.apache.kafka:connect-runtime:4.3.1"],
    "flink": [
        "flink-2.2.1-5.0.0-2.2",
        "org.apache.flink:flink-clients:2.2.1",
        "org.apache.flink:flink-connector-base:2.2.1",
        "org.apache.flink:flink-connector-kafka:5.0.0-2.2",
    ],
}
KILLS = 3
BATCH = 100
# It is written after the kills. The jobs fail there once, and must recover from what they have committed.
POISON = "10000000"


def class_path(cluster, name):
    return "-cp", f"{install_libs(*LIBRARIES[name])}:{cluster.directory}"


def start(cluster, name, *arguments):
    cluster.spawn(name, ["java", "-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC", *class_path(cluster, name), *arguments])


def start_job(cluster, name, source, *arguments):
    path = Path(__file__).with_name(f"{source}.java")
    output_of(["javac", "-proc:none", *class_path(cluster, name), "-d", cluster.directory, path])
    for topic in "input", "output":
        triune(cluster, f"topic create {topic}")
    start(cluster, name, source, cluster.brokers, *arguments)


def produce(cluster, lines):
    options = "-Xenable.idempotence=true", "-Xsticky.partitioning.linger.ms=0"
    output_of(["kcat", "-PEb", cluster.brokers, "-tinput", *options], stdin=lines)


def read(cluster, isolation="read_committed"):
    # With a long wait, each fetch would bring new records, and kcat would never see the end.
    options = f"-Xisolation.level={isolation}", "-Xfetch.wait.max.ms=1"
    return output_of(["kcat", "-CEeqb", cluster.brokers, "-toutput", *options]).split()


def through_kills(cluster, write, fail):
    """Passes new numbers to `write` while it kills leaders and then calls `fail`.

    Each must be in "output" exactly once.
    """
    numbers, done = [], threading.Event()

    def feed():
        while not done.wait(0.1):
            batch = range(len(numbers), len(numbers) + BATCH)
            write(cluster, "".join(f"{number}\n" for number in batch))
            numbers.extend(map(str, batch))

    def await_progress():
        newest = len(numbers)
        cluster.until("a new record is committed", lambda: any(newest < int(n) < int(POISON) for n in committed()))

    def committed():
        return [record.split(":")[0] for record in read(cluster)]

    with ThreadPoolExecutor() as pool:
        feeder = pool.submit(feed)
        try:
            await_progress()
            for _ in cluster.faults(KILLS, [("kill", "leader")]):
                await_progress()
            write(cluster, f"{POISON}\n")
            fail()
            await_progress()
        finally:
            done.set()
            feeder.result()
    numbers.append(POISON)
    cluster.until("all records are committed", lambda: set(committed()) >= set(numbers))
    surplus = Counter(committed()) - Counter(numbers)
    assert not surplus, f"{surplus.total()} records are duplicated: {surplus.most_common(10)}"
    print(f"{len(numbers)} records are committed, {len(read(cluster, 'read_uncommitted')) - len(numbers)} aborted")
    return numbers


def await_failure(cluster, name):
    cluster.until("the job fails", lambda: "planned failure" in cluster.log(name))


def test_streams(cluster):
    start_job(cluster, "streams", "StreamsJob", cluster.directory / "state", POISON)
    through_kills(cluster, produce, lambda: await_failure(cluster, "streams"))
    counts = Counter()
    for number, count in (record.split(":") for record in read(cluster)):
        counts[number[-1]] += 1
        assert int(count) == counts[number[-1]], f"{number} has the count {count}, not {counts[number[-1]]}"
    triune(cluster, "topic list", r"counter-\S+-repartition", r"counter-\S+-changelog")


def test_flink(cluster):
    start_job(cluster, "flink", "FlinkJob", POISON)
    through_kills(cluster, produce, lambda: await_failure(cluster, "flink"))


def test_connect(cluster):
    """A distributed worker copies a file to "output" exactly once, and from there to another file at least once."""
    source, sink, settings = (cluster.directory / name for name in ("source.txt", "sink.txt", "connect.properties"))
    url = f"http://{HOST}:{next(cluster.free_ports)}"
    settings.write_text(f"""
        bootstrap.servers = {cluster.brokers}
        listeners = {url}
        group.id = connect
        config.storage.topic = connect-configs
        offset.storage.topic = connect-offsets
        status.storage.topic = connect-status
        key.converter = org.apache.kafka.connect.storage.StringConverter
        value.converter = org.apache.kafka.connect.storage.StringConverter
        exactly.once.source.support = enabled
        consumer.isolation.level = read_committed
        plugin.discovery = service_load
        scheduled.rebalance.max.delay.ms = 0
    """)

    def start_worker():
        start(cluster, "connect", "org.apache.kafka.connect.cli.ConnectDistributed", settings)

    def create(kind, options):
        body = json.dumps({"connector.class": f"FileStream{kind}", **options}).encode()
        headers = {"Content-Type": "application/json"}
        request = urllib.request.Request(f"{url}/connectors/{kind}/config", body, headers, method="PUT")
        with suppress(OSError), urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request, timeout=60):
            return True

    def append(_, lines):
        with source.open("a") as file:
            file.write(lines)

    def restart_worker():
        cluster.stop("connect")
        start_worker()

    source.touch()
    triune(cluster, "topic create output")
    start_worker()
    reading = {"file": str(source), "topic": "output", "exactly.once.support": "required"}
    cluster.until("the source is created", lambda: create("Source", reading))
    cluster.until("the sink is created", lambda: create("Sink", {"file": str(sink), "topics": "output"}))
    numbers = through_kills(cluster, append, restart_worker)
    cluster.until("the sink has every record", lambda: set(sink.read_text().split()) >= set(numbers))
