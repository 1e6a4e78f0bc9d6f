"""Unmodified clients keep running through point-in-time recovery, a failover to a standby and a switchover.

The cluster is restored to an earlier time, then lost and replaced by its standby, and then switched to another standby
with `--drain`. Each successor has the same client addresses. The first two lose writes that the clients have seen. The
clients are paused until the successor has taken new writes, because that is when a reused offset or revision would
deceive them.

1. Each Kafka consumer, with its default settings, gets every new record.
2. An etcd watch ends with an error if writes were lost, and else gets every new one.
3. kube-apiserver lists exactly the objects that exist, from etcd immediately and from its cache soon.

A second test restores a cluster twice, and checks what clients and tools compute from its offsets and revisions.
"""

import json
import shutil
import signal
import time
from contextlib import closing, contextmanager
from datetime import UTC, datetime
from subprocess import run

import pytest
import redis
from confluent_kafka import OFFSET_BEGINNING, Consumer, TopicPartition

from clients.kafka.programs import client_program
from support.cluster import TIMEOUT_SECONDS
from support.kube_apiserver import ApiServer

FLAGS = ["--listeners=etcd,kafka,admin"]
LOST, NEW = 20, 30


def triune(cluster, *words, stdin=""):
    """Returns the output, or None if the command fails."""
    done = run([cluster.binary, *map(str, words)], input=stdin, capture_output=True, text=True)
    return None if done.returncode else done.stdout or " "


def names(prefix, count):
    return [f"{prefix}-{n}" for n in range(count)]


class Consumers:
    """Each has a topic and a consumer group of its own name."""

    def __init__(self, host, cluster):
        self.host, self.brokers = host, ",".join(cluster.addresses("kafka"))
        java, librdkafka = client_program("java"), client_program("confluent-kafka")
        self.commands = {"franz-go-classic": client_program("franz-go")}
        for protocol in "classic", "consumer":
            self.commands |= {f"java-{protocol}": java, f"librdkafka-{protocol}": librdkafka}
        for name, command in self.commands.items():
            assert self.triune("topic", "create", name, "--partitions=3")
            arguments = ["follow", self.brokers, name, name.split("-")[-1]]
            host.spawn(name, [*command, *arguments])

    def triune(self, *words, stdin=""):
        return triune(self.host, *words, f"--brokers={self.brokers}", stdin=stdin)

    def write(self, values):
        for name in self.commands:
            for partition in range(3):
                lines = "".join(f"{value}\n" for value in values[partition::3])
                self.host.until(
                    f"{name} is written", lambda: self.triune("produce", name, f"--partition={partition}", stdin=lines)
                )

    def received(self, name):
        return set((self.host.directory / f"{name}.out").read_text().split())

    def await_values(self, values):
        for name in self.commands:
            self.host.until(f"{name} has {values[0]} and the rest", lambda: self.received(name) >= set(values))

    def await_commits(self):
        """A new group begins at the end, so this writes until each has committed an offset in each partition."""

        def has_committed(name):
            rows = [line.split() for line in (self.triune("consumer-group", "describe", name) or "").splitlines()]
            return sum(row[:1] == [name] and row[2].isdigit() for row in rows) == 3

        self.host.until(
            "all have offsets", lambda: self.write(names("kept", 3)) or all(map(has_committed, self.commands))
        )


class Watch:
    """`etcdctl watch`, which is started again after each error, as an application would read its keys again."""

    def __init__(self, host, cluster):
        self.host, self.process = host, None
        self.etcdctl = ["etcdctl", f"--endpoints={','.join(cluster.addresses('etcd'))}"]
        self.begin()

    def put(self, value):
        done = run([*self.etcdctl, "put", "watched", value, "-w", "json"], capture_output=True, text=True)
        return not done.returncode and json.loads(done.stdout)["header"]["revision"]

    def begin(self):
        if not self.process or self.process.poll() is not None:
            revision = self.host.until("a put succeeds", lambda: self.put("begin"))
            self.process = self.host.spawn("watch", [*self.etcdctl, "watch", "watched", f"--rev={revision}"])
            # Its end is no failure.
            del self.host.processes["watch"]

    def write(self, values):
        for value in values:
            self.host.until("a put succeeds", lambda: self.put(value))

    def has(self, values):
        return set((self.host.directory / "watch.out").read_text().split()) >= set(values)

    def await_values_or_error(self, values):
        self.host.until("the watch has all or fails", lambda: self.has(values) or self.process.poll())
        return None if self.has(values) else self.host.log("watch").splitlines()[-2]


