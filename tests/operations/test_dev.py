"""`triune dev` for an application's tests: on a terminal, many at once, and in a container.

node/tests/operate/dev.rs has the exit status, the cleanup and the options.
"""

import json
import os
import pty
import signal
import socket
import sys
import threading
from contextlib import ExitStack, suppress
from subprocess import PIPE, Popen

import pytest

from support.processes import output

# Prints each SIGINT that it gets, until SIGTERM. It waits for them, because handlers would merge two.
COUNT_INTERRUPTS = """
import signal
signals = {signal.SIGINT, signal.SIGTERM}
signal.pthread_sigmask(signal.SIG_BLOCK, signals)
print("got", input(), flush=True)
while signal.sigwait(signals) == signal.SIGINT:
    print("interrupt", flush=True)
print("done", flush=True)
"""

# A test suite that would notice another one's keys, records or consumer group.
SUITE = """
import os, sys
import confluent_kafka as kafka, redis
name = sys.argv[1].encode()
cache = redis.from_url(os.environ["REDIS_URL"])
brokers = {"bootstrap.servers": os.environ["KAFKA_BOOTSTRAP_SERVERS"]}
producer = kafka.Producer(brokers)
for number in range(1, 101):
    assert cache.rpush("list", name) == number
    producer.produce("topic", name)
assert producer.flush(120) == 0
consumer = kafka.Consumer(brokers | {"group.id": "group", "auto.offset.reset": "earliest"})
consumer.subscribe(["topic"])
assert [record.value() for record in consumer.consume(100, 120)] == [name] * 100
assert consumer.get_watermark_offsets(kafka.TopicPartition("topic", 0)) == (0, 100)
consumer.close()
# No suite ends before all have come this far.
print("passed", flush=True)
sys.stdin.read()
assert cache.lrange("list", 0, -1) == [name] * 100
"""

# Uses Metadata, FindCoordinator and DescribeCluster, and prints the broker's address.
KAFKA_CLIENT = """
import sys, uuid
import confluent_kafka as kafka, confluent_kafka.admin
brokers, topic = {"bootstrap.servers": sys.argv[1]}, uuid.uuid4().hex
producer = kafka.Producer(brokers)
producer.produce(topic, b"value")
assert producer.flush(30) == 0
consumer = kafka.Consumer(brokers | {"group.id": topic, "auto.offset.reset": "earliest"})
consumer.subscribe([topic])
assert consumer.poll(30).value() == b"value"
consumer.commit(asynchronous=False)
consumer.close()
admin = kafka.admin.AdminClient(brokers)
[node] = admin.describe_cluster().result(30).nodes
print(f"{node.host}:{node.port}")
"""


@pytest.mark.gate
@pytest.mark.parametrize("has_terminal", [True, False])
def test_each_interrupt_reaches_the_command_once(binary, has_terminal):
    ours, theirs = pty.openpty()
    session = ["env", "--default-signal", "setsid", *(["--ctty"] if has_terminal else [])]
    command = [*session, binary, "dev", "--", sys.executable, "-c", COUNT_INTERRUPTS]
    with Popen(command, stdin=theirs, stdout=PIPE, text=True) as dev:
        try:
            os.write(ours, b"input\n")
            assert dev.stdout.readline() == "got input\n"
            # While triune is stopped, the command handles a signal that it got directly. A second one would not merge.
            if has_terminal:
                dev.send_signal(signal.SIGSTOP)
                os.write(ours, b"\x03")
                assert dev.stdout.readline() == "interrupt\n"
                dev.send_signal(signal.SIGCONT)
            else:
                os.killpg(dev.pid, signal.SIGINT)
                assert dev.stdout.readline() == "interrupt\n"
        finally:
            dev.send_signal(signal.SIGCONT)
            dev.terminate()
        assert dev.stdout.read() == "done\n"
    assert dev.returncode == 0
    os.close(ours)
    os.close(theirs)


