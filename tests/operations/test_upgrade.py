"""Rolling upgrades and rollbacks.

Replaces the binary of one member at a time, under load: from the earlier build to the later one, back, and forward
again. Then it raises the cluster version. The earlier build is TRIUNE_EARLIER, or else this one. The later build is
this one, acting as if it had one more cluster version.

1. No call fails. Each member has an etcd client and a Redis client, which never retry a call. As behind a load
   balancer, they pause while their own member restarts. The Kafka producer is librdkafka, and never pauses for that.
2. After each restart, both builds have the same digests in all groups. In the end, every write exists exactly once.
3. Raising the version needs all members. Then the load continues in a topic on new data groups, and the cache is spread
   over them.
4. From then on, the earlier build rejects the data and the cluster.
"""

import base64
import http.client
import json
import os
import shlex
import shutil
import subprocess
import threading
import time
import traceback
from collections import Counter
from contextlib import ExitStack, closing, contextmanager, suppress

import pytest
import redis
from confluent_kafka import OFFSET_BEGINNING, Consumer, Producer, TopicPartition
from redis.backoff import NoBackoff
from redis.retry import Retry

from support import HOST, install
from support.binary import build
from support.cluster import MEMBERS, TIMEOUT_SECONDS, background

OLD_TOPIC, NEW_TOPIC, PARTITIONS = "records", "placed", 6
DATA_GROUPS = 3
TOO_OLD = "upgrade this member"


class Client:
    """Calls `step` with increasing numbers. Holding `lock` pauses it."""

    def __init__(self, cluster, member, name):
        self.cluster, self.member, self.name = cluster, member, name
        self.lock, self.done, self.failure, self.is_stopped = threading.Lock(), 0, None, False
        self.topic = OLD_TOPIC
        self.connect()
        background(self.run)

    def run(self):
        try:
            while not self.is_stopped:
                with self.lock:
                    if not self.is_stopped:
                        self.step(self.done + 1)
                        self.done += 1
                time.sleep(0.02)
        except Exception:
            self.failure = traceback.format_exc()

    def records(self):
        return [f"{self.name} {number}" for number in range(1, self.done + 1)]


class EtcdClient(Client):
    def connect(self):
        self.http = http.client.HTTPConnection(HOST, self.cluster.ports[self.member]["etcd"], TIMEOUT_SECONDS)

    def step(self, number):
        """One commit across the three stores. It succeeds only if the key has had exactly the earlier writes."""
        keys = self.name, f".triune/cache/0/{self.name}", f".triune/mq/{self.topic}//{self.name}"
        puts = [{"request_put": {"key": encode(key), "value": encode(f"{self.name} {number}")}} for key in keys]
        compare = {"key": encode(self.name), "target": "VERSION", "version": number - 1}
        self.http.request("POST", "/v3/kv/txn", json.dumps({"compare": [compare], "success": puts}))
        reply = json.load(self.http.getresponse())
        assert reply.get("succeeded"), reply


class RedisClient(Client):
    def connect(self):
        port, options = self.cluster.ports[self.member]["redis"], {"retry": Retry(NoBackoff(), 0)}
        self.redis = redis.Redis(HOST, port, socket_timeout=TIMEOUT_SECONDS, **options)

    def step(self, number):
        count = self.redis.incr(self.name)
        assert count == number, f"the counter is {count} after {number} calls"

    def records(self):
        return []


class KafkaClient(Client):
    def connect(self):
        brokers = ",".join(self.cluster.addresses("kafka"))
        self.producer = Producer({"bootstrap.servers": brokers, "enable.idempotence": True, "log_level": 2})

    def step(self, number):
        errors = []
        self.producer.produce(
            self.topic, f"{self.name} {number}", str(number), on_delivery=lambda error, _: errors.append(error)
        )
        self.producer.flush(TIMEOUT_SECONDS)
        assert errors == [None], errors