class ConfigMaps:
    """The objects of a kube-apiserver that keeps them in `cluster`."""

    def __init__(self, host, cluster):
        self.host, self.server, self.existing = host, ApiServer(host, cluster.addresses("etcd")), set()
        self.write(names("kept", 5))

    def call(self, query="", body=None):
        return self.server.call(f"/api/v1/namespaces/default/configmaps{query}", body)

    def write(self, values):
        for name in values:
            create = {"metadata": {"name": name}}
            self.host.until(f"{name} exists", lambda: self.call(body=create) or self.call(f"/{name}"))
        self.existing |= set(values)

    def listed(self, query):
        found = self.call(query)
        return found and {item["metadata"]["name"] for item in found["items"]}

    def check(self):
        listed = self.host.until("kube-apiserver lists", lambda: self.listed(""))
        assert listed == self.existing, f"kube-apiserver is wrong about {listed ^ self.existing}"
        self.host.until("its cache agrees", lambda: self.listed("?resourceVersion=0") == self.existing)


class Clients:
    def __init__(self, host, cluster):
        self.host = host
        self.consumers, self.watch, self.api = Consumers(host, cluster), Watch(host, cluster), ConfigMaps(host, cluster)
        self.consumers.await_commits()

    def see(self, values):
        for client in self.consumers, self.watch, self.api:
            client.write(values)
        self.consumers.await_values(values)
        self.host.until("the watch has all", lambda: self.watch.has(values))
        self.api.check()

    def signal(self, number):
        for process in [*self.host.processes.values(), self.watch.process]:
            process.send_signal(number)

    @contextmanager
    def across(self, event, lost=()):
        """The body replaces the cluster by one that lacks the values `lost`."""
        self.signal(signal.SIGSTOP)
        yield
        new = names(event, NEW)
        self.consumers.write(new)
        self.watch.write(new)
        self.signal(signal.SIGCONT)

        began = time.monotonic()
        self.api.existing -= set(lost)
        self.api.check()
        self.api.write(new)
        self.api.check()
        api_seconds = time.monotonic() - began
        self.consumers.await_values(new)
        seconds = time.monotonic() - began
        print(f"{event}: kube-apiserver caught up in {api_seconds:.1f} s, and the consumers in {seconds:.1f} s")
        error = self.watch.await_values_or_error(new)
        # etcdctl also gives up if it reconnects to a member that has no leader at that moment.
        assert "no leader" in (error or "") or ("compacted" in (error or "") if lost else not error), error
        print(f"    the watch ends with: {error}" if error else "    the watch has all")
        self.watch.begin()


def await_restore_point(cluster, clients):
    """Returns the time of a restore point that has all writes so far."""
    now_ms = time.time() * 1000 + 100

    def later_restore_point():
        clients.watch.put("tick")
        status = triune(cluster, "status", "--json", f"--endpoints={cluster.addresses('etcd')[0]}")
        cut_ms = status and json.loads(status)["archive"]["last_cut_ms"]
        return cut_ms and cut_ms > now_ms and cut_ms

    at = datetime.fromtimestamp(cluster.until("a later restore point is archived", later_restore_point) / 1000, UTC)
    return f"{at:%FT%T.%f}Z"


def members(cluster):
    return [f"m{member}" for member in cluster.initial_members]


def take_client_ports(standby, primary):
    """Stands in for a change in DNS. A standby is not ready while another process has its ports."""
    standby.stop(*members(standby))
    for own, other in zip(standby.ports, primary.ports):
        own.update(etcd=other["etcd"], kafka=other["kafka"])
    standby.start_all()


def start_standby(standby, url):
    standby.flags += [f"--standby={url}", f"--archive={url}", "--archive-allow-standby"]
    for member in standby.initial_members:
        standby.start(member)
    standby.until(
        "it follows", lambda: triune(standby, "archive", "list", url).count("s behind") == len(standby.initial_members)
    )


