"""Usage: scenario.py TRIUNE CLIENT=DIRECTORY...

Starts three members, connects the clients to a follower and kills the leader. `scripts/clients-redis` runs it.

A client program takes the standalone port and the cluster port. It checks its library's cluster mode once. Then it
repeats a round of commands in databases 0 and 8 and prints a line for each round: "ok", or "lost" if a value of
database 0 was missing. It exits at the first call that fails.
"""

import os
import random
import socket
import subprocess
import sys
import tempfile
import time
from contextlib import ExitStack
from pathlib import Path

PROGRAMS = Path(__file__).parent
PEER, STANDALONE, CLUSTER = 2380, 6379, 7000
PATIENCE_S = 120
ROUNDS = 10


class Processes(ExitStack):
    def __init__(self):
        super().__init__()
        self.directory = Path(self.enter_context(tempfile.TemporaryDirectory()))
        self.running = {}

    def start(self, name, command, **env):
        with open(self.directory / f"{name}.log", "w") as log:
            process = subprocess.Popen(map(str, command), stdout=log, stderr=log, env=os.environ | env)
        self.running[name] = self.enter_context(process)
        self.callback(process.kill)

    def lines(self, name):
        return (self.directory / f"{name}.log").read_text().splitlines()

    def wait_until(self, what, condition):
        deadline = time.monotonic() + PATIENCE_S
        while not (result := condition()):
            exited = [name for name, process in self.running.items() if process.poll() is not None]
            if exited or time.monotonic() > deadline:
                for name in self.running:
                    print(f"--- {name}", *self.lines(name)[-15:], sep="\n")
                sys.exit(f"failed while waiting until {what}; exited: {exited}")
            time.sleep(0.05)
        return result

    def wait_for_rounds(self, names):
        goals = {name: self.lines(name).count("ok") + ROUNDS for name in names}
        self.wait_until("the clients work", lambda: all(self.lines(n).count("ok") >= goals[n] for n in names))


def free_offsets():
    """Three port offsets, with all ports below the ephemeral range."""
    while True:
        offsets = random.sample(range(20_000, 20_600), 3)
        try:
            for port in (base + offset for base in (PEER, STANDALONE, CLUSTER) for offset in offsets):
                socket.create_server(("127.0.0.1", port)).close()
            return offsets
        except OSError:
            continue


def cli(port, *args, script=""):
    command = ["redis-cli", "-p", str(port), *args]
    return subprocess.run(command, input=script, capture_output=True, text=True, timeout=PATIENCE_S).stdout.split()


def serving_owner(offsets):
    if all(cli(STANDALONE + offset, "set", "ready", "1") == ["OK"] for offset in offsets):
        return next((o for o in offsets if "triune_owner:1" in cli(STANDALONE + o, "info", "replication")), None)


def check_tools(offset):
    script = "set k v\nget k\nexpire k 100\nrpush l a\nblpop l 1\nmulti\ndel k\nexec\n"
    for options in (["-n", "0"], ["-n", "8"], ["-3"]):
        output = cli(STANDALONE + offset, *options, script=script)
        assert output == "OK v 1 1 l a OK QUEUED 1".split(), (options, output)
    assert cli(CLUSTER + offset, "-c", "get", "ready") == ["1"]
    # It exits with an error at the first error reply.
    command = ["redis-benchmark", "-p", str(STANDALONE + offset), "-n", "1000", "--csv"]
    result = subprocess.run(command, capture_output=True, text=True, timeout=PATIENCE_S)
    assert result.returncode == 0 and "MSET" in result.stdout and not result.stderr, result


def start_client(processes, name, home, offset):
    command = {
        "redis-py": [sys.executable, "-u", PROGRAMS / "redis_py.py"],
        "ioredis": ["node", PROGRAMS / "io_redis.js"],
        "go-redis": [f"{home}/client"],
        "rueidis": [f"{home}/client"],
        "jedis": ["java", "-cp", f"{home}:{home}/*", "JedisClient"],
    }[name]
    ports = [STANDALONE + offset, CLUSTER + offset]
    processes.start(name, command + ports, PYTHONPATH=home, NODE_PATH=f"{home}/node_modules")


def run(processes, triune, clients):
    offsets = free_offsets()
    members = ",".join(f"m{offset}=127.0.0.1:{PEER + offset}" for offset in offsets)
    for offset in offsets:
        name = f"m{offset}"
        flags = ["--name", name, "--port-offset", offset, "--data-dir", processes.directory / name]
        flags += ["--cache-memory-databases", "0-7"]
        processes.start(name, [triune, "start", "--listeners", "redis", "--initial-cluster", members, *flags])
    owner = processes.wait_until("there is an owner", lambda: serving_owner(offsets))
    offsets.remove(owner)
    for offset in (owner, offsets[0]):
        check_tools(offset)
    print("redis-cli, redis-benchmark: ok")

    # One of the two followers becomes the owner, and the other goes on forwarding.
    for index, (name, home) in enumerate(clients.items()):
        start_client(processes, name, home, offsets[index % 2])
    processes.wait_for_rounds(clients)
    # Jedis waits only 2 s for a reply, which an election can exceed. It must work again afterwards.
    jedis = processes.running.pop("jedis", None)
    processes.running.pop(f"m{owner}").kill()
    processes.wait_until("there is a new owner", lambda: serving_owner(offsets))
    processes.wait_for_rounds(clients.keys() - {"jedis"})
    if jedis:
        print("jedis:", "did not notice the election" if jedis.poll() is None else "failed during the election")
        jedis.kill()
        start_client(processes, "jedis", clients["jedis"], offsets[0])
        processes.wait_for_rounds(clients)
    for name in clients:
        assert processes.lines(name).count("lost") <= 1, f"{name} lost values more than once"
        print(f"{name}: ok")


with Processes() as processes:
    run(processes, sys.argv[1], dict(argument.split("=", 1) for argument in sys.argv[2:]))
