"""The cache serves no stale read and loses no write under faults.

Clients on all three members write increasing numbers and read them, while members are killed, paused and partitioned.
Each key has one writer, so a read can be checked against the last acknowledgement before it began.

1. No read is older than an acknowledged write, or than an earlier read.
2. A key that was written is never missing, whether a command, a script or an etcd put wrote it.
3. A list holds every acknowledged element, once and in order.
4. After each fault, the cache of a tracking client on each member holds nothing from before the fault ended.
5. A value that was stored with a fill token is not older than the last acknowledged delete.
"""

import base64
import itertools
import json
import random
import socket
import time
import urllib.request
from collections import Counter
from contextlib import closing
from http.client import HTTPException

import pytest

from support import HOST, effort
from support.cluster import MEMBERS, background

DATABASES = 0, 8
REQUEST_TIMEOUT_SECONDS = 15
HTTP = urllib.request.build_opener(urllib.request.ProxyHandler({}))


class Redis:
    """A RESP3 connection that never retries a command. `cache` follows the invalidations."""

    def __init__(self, port):
        self.socket = socket.create_connection((HOST, port), REQUEST_TIMEOUT_SECONDS)
        self.input, self.cache = self.socket.makefile("rb"), {}
        self.call("HELLO 3")

    def close(self):
        self.input.close()
        self.socket.close()

    def call(self, command):
        self.socket.sendall(f"{command}\r\n".encode())
        return self.read()

    def read(self):
        line = self.input.readline().decode()
        kind, text = line[:1], line[1:-2]
        if not line.endswith("\r\n") or line.startswith(("-LOADING", "-TRYAGAIN")):
            raise ConnectionError(line)
        assert kind != "-", line
        if kind == "$":
            return self.input.readline().decode()[:-2]
        if kind not in "*%>":
            return None if kind == "_" else text
        items = [self.read() for _ in range(int(text) * (2 if kind == "%" else 1))]
        if kind != ">":
            return items
        for key in items[1] or list(self.cache):
            self.cache.pop(key, None)
        return self.read()


class Register:
    """A key with one writer. `floor` is the highest value that was acknowledged or read."""

    numbers = itertools.count()

    def __init__(self, database):
        self.database, self.key, self.floor = database, f"register:{next(self.numbers)}", 0

    def check(self, floor, value):
        assert int(value or 0) >= floor, f"stale read: {self.key} is {value} after {floor}"