def restore(cluster, clients, url):
    at = await_restore_point(cluster, clients)
    clients.see(lost := names("deleted", LOST))
    with clients.across("restore", lost):
        cluster.stop(*members(cluster))
        for name in members(cluster):
            shutil.rmtree(cluster.directory / name)
            assert triune(cluster, "restore", url, f"--at={at}", f"--data-dir={cluster.directory / name}")
        cluster.start_all()
    await_restore_point(cluster, clients)
    status = json.loads(triune(cluster, "status", "--json", f"--endpoints={cluster.addresses('etcd')[0]}"))
    assert triune(cluster, "archive", "make-current", url, status["id"])


def lose_region(primary, standby, clients, url):
    await_restore_point(primary, clients)
    start_standby(standby, url)
    hidden = url.rename(url.with_name("unmounted"))
    clients.see(lost := names("unarchived", LOST))
    with clients.across("promotion", lost):
        primary.stop(*members(primary))
        hidden.rename(url)
        assert triune(standby, "promote", url)
        take_client_ports(standby, primary)


def switch(primary, standby, clients, url):
    await_restore_point(primary, clients)
    start_standby(standby, url)
    with clients.across("switch"):
        assert "nothing is lost" in triune(standby, "promote", url, "--drain")
        for name in members(primary):
            primary.processes.pop(name).wait(TIMEOUT_SECONDS)
        take_client_ports(standby, primary)


@pytest.mark.long
@pytest.mark.usefixtures("kubernetes_bin")
def test_clients_survive_recovery(new_cluster):
    host = new_cluster(size=0)
    first, second, third = (new_cluster(FLAGS, proxied=False) for _ in range(3))
    (url := host.directory / "archive").mkdir()
    first.flags += [f"--archive={url}", "--archive-allow-standby"]
    first.start_all(data_groups=2)
    clients = Clients(host, first)
    try:
        restore(first, clients, url)
        lose_region(first, second, clients, url)
        switch(second, third, clients, url)
    finally:
        clients.watch.process.kill()


class Topics:
    """Each has a consumer group of its own name, and three partitions."""

    PARTITIONS = range(3)

    def __init__(self, cluster):
        self.cluster = cluster
        self.brokers = ",".join(cluster.addresses("kafka"))

    def triune(self, *words, stdin=""):
        command = [*words, f"--brokers={self.brokers}"]
        return self.cluster.until(f"{words} succeeds", lambda: triune(self.cluster, *command, stdin=stdin))

    def create(self, topic):
        self.triune("topic", "create", topic, f"--partitions={len(self.PARTITIONS)}")

    def write(self, topic, value):
        for partition in self.PARTITIONS:
            self.triune("produce", topic, f"--partition={partition}", stdin=f"{value}\n")

    def consumer(self, group, reset="earliest"):
        settings = {"group.id": group, "auto.offset.reset": reset, "enable.auto.commit": False}
        return closing(Consumer({"bootstrap.servers": self.brokers} | settings))

    @contextmanager
    def member(self, topic, reset):
        """A member of the consumer group that has its partitions, and commits nothing."""
        with self.consumer(topic, reset) as consumer:
            consumer.subscribe([topic])
            self.cluster.until("it has partitions", lambda: consumer.poll(0.1) is not None or consumer.assignment())
            yield

    def receive(self, consumer):
        message = consumer.poll(TIMEOUT_SECONDS)
        assert message is not None, "no record arrives"
        assert not message.error(), message.error()
        return message

    def read(self, topic, reset="earliest"):
        """Returns one value for each partition, and commits the offset after it."""
        with self.consumer(topic, reset) as consumer:
            consumer.subscribe([topic])
            messages = [self.receive(consumer) for _ in self.PARTITIONS]
            for message in messages:
                consumer.commit(message, asynchronous=False)
            return [message.value().decode() for message in messages]

    def ranges(self, topic):
        with self.consumer(topic) as consumer:
            return [consumer.get_watermark_offsets(TopicPartition(topic, n), TIMEOUT_SECONDS) for n in self.PARTITIONS]

    def subtracted_lag(self, topic):
        """The lag as autoscalers and exporters compute it."""
        with self.consumer(topic) as consumer:
            committed = consumer.committed([TopicPartition(topic, n) for n in self.PARTITIONS], TIMEOUT_SECONDS)
        return sum(end - at.offset for (_, end), at in zip(self.ranges(topic), committed))

    def logged_commit(self, topic):
        """The offset in partition 0, as a monitor that reads `__consumer_offsets` finds it."""
        with self.consumer("monitor") as consumer:
            consumer.assign([TopicPartition("__consumer_offsets", 0, OFFSET_BEGINNING)])
            while True:
                message = self.receive(consumer)
                if message.key().endswith(topic.encode() + bytes(4)):
                    return int.from_bytes(message.value()[2:10])

    def check_own_lag(self, topic, lag):
        described = json.loads(self.triune("consumer-group", "describe", topic, "--json"))
        assert sum(row["lag"] for row in described["offsets"]) == lag
        cluster = self.cluster
        metric = f'kafka_consumergroup_lag_sum{{consumergroup="{topic}",topic="{topic}"}}'
        cluster.until(f"{metric} is {lag}", lambda: cluster.metric(0, metric) == lag)
        shown = f"<dt>Lag</dt><dd>{lag}</dd>"
        cluster.until("the console agrees", lambda: shown in (cluster.page(0, f"/consumer-group?id={topic}") or ""))