@pytest.mark.long
def test_twenty_suites_at_once(binary, tmp_path):
    with ExitStack() as stack:
        options = {"stdin": PIPE, "stdout": PIPE, "text": True, "env": os.environ | {"TMPDIR": str(tmp_path)}}
        commands = [[binary, "dev", "--", sys.executable, "-c", SUITE, str(number)] for number in range(20)]
        runs = [stack.enter_context(Popen(command, **options)) for command in commands]
        assert [run.stdout.readline() for run in runs] == ["passed\n"] * 20
        assert len(list(tmp_path.iterdir())) == 20
    assert [run.returncode for run in runs] == [0] * 20
    assert not list(tmp_path.iterdir())


@pytest.mark.long
@pytest.mark.isolated("unshare", "--net", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc")
@pytest.mark.parametrize(
    ("port", "flags", "asks"),
    [(9092, [], False), (19092, ["--kafka-advertise=127.0.0.1:19092"], False), (32768, [], True)],
    ids=["same-port", "other-port", "port-chosen-later"],
)
def test_a_container_serves_the_host_and_other_containers(binary, tmp_path, port, flags, asks):
    """The test's namespace is the host. It has a bridge with two containers, as with Docker Compose."""
    output("mount", "-t", "tmpfs", "tmpfs", "/run")
    ip("link set lo up", "link add net up type bridge", "addr add 10.0.0.1/24 dev net")
    in_server, in_app = add_container("server", "10.0.0.2"), add_container("app", "10.0.0.3")
    command = [binary, "dev", "--listen-host=0.0.0.0", "--insecure", "--json", f"--data-dir={tmp_path}", *flags]
    dev = Popen([*in_server, *command], stdout=PIPE)
    assert json.loads(dev.stdout.readline())["TRIUNE_CONSOLE_URL"] == "http://127.0.0.1:8379/"
    for published, inner in (port, 9092), (16379, 6379), (12379, 2379), (18379, 8379):
        publish(published, ("10.0.0.2", inner))

    def status(url, *wrapper):
        return output(*wrapper, "curl", "--noproxy", "*", "-so", os.devnull, "-w", "%{http_code}", url)

    if asks:
        assert status(f"http://localhost:{port}/advertise") == "200"
    # Neither of these changes the port.
    assert status("http://10.0.0.2:9092/advertise", *in_app) == "200"
    assert status("http://10.0.0.2:9092/") == "404"

    for wrapper, address in ([], f"127.0.0.1:{port}"), (in_app, "10.0.0.2:9092"), (in_server, "127.0.0.1:9092"):
        assert output(*wrapper, sys.executable, "-c", KAFKA_CLIENT, address) == address
    assert output("redis-cli", "-p", 16379, "set", "key", "host") == "OK"
    assert output(*in_app, "redis-cli", "-h", "10.0.0.2", "get", "key") == "host"
    assert output("etcdctl", "--endpoints=127.0.0.1:12379", "put", "key", "host") == "OK"
    assert output(*in_app, "etcdctl", "--endpoints=10.0.0.2:2379", "get", "key") == "key\nhost"
    assert status("http://localhost:18379/") == "200"
    assert "127.0.0.1:2380" in output(*in_server, "ss", "-ltnH"), "the peer port is exposed"


def ip(*commands):
    for command in commands:
        output("ip", *command.split())


def add_container(name, address):
    """Returns the command that runs its arguments in the new container."""
    ip(f"netns add {name}", f"link add {name} master net up type veth peer eth0 netns {name}")
    inside = "link set lo up", f"addr add {address}/24 dev eth0", "link set eth0 up", "route add default via 10.0.0.1"
    ip(*(f"-n {name} {command}" for command in inside))
    return ["ip", "netns", "exec", name]


def publish(port, target):
    """Forwards a port of 127.0.0.1 as docker-proxy does, whose connections come from the gateway's address."""
    listener = socket.create_server(("127.0.0.1", port))

    def copy(source, destination):
        with suppress(OSError):
            while data := source.recv(65536):
                destination.sendall(data)
            destination.shutdown(socket.SHUT_WR)

    def accept():
        while True:
            sockets = listener.accept()[0], socket.create_connection(target)
            for direction in sockets, sockets[::-1]:
                threading.Thread(target=copy, args=direction, daemon=True).start()

    threading.Thread(target=accept, daemon=True).start()
