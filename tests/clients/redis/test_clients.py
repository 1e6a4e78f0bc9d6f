"""Stock Redis clients work through a leader failover, connected to a follower.

A client program takes the standalone port and the cluster port. It checks its library's cluster mode once. Then it
repeats a round of commands in databases 0 and 8 and prints "ok" for each round. It exits at the first call that fails,
or if a value is missing. The leader's crash disconnects the subscribers, so a client resends its message when its
library has subscribed again.
"""

import subprocess
import sys
from pathlib import Path

import pytest

from support import install
from support.cluster import TIMEOUT_SECONDS

PROGRAMS = Path(__file__).parent
ROUNDS = 10
CLIENTS = {"basic": ["redis-py"], "all": ["redis-py", "ioredis", "go-redis", "rueidis", "jedis"]}


def lines(cluster, client):
    return (cluster.directory / f"{client}.out").read_text().splitlines()


def await_rounds(cluster, clients):
    goals = {client: lines(cluster, client).count("ok") + ROUNDS for client in clients}
    cluster.until("the clients work", lambda: all(lines(cluster, name).count("ok") >= goals[name] for name in clients))


def cli(port, *args, script=""):
    command = ["redis-cli", "-p", str(port), *args]
    return subprocess.run(command, input=script, capture_output=True, text=True, timeout=TIMEOUT_SECONDS).stdout.split()


def accept_writes(members):
    return all(cli(ports["redis"], "set", "ready", "1") == ["OK"] for ports in members)


def check_tools(ports):
    script = "set k v\nget k\nexpire k 100\nrpush l a\nblpop l 1\nmulti\ndel k\nexec\n"
    for options in (["-n", "0"], ["-n", "8"], ["-3"]):
        output = cli(ports["redis"], *options, script=script)
        assert output == "OK v 1 1 l a OK QUEUED 1".split(), (options, output)
    assert cli(ports["redis-cluster"], "-c", "get", "ready") == ["1"]
    # It exits with an error at the first error reply.
    command = ["redis-benchmark", "-p", str(ports["redis"]), "-n", "1000", "--csv"]
    result = subprocess.run(command, capture_output=True, text=True, timeout=TIMEOUT_SECONDS)
    assert result.returncode == 0, result
    assert "MSET" in result.stdout, result
    assert not result.stderr, result


def client_program(name):
    """Installs a client library, and returns the command of its program."""

    def library(version, download, package):
        return install.once(f"redis-clients/{name}-{version}", lambda it: download(it, package.format(version)))

    match name:
        case "ioredis":
            return install.node_program(library("6.1.0", install.npm, "ioredis@{}"), PROGRAMS / "io_redis.js")
        case "go-redis":
            module = library(install.GO_REDIS_VERSION, install.go_get, install.GO_REDIS)
            return install.go_program(module, PROGRAMS / "go_redis.go")
        case "rueidis":
            module = library("1.0.80", install.go_get, "github.com/redis/rueidis@v{}")
            return install.go_program(module, PROGRAMS / "rueidis.go")
        case "jedis":
            jars = library("8.0.2", install.maven, "redis.clients:jedis:{}")
            return install.java_program(jars, PROGRAMS / "JedisClient.java")
    return sys.executable, "-u", PROGRAMS / "redis_py.py"


def start_client(cluster, name, program, ports):
    cluster.spawn(name, [*program, str(ports["redis"]), str(ports["redis-cluster"])])


@pytest.fixture
def clients(selection):
    return {name: client_program(name) for name in CLIENTS[selection]}


@pytest.mark.case("gate", selection="basic")
@pytest.mark.case("long", selection="all")
def test_failover(cluster, clients):
    cluster.flags += ["--listeners=redis,admin"]
    cluster.start_all()
    cluster.until("all members accept writes", lambda: accept_writes(cluster.ports))
    leader = cluster.leader()
    followers = [cluster.ports[member] for member in cluster.members if member != leader]
    for ports in (cluster.ports[leader], followers[0]):
        check_tools(ports)

    # One of the two followers becomes the leader, and the other keeps forwarding.
    for index, (name, program) in enumerate(clients.items()):
        start_client(cluster, name, program, followers[index % 2])
    await_rounds(cluster, clients)
    # Jedis waits only 2 s for a reply, which an election can exceed. It must work again afterwards.
    jedis = cluster.processes.pop("jedis", None)
    cluster.stop(f"m{leader}")
    cluster.until("the others accept writes", lambda: accept_writes(followers))
    await_rounds(cluster, clients.keys() - {"jedis"})
    if jedis:
        print("jedis:", "did not notice the election" if jedis.poll() is None else "failed during the election")
        jedis.kill()
        jedis.wait()
        (cluster.directory / "jedis.out").unlink()
        start_client(cluster, "jedis", clients["jedis"], followers[0])
        await_rounds(cluster, clients)
