"""Redis, etcd and SQL clients that commit transactions over keys, cache entries and a topic.

commit_history.py checks what they observe. The first letter of a register says where it is: k is a key, c a cache
entry, and s a row that SQL copies to the cache.
"""

import base64
import http.client
import itertools
import json
import random
import re
import subprocess
import time
from collections import Counter, defaultdict
from contextlib import closing, suppress

import psycopg
import redis
from redis.backoff import NoBackoff
from redis.retry import Retry

from faults.commit_history import Txn, check
from support import HOST
from support.cluster import MEMBERS, background

TOPIC = "log"
REQUEST_TIMEOUT_SECONDS = 20
# After this many transactions the clients move on to new registers, which keeps the values short.
GENERATION = 100


def ids_of(value):
    return (value or "").split()


class RedisClient:
    def __init__(self, workload, member):
        port = workload.cluster.ports[member]["redis"]
        options = {"socket_timeout": REQUEST_TIMEOUT_SECONDS, "retry": Retry(NoBackoff(), 0), "decode_responses": True}
        self.workload, self.redis = workload, redis.Redis(HOST, port, **options)

    def close(self):
        self.redis.close()

    def run(self):
        txn, reads = self.workload.begin("kcc", "ccs")
        multi = self.redis.pipeline()
        for name in reads:
            multi.get(name)
        for name in txn.appends:
            if name[0] == "k":
                value, revision = self.redis.execute_command("KV.GET", name, "WITHREVISION")
                txn.reads[name] = ids_of(value)
                multi.execute_command("KV.CHECK", name, "MOD", revision)
                multi.execute_command("KV.PUT", name, f"{value or ''} {txn.id}")
            else:
                multi.append(name, f" {txn.id}")
            if txn.publishes:
                multi.execute_command("MQ.PRODUCE", TOPIC, name, txn.id)
        # Sent a second time below, whatever became of the first.
        is_retried = txn.appends and random.random() < 0.1
        if is_retried:
            multi.execute_command("TXN.ONCE", txn.id, 3600)
        commands = list(multi.command_stack)
        try:
            txn.reads |= zip(reads, map(ids_of, multi.execute()))
            txn.committed, txn.end = True, time.monotonic()
        except (redis.WatchError, redis.ResponseError) as error:
            assert isinstance(error, redis.WatchError) or re.search("TRYAGAIN|LOADING", str(error)), error
            txn.committed = False
        finally:
            if is_retried and txn.committed is not False:
                self.workload.retries.append(commands)

    def retry(self):
        while self.workload.retries:
            multi = self.redis.pipeline()
            with suppress(IndexError, redis.WatchError):
                multi.command_stack = self.workload.retries.pop()
                multi.execute()

    def step(self):
        self.run()
        self.retry()


class EtcdClient:
    def __init__(self, workload, member):
        self.workload = workload
        self.http = http.client.HTTPConnection(HOST, workload.cluster.ports[member]["etcd"], REQUEST_TIMEOUT_SECONDS)

    def close(self):
        self.http.close()

    def call(self, method, body):
        self.http.request("POST", f"/v3/kv/{method}", json.dumps(body))
        reply = json.load(self.http.getresponse())
        # gRPC's InvalidArgument would be a bug. The other errors leave the outcome open.
        assert reply.get("code") != 3, reply
        if "code" in reply:
            raise ConnectionError(reply)
        return reply

    def step(self):
        def encode(text):
            return base64.b64encode(text.encode()).decode()

        def put(key, value):
            return {"request_put": {"key": encode(key), "value": encode(value)}}

        def pair(found):
            pair = found.get("kvs", [{}])[0]
            return base64.b64decode(pair.get("value", "")).decode(), pair.get("mod_revision", 0)

        txn, reads = self.workload.begin("kcc", "kcs")
        keys = [name if name[0] == "k" else f".triune/cache/0/{name}" for name in reads]
        compares, steps = [], [{"request_range": {"key": encode(key)}} for key in keys]
        for name in txn.appends:
            if name[0] == "k":
                value, revision = pair(self.call("range", {"key": encode(name)}))
                txn.reads[name] = ids_of(value)
                compares.append({"key": encode(name), "target": "MOD", "mod_revision": revision})
                steps.append(put(name, f"{value} {txn.id}"))
            else:
                steps.append(put(f".triune/cache/0;command=append/{name}", f" {txn.id}"))
            if txn.publishes:
                steps.append(put(f".triune/mq/{TOPIC}//{name}", txn.id))
        reply = self.call("txn", {"compare": compares, "success": steps})
        txn.committed, txn.end = reply.get("succeeded", False), time.monotonic()
        for name, response in zip(reads, reply.get("responses", [])):
            txn.reads[name] = ids_of(pair(response["response_range"])[0])