class Workload:
    def __init__(self, cluster):
        self.cluster, self.errors, self.done, self.stopped = cluster, [], Counter(), False
        self.retired, self.appended, self.caches = [], [[] for _ in MEMBERS], {}
        self.values = itertools.count(1)
        self.roles = [
            (role, member, database) for role in (self.write, self.read) for member in MEMBERS for database in DATABASES
        ]
        self.roles += [(role, member, 0) for role in (self.append, self.track) for member in MEMBERS]
        self.roles += [(self.fill, member, 0) for member in MEMBERS]
        self.roles.append((self.invalidate, 0, 0))
        # A row of the application's database, and its copy in the cache.
        self.row, self.copy = 0, Register(0)
        self.registers = {(member, database): Register(database) for member in MEMBERS for database in DATABASES}
        self.threads = [background(self.run, *role) for role in self.roles]

    def connect(self, member):
        return closing(Redis(self.cluster.ports[member]["redis"]))

    def run(self, role, member, database):
        """A role is a generator. It starts again on a new connection after a failure."""
        while not self.stopped:
            try:
                with self.connect(member) as redis:
                    redis.call(f"SELECT {database}")
                    for _ in itertools.takewhile(lambda _: not self.stopped, role(redis, member, database)):
                        self.done[role, member, database] += 1
                        time.sleep(random.uniform(0, 0.3))
            except (OSError, HTTPException):
                time.sleep(0.2)
            except Exception as error:
                self.errors.append(error)
                raise

    def write(self, redis, member, database):
        # A write without a reply may take effect at any time, so the writer moves on to a new key.
        self.retired.append(self.registers[member, database])
        register = self.registers[member, database] = Register(database)
        for value in self.values:
            if value % 3 == 0 and not self.cluster.data_group_ids:
                self.put(member, f".triune/cache/{register.database}/{register.key}", value)
            elif value % 3 == 1:
                # The script declares another key of the same slot, so the leader learns of the write only afterwards.
                redis.call(f"EVAL \"redis.call('set', unpack(ARGV))\" 1 {{{register.key}}} {register.key} {value}")
            else:
                redis.call(f"SET {register.key} {value}")
            register.floor = value
            register.check(value, redis.call(f"GET {register.key}"))
            yield
            self.read_register(redis, register)

    def put(self, member, key, value):
        body = {name: base64.b64encode(str(text).encode()).decode() for name, text in [("key", key), ("value", value)]}
        url = f"http://{self.cluster.addresses('etcd')[member]}/v3/kv/put"
        HTTP.open(url, json.dumps(body).encode(), REQUEST_TIMEOUT_SECONDS).close()

    def read(self, redis, _member, database):
        while True:
            yield self.read_register(redis, self.registers[random.choice(MEMBERS), database])

    def read_register(self, redis, register):
        floor, value = register.floor, redis.call(f"GET {register.key}")
        register.check(floor, value)
        register.floor = max(register.floor, int(value or 0))
        self.done["reads"] += 1

    def append(self, redis, member, _database):
        for value in self.values:
            redis.call(f"RPUSH list:{member} {value}")
            yield self.appended[member].append(value)

    def track(self, redis, member, _database):
        redis.call("CLIENT TRACKING ON")
        self.caches[member] = redis.cache
        while True:
            register = random.choice(list(self.registers.values()))
            redis.call(f"SELECT {register.database}")
            if register.key not in redis.cache:
                redis.cache[register.key] = redis.call(f"GET {register.key}")
            yield

    def fill(self, redis, _member, _database):
        """Only a hit counts as progress."""
        while not self.stopped:
            floor = self.copy.floor
            value, token = redis.call(f"FILL.GET {self.copy.key} 2000 1000") or (None, None)
            if token:
                row = self.row
                # A slow reader, which a writer can overtake.
                time.sleep(random.choice([0, 0, 0.2]))
                redis.call(f"FILL.SET {self.copy.key} {token} {row}")
            elif value is not None:
                yield self.copy.check(floor, value)

    def invalidate(self, redis, _member, _database):
        for command in itertools.cycle(["DEL", "EVAL \"redis.call('del', KEYS[1])\" 1"]):
            self.row += 1
            redis.call(f"{command} {self.copy.key}")
            self.copy.floor = self.row
            # Two pauses give a fill the time to succeed.
            yield
            yield

    def await_progress(self):
        before, floors = self.done.copy(), {register.key: register.floor for register in self.all_registers()}

        def has_progress():
            assert not self.errors, self.errors
            return all(self.done[role] > before[role] for role in self.roles)

        def caches_are_fresh():
            cached = [item for cache in self.caches.values() for item in cache.copy().items()]
            return all(value is None or int(value) >= floors.get(key, 0) for key, value in cached)

        self.cluster.until("all clients make progress", has_progress)
        self.cluster.until("the tracking clients have dropped old values", caches_are_fresh)

    def all_registers(self):
        return [*self.retired, *self.registers.values()]

    def audit(self, member):
        with self.connect(member) as redis:
            for register in self.all_registers():
                redis.call(f"SELECT {register.database}")
                register.check(register.floor, redis.call(f"GET {register.key}"))
            redis.call("SELECT 0")
            for writer in MEMBERS:
                stored = [int(value) for value in redis.call(f"LRANGE list:{writer} 0 -1")]
                assert len(stored) == len(set(stored)), f"list:{writer} has a duplicate"
                acknowledged = set(self.appended[writer])
                assert [n for n in stored if n in acknowledged] == self.appended[writer], (
                    f"list:{writer} lost an element"
                )

    def finish(self):
        self.stopped = True
        for thread in self.threads:
            thread.join()
        assert not self.errors, self.errors
        for member in MEMBERS:
            self.cluster.until("the audit gets its replies", lambda: succeeds(self.audit, member))


def succeeds(function, *arguments):
    try:
        function(*arguments)
        return True
    except OSError:
        return False


@pytest.mark.case("gate", faults=4, data_groups=2)
@pytest.mark.case("long", faults=effort(9, 50), data_groups=0)
@pytest.mark.case("long", faults=effort(9, 50), data_groups=2)
def test_consistency(new_cluster, faults, data_groups):
    cluster = new_cluster(["--listeners=etcd,redis,admin"])
    cluster.start_all(data_groups)
    cluster.spread_slots()
    workload = Workload(cluster)
    for _ in itertools.chain([None], cluster.faults(faults)):
        workload.await_progress()
    workload.finish()
    print(f"{next(workload.values)} writes, {workload.done['reads']} reads")
