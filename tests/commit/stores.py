"""A cluster with a SQL source, as its clients see it."""

import json
import re
import subprocess
from collections import namedtuple

import psycopg

from support import HOST
from support.cluster import TIMEOUT_SECONDS
from support.processes import output
from support.redis_client import connect

FLAGS = ["--listeners=etcd,redis,kafka,admin"]
IDENTITY = "triune-id"

Record = namedtuple("Record", "offset headers value")


def multi(redis, *commands):
    """Returns the reply of EXEC as it is: a list, None, or an error that is raised."""
    with redis.client() as connection:
        for command in ["MULTI"], *commands:
            connection.execute_command(*command)
        return connection.execute_command("EXEC")


def txn_exec(redis, *commands):
    return redis.execute_command("TXN.EXEC", *(word for command in commands for word in (len(command), *command)))


def cancel_hanging_commits(postgres):
    """Cancels the application's commits that wait for the standby, as a driver's timeout does. Returns their number."""
    query = """SELECT pg_cancel_backend(pid) FROM pg_stat_activity
               WHERE wait_event = 'SyncRep' AND application_name = 'application'"""
    return len(postgres.sql(query))


def connect_application(postgres):
    return psycopg.connect(postgres.url, autocommit=True, application_name="application")


class Stores:
    def __init__(self, cluster, postgres=None):
        self.cluster, self.postgres = cluster, postgres
        self.redis = self.redis_at(0)

    def redis_at(self, member, login=""):
        return connect(f"redis://{login}{self.cluster.addresses('redis')[member]}")

    def triune(self, words):
        return output(self.cluster.binary, *words.split(), f"--endpoints={self.cluster.addresses('etcd')[0]}")

    def etcdctl(self, *words):
        return output("etcdctl", f"--endpoints={self.cluster.addresses('etcd')[0]}", *words)

    def etcd_txn(self, compares, success, failure=()):
        """Returns the response. An error is raised as `RuntimeError`."""
        script = "".join(f"{line}\n" for part in (compares, success, failure) for line in (*part, ""))
        command = ["etcdctl", f"--endpoints={self.cluster.addresses('etcd')[0]}", "txn", "--write-out=json"]
        result = subprocess.run(command, input=script, capture_output=True, text=True)
        if result.returncode:
            raise RuntimeError(result.stderr)
        return json.loads(result.stdout)

    def key(self, name):
        return self.redis.execute_command("KV.GET", name)

    def create_topic(self, topic, partitions=1):
        self.triune(f"topic create {topic} --partitions={partitions}")

    def kafka(self, member=0):
        return f"{HOST}:{self.cluster.ports[member]['kafka']}"

    def records(self, topic, offset=0):
        """The committed records of partition 0. An offset out of range reads from the beginning."""
        flags = ["-Ceq", "-p0", f"-o{offset}", "-Xfetch.wait.max.ms=1", "-Xauto.offset.reset=earliest"]
        lines = output("kcat", "-b", self.kafka(), "-t", topic, *flags, "-f%o\t%h\t%s\n", timeout=TIMEOUT_SECONDS)
        return [
            Record(int(position), re.findall(r"([^,=]+)=([^,]*)", headers), value.encode())
            for position, headers, value in (line.split("\t") for line in lines.splitlines())
        ]

    def values(self, topic):
        return [record.value for record in self.records(topic)]

    def catch_up(self):
        # The first reply can precede its batch's settlement. The second needs another round of the reader.
        for _ in range(2):
            self.redis.execute_command("SOURCE.WAIT", "shop", 60_000)