def revision_through_lua(cluster):
    """Returns a new revision, and what a script that stores it as a fencing token reads back."""
    put = ["etcdctl", f"--endpoints={cluster.addresses('etcd')[0]}", "put", "lock", "held", "-w", "json"]
    output = cluster.until("a put succeeds", lambda: run(put, capture_output=True).stdout)
    revision = json.loads(output)["header"]["revision"]
    with redis.Redis.from_url(f"redis://{cluster.addresses('redis')[0]}") as client:
        return revision, client.eval("return cjson.decode(cjson.encode(tonumber(ARGV[1])))", 0, revision)


@pytest.mark.case("gate", "long", data_groups=3)
@pytest.mark.case("long", data_groups=0)
def test_tools_compute_with_the_numbers(new_cluster, data_groups):
    cluster = new_cluster(["--listeners=etcd,redis,kafka,admin"], proxied=False, size=1)
    cluster.start_all(data_groups)
    endpoints = f"--endpoints={cluster.addresses('etcd')[0]}"
    topics = Topics(cluster)
    topics.create("done")
    topics.write("done", "old")
    topics.read("done")

    last_revision = 0
    for number in range(2):
        behind, idle, unread, fresh = (f"{name}-{number}" for name in ("behind", "idle", "unread", "fresh"))
        for topic in behind, idle, unread:
            topics.create(topic)
        for topic in behind, unread:
            topics.write(topic, "old")
        topics.triune("consumer-group", "reset", behind, behind, "--to=earliest")
        backup = cluster.directory / f"backup-{number}"
        with topics.member(idle, "latest"), topics.member(unread, "earliest"):
            assert triune(cluster, "backup", backup, endpoints)
        cluster.stop("m0")
        shutil.rmtree(cluster.data_dir(0))
        assert triune(cluster, "restore", backup, f"--data-dir={cluster.data_dir(0)}")
        cluster.start_all()

        topics.check_own_lag("done", 0)
        assert topics.subtracted_lag("done") == 0
        assert topics.logged_commit("done") == topics.ranges("done")[0][1]

        # This consumer group commits the start of the gap only after the restore.
        topics.check_own_lag(behind, 3)
        assert topics.read(behind) == ["old"] * 3
        assert topics.subtracted_lag(behind) == 0

        topics.create(fresh)
        topics.write(fresh, "new")
        assert [end - first for first, end in topics.ranges(fresh)] == [1] * 3

        # Neither of these has an offset in the backup.
        topics.write(idle, "new")
        assert topics.read(idle, "latest") == ["new"] * 3
        assert topics.read(unread) == ["old"] * 3

        revision, token = revision_through_lua(cluster)
        assert last_revision < revision == token < 10**14
        last_revision = revision