class SqlClient(RedisClient):
    def __init__(self, workload, member):
        super().__init__(workload, member)
        self.sql = psycopg.connect(workload.postgres.url, autocommit=True, connect_timeout=REQUEST_TIMEOUT_SECONDS)

    def close(self):
        super().close()
        self.sql.close()

    def step(self):
        txn, _ = self.workload.begin("ss", "")
        txn.publishes, is_rolled_back = True, random.random() < 0.05
        statements = ["BEGIN", "SET CONSTRAINTS ALL IMMEDIATE" if self.workload.sequences_early else "SELECT"]
        # The calls come before the row locks, as they do with an ORM.
        for name in txn.appends:
            statements += [f"SELECT triune.redis(0, 'APPEND', '{name}', ' {txn.id}')"]
            statements += [f"SELECT triune.publish('{TOPIC}', '{name}', '{txn.id}'), triune.put('{name}', '{txn.id}')"]
        statements += ["SAVEPOINT undone", f"SELECT triune.publish('{TOPIC}', 'undone', '')", "ROLLBACK TO undone"]
        self.sql.execute("; ".join(statements))
        upsert = """INSERT INTO registers VALUES ('{}', '{}')
            ON CONFLICT (name) DO UPDATE SET ids = registers.ids || excluded.ids"""
        statements = [upsert.format(name, f" {txn.id}") for name in sorted(txn.appends)]
        self.sql.execute("; ".join([*statements, "ROLLBACK" if is_rolled_back else "COMMIT"]))
        txn.committed = not is_rolled_back
        if random.random() < 0.2:
            self.redis.execute_command("SOURCE.WAIT", "shop", 5000)
            txn.end = time.monotonic()


class Workload:
    def __init__(self, cluster, postgres, *, sequences_early=False):
        self.cluster, self.postgres, self.sequences_early = cluster, postgres, sequences_early
        self.history, self.retries, self.errors, self.done, self.stopped = [], [], [], Counter(), False
        self.ids = itertools.count()
        self.roles = list(itertools.product([RedisClient, EtcdClient, SqlClient], MEMBERS))
        self.threads = [background(self.run, *role) for role in self.roles]

    def begin(self, writable, readable):
        """Returns a new transaction and the registers that it should read."""
        number = next(self.ids)

        def some(kinds, at_least):
            names = [f"{kind}{number // GENERATION}.{random.randrange(4)}" for kind in kinds]
            return list(set(random.sample(names, random.randint(min(at_least, len(names)), len(names)))))

        appends = some(writable, 0 if readable else 1)
        txn = Txn(f"t{number}", appends, time.monotonic(), publishes=random.random() < 0.7)
        self.history.append(txn)
        return txn, some(readable, 0 if appends else 2)

    def run(self, kind, member):
        while not self.stopped:
            try:
                with closing(kind(self, member)) as client:
                    while not self.stopped:
                        client.step()
                        self.done[kind, member] += 1
            except (OSError, http.client.HTTPException, redis.RedisError, psycopg.OperationalError):
                time.sleep(0.2)
            except Exception as error:
                self.errors.append(error)
                raise

    def await_progress(self, commits=0):
        before = self.done.copy()

        def has_progressed():
            assert not self.errors, self.errors
            is_moving = all(self.done[role] > before[role] + 2 for role in self.roles)
            return is_moving and sum(txn.committed is True for txn in self.history) >= commits

        self.cluster.until("all clients make progress", has_progressed)

    def finish(self):
        self.stopped = True
        for thread in self.threads:
            thread.join()
        assert not self.errors, self.errors
        with closing(RedisClient(self, 0)) as client:
            client.redis.execute_command("SOURCE.WAIT", "shop", 15_000)
            # Its reply waits for all earlier records, also those whose clients have given up.
            for partition in range(6):
                client.redis.execute_command("MQ.PRODUCE", TOPIC, "end", "", "PARTITION", partition)
            names = {name for txn in self.history for name in txn.appends}
            read = {"k": "KV.GET", "c": "GET", "s": "GET"}
            registers = {name: ids_of(client.redis.execute_command(read[name[0]], name)) for name in names}
            rows = {name: ids_of(ids) for name, ids in self.postgres.sql("SELECT * FROM registers")}
            for name in (name for name in names if name[0] == "s"):
                ids = rows.get(name, [])
                assert registers[name] == ids, f"order: the row {name} has {ids}, and the cache {registers[name]}"
                assert client.redis.execute_command("KV.CHECK", name, "VERSION", len(ids)), f"{name} has other puts"
        assert self.postgres.sql("SELECT reason FROM triune.rejected") == []
        return check(self.history, registers, self.records())

    def records(self):
        brokers, records = ",".join(self.cluster.addresses("kafka")), defaultdict(list)
        kcat = ["kcat", "-C", "-b", brokers, "-t", TOPIC, "-e", "-q", "-f", "%k %s\n"]
        for line in subprocess.run(kcat, check=True, capture_output=True, text=True).stdout.splitlines():
            name, id = line.split(" ")
            records[name].append(id)
        del records["end"]
        return records


class ThrottledWorkload(Workload):
    def begin(self, *arguments):
        """The pause leaves the CPU to the members."""
        time.sleep(random.uniform(0, 1))
        return super().begin(*arguments)


def add_source(cluster, postgres):
    cluster.add_source(postgres)
    postgres.sql("CREATE TABLE registers (name text PRIMARY KEY, ids text)")
