"""A cluster in three zones that can add members and data groups."""

import json
import os
import time
from subprocess import run

from confluent_kafka import Producer

from support import HOST
from support.cluster import MEMBERS, Cluster

DATA_GROUPS, PARTITIONS, RECORD_BYTES, ZONES = 24, 48, 1024, 3


class ZonedCluster(Cluster):
    """The first three members stay, one in each zone. The commands go to them."""

    def __init__(self, flags, proxied=False):
        super().__init__(flags + os.environ.get("TRIUNE_FLAGS", "").split(), proxied)

    def start(self, member):
        super().start(member, f"--zone=z{member % ZONES}")

    def triune(self, *words):
        """Returns the output, or None after a failure."""
        endpoints = ",".join(self.addresses("etcd")[: len(MEMBERS)])
        result = run([self.binary, *words, f"--endpoints={endpoints}"], capture_output=True, text=True)
        with open(self.directory / "commands.log", "a") as log:
            print(time.strftime("%T", time.gmtime()), *words, result.stderr, file=log)
        return None if result.returncode else result.stdout

    def groups(self):
        return json.loads(self.until("the groups are listed", lambda: self.triune("group", "list", "--json")))

    def data_groups(self):
        return {group["group"]: group for group in self.groups()["groups"] if group["group"] != 0}

    def names(self):
        listed = self.until("the members are listed", lambda: self.triune("member", "list", "--json"))
        return {member["name"] or member["peerURLs"][0].split("/")[-1] for member in json.loads(listed)["members"]}

    def add(self, *flags):
        member = self.reserve_member()
        address = f"{HOST}:{self.advertised[member]}"
        command = "member", "add", f"m{member}", f"--peer-addr={address}", *flags
        self.until(f"m{member} is added", lambda: self.triune(*command) or {address, f"m{member}"} & self.names())
        self.join(member)
        self.until(f"m{member} has joined", lambda: self.page(member, "/metrics"))

    def is_balanced(self):
        found = self.groups()
        voters = {name for group in found["groups"] if group["group"] != 0 for name in group["voters"]}
        return found["is_balanced"] and voters == {f"m{member}" for member in self.members}

    def await_balance(self):
        self.until("the groups are balanced", self.is_balanced)

    def fill(self, mib, *settings):
        """Returns the number of records. All batches have one size, however fast the cluster is."""
        assert self.triune(
            "topic", "create", "filled", f"--partitions={PARTITIONS}", *(f"--set={it}" for it in settings)
        )
        config = {"enable.idempotence": True, "linger.ms": 1000, "batch.size": 128 << 10}
        producer = Producer({"bootstrap.servers": self.addresses("kafka")[0]} | config)
        count, value, errors = (mib << 20) // RECORD_BYTES, os.urandom(RECORD_BYTES), []
        for number in range(count):
            producer.produce(
                "filled", value, None, number % PARTITIONS, lambda error, _: error and errors.append(error)
            )
            while len(producer) > 30_000:
                producer.poll(0.05)
        assert producer.flush(600) == 0, errors
        assert not errors, errors
        return count

    def total(self, metric):
        return sum(self.metric(member, metric) or 0 for member in self.members)

    def cpu_seconds(self):
        def ticks(member):
            with open(f"/proc/{self.processes[f'm{member}'].pid}/stat") as stat:
                return sum(map(int, stat.read().rpartition(")")[2].split()[11:13]))

        return sum(map(ticks, self.members)) / os.sysconf("SC_CLK_TCK")