class Upgrade:
    def __init__(self, cluster, earlier, later, data_groups):
        self.cluster, self.earlier, self.later = cluster, earlier, later
        cluster.binary = self.earlier
        cluster.start_all(data_groups)
        self.create_topic(OLD_TOPIC)
        self.clients = [KafkaClient(cluster, None, "kafka")]
        for member in MEMBERS:
            self.clients += [
                EtcdClient(cluster, member, f"etcd{member}"),
                RedisClient(cluster, member, f"redis{member}"),
            ]
        self.await_progress()

    def run(self):
        self.restart(0, self.later)
        before = self.status()["cluster_version"]
        assert self.status()["behind"] == ["m1", "m2"], self.status()
        self.rejected("m1 understands only", "upgrade", "finish")
        for member in 1, 2:
            self.restart(member, self.later)
        for member in 2, 1:
            self.restart(member, self.earlier)
        self.rejected("m2 understands only", "upgrade", "finish")
        self.restart(0, self.earlier)
        for member in MEMBERS:
            self.restart(member, self.later)

        assert self.status()["cluster_version"] == before, self.status()
        print(self.command("upgrade", "finish").stdout)
        self.cluster.add_data_groups(DATA_GROUPS)
        self.create_topic(NEW_TOPIC)
        for client in self.clients:
            client.topic = NEW_TOPIC
        self.await_progress()
        for member in MEMBERS:
            assert self.cluster.metric(member, "triune_cluster_version") > before
        self.cluster.until("each data group has records", lambda: all(it["bytes"] for it in self.data_groups()))
        self.cluster.spread_slots()
        self.check_the_earlier_build_is_rejected()
        self.check_records()
        print("no call failed:", {client.name: client.done for client in self.clients})

    def create_topic(self, name):
        brokers = f"--brokers={self.cluster.addresses('kafka')[0]}"
        subprocess.run(
            [self.cluster.binary, "topic", "create", name, f"--partitions={PARTITIONS}", brokers], check=True
        )

    def restart(self, member, binary):
        print(f"m{member} restarts with {binary}", flush=True)
        with self.stopped(member):
            self.cluster.binary = binary
            self.cluster.start(member)

    @contextmanager
    def stopped(self, member):
        """The steps of docs/operating/upgrades.md. The body must start the member again."""
        own = [client for client in self.clients if client.member == member]
        with paused(own):
            process = self.cluster.processes.pop(f"m{member}")
            process.terminate()
            try:
                assert process.wait(TIMEOUT_SECONDS) == 0, self.cluster.log(f"m{member}")[-3000:]
            finally:
                process.kill()
            self.await_progress([client for client in self.clients if client.member not in (member, None)])
            yield
            self.cluster.until(f"m{member} is ready", lambda: self.is_ready(member))
            for client in own:
                client.connect()
        self.await_progress()
        self.check_digests()

    def is_ready(self, member):
        with (
            suppress(OSError),
            closing(http.client.HTTPConnection(HOST, self.cluster.ports[member]["etcd"], 10)) as page,
        ):
            page.request("GET", "/readyz")
            return page.getresponse().status == 200

    def await_progress(self, clients=None):
        goals = {client: client.done + 20 for client in clients or self.clients}

        def is_reached():
            for client in self.clients:
                assert not client.failure, f"a call of {client.name} failed:\n{client.failure}"
            return all(client.done >= goal for client, goal in goals.items())

        self.cluster.until("the clients make progress", is_reached)

    def check_digests(self):
        def at_equal_positions():
            pages = [json.loads(self.cluster.page(member, "/groups")) for member in MEMBERS]
            return len({tuple(group["applied"] for group in page) for page in pages}) == 1 and pages

        with paused(self.clients):
            pages = self.cluster.until("all members have applied the same entries", at_equal_positions)
        assert len({tuple(group["digest"] for group in page) for page in pages}) == 1, pages

    def check_the_earlier_build_is_rejected(self):
        cluster = self.cluster
        for has_data in True, False:
            with self.stopped(2):
                if not has_data:
                    shutil.rmtree(cluster.directory / "m2")
                cluster.binary = self.earlier
                cluster.start(2)
                code, last_line = cluster.processes["m2"].wait(TIMEOUT_SECONDS), cluster.log("m2").splitlines()[-1]
                print(last_line)
                assert code == 1
                assert TOO_OLD in last_line
                cluster.binary = self.later
                cluster.start(2)

    def check_records(self):
        self.await_progress()
        with paused(self.clients):
            for client in self.clients:
                assert not client.failure, client.failure
                client.is_stopped = True
        settings = {"group.id": "audit", "enable.partition.eof": True, "enable.auto.commit": False}
        consumer = Consumer({"bootstrap.servers": ",".join(self.cluster.addresses("kafka"))} | settings)
        partitions = [(topic, number) for topic in (OLD_TOPIC, NEW_TOPIC) for number in range(PARTITIONS)]
        consumer.assign([TopicPartition(*partition, OFFSET_BEGINNING) for partition in partitions])
        found, expected = Counter(), Counter(record for client in self.clients for record in client.records())
        ended = set()

        def has_read_all():
            for message in consumer.consume(100_000, 1):
                if message.error():
                    ended.add((message.topic(), message.partition()))
                else:
                    found[message.value().decode()] += 1
            return len(ended) == len(partitions) and found.total() >= expected.total()

        self.cluster.until("the topics are read", has_read_all)
        consumer.close()
        assert found == expected, f"lost: {expected - found}, duplicated: {found - expected}"

    def command(self, *words, member=0, check=True):
        endpoint = f"--endpoints={self.cluster.addresses('etcd')[member]}"
        result = subprocess.run([self.later, *words, endpoint, "--timeout=60s"], capture_output=True, text=True)
        assert result.returncode == 0 or not check, result
        return result

    def status(self):
        return json.loads(self.command("upgrade", "status", "--json").stdout)

    def data_groups(self):
        return [group for group in self.cluster.placement()["groups"] if group["group"] != 0]

    def rejected(self, reason, *words):
        result = self.command(*words, check=False)
        print(result.stderr, end="")
        assert result.returncode == 1, result
        assert reason in result.stderr, result


@contextmanager
def paused(clients):
    with ExitStack() as locks:
        for client in clients:
            locks.enter_context(client.lock)
        yield


def encode(text):
    return base64.b64encode(text.encode()).decode()


@pytest.fixture(scope="module")
def later_binary(tmp_path_factory):
    """A debug build that also supports a cluster version that only tests have."""
    wrapper = tmp_path_factory.mktemp("later") / "triune"
    install.write_script(wrapper, f'TRIUNE_TEST_NEXT_VERSION=1 exec {shlex.quote(str(build("dev")))} "$@"')
    return wrapper


@pytest.mark.case("long", data_groups=0)
@pytest.mark.case("long", data_groups=2)
def test_rolling_upgrade(cluster, binary, later_binary, data_groups):
    earlier_binary = os.path.abspath(os.getenv("TRIUNE_EARLIER") or binary)
    Upgrade(cluster, earlier_binary, later_binary, data_groups).run()
