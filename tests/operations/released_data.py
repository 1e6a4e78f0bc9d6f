"""Writes and reads a fixture: the data directories of three members, a backup and an archive.

Each release commits one to tests/fixtures. The directories contain the members' addresses, so this needs a private
network namespace.

The members were killed, so their newest writes are only in their logs. Nothing in a fixture expires before the year
2100.
"""

import json
import re
import shutil
import socket
import struct
import subprocess
import tarfile
from difflib import unified_diff

from confluent_kafka import AcknowledgeType, ShareConsumer

from support import HOST, ROOT
from support.binary import triune_binary
from support.cluster import FIRST_DATA_GROUP, MEMBERS, PORTS, SIZE, Cluster

FLAGS = ["--protocol=raft,2000=paxos,2001=zab"]
FIXTURES = ROOT / "tests/fixtures"
# Only its backups can be read, and they have no jobs.
RELEASE_0_4 = FIXTURES / "0.4.0"
RELEASES = sorted(
    set(FIXTURES.glob("*")) - {RELEASE_0_4}, key=lambda path: [int(part) for part in re.findall(r"\d+", path.name)]
)
NAMES = [f"m{member}" for member in MEMBERS]
YEAR_2100_MS = 4_102_444_800_000
CENTURY_MS = 100 * 365 * 24 * 3_600_000
# The commands that write a key, and the one that reads it. {} stands for the key. Small and large values have other
# formats.
CACHE = {
    "string": (["SET {} value"], "GET {}"),
    "long-string": (["SETRANGE {} 70000 end"], "GETRANGE {} 69999 -1"),
    "expiring": ([f"SET {{}} value PXAT {YEAR_2100_MS}"], "PEXPIRETIME {}"),
    "counter": (["INCRBY {} 41", "EVAL \"return redis.call('incr', KEYS[1])\" 1 {}"], "GET {}"),
    "list": (["RPUSH {} a b c", "LPOP {}"], "LRANGE {} 0 -1"),
    "set": (["SADD {} b a 3"], "SORT_RO {} ALPHA"),
    "hash": (["HSET {} a 1 b 2", f"HPEXPIREAT {{}} {YEAR_2100_MS} FIELDS 1 a"], "HPEXPIRETIME {} FIELDS 2 a b"),
    "sorted-set": (["ZADD {} 1.5 a -2 b"], "ZRANGE {} 0 -1 WITHSCORES"),
    "large-list": (["RPUSH {} " + " ".join(map(str, range(700)))], "LRANGE {} 698 -1"),
    "large-hash": (["HSET {} " + " ".join(f"f{n} {n}" for n in range(700))], "HMGET {} f0 f699"),
    "large-sorted-set": (["ZADD {} " + " ".join(f"{n} m{n}" for n in range(700))], "ZRANK {} m699"),
    "stream": (
        ["XADD {} 1-1 a 1", "XADD {} 2-1 b 2", "XGROUP CREATE {} g 0", "XREADGROUP GROUP g c COUNT 1 STREAMS {} >"],
        "XPENDING {} g",
    ),
    "hyperloglog": (["PFADD {} a b c"], "PFCOUNT {}"),
}
# The first is in the state files, and the second only in the logs.
PHASES = ["stored", "logged"]


def new_cluster(size=SIZE):
    """Returns a cluster with the addresses of a fixture."""
    cluster = Cluster(FLAGS, proxied=False, size=size)
    cluster.ports = [{name: 4000 + 100 * member + at for at, name in enumerate(PORTS)} for member in range(size)]
    cluster.advertised = [ports["peer"] for ports in cluster.ports]
    return cluster


def restore(source, cluster):
    """Replaces the data directories of the stopped members."""
    for directory in map(cluster.data_dir, cluster.members):
        shutil.rmtree(directory, ignore_errors=True)
        run(triune_binary(), "restore", source, "--exact", f"--data-dir={directory}")


def unpack(fixture, cluster):
    with tarfile.open(fixture / "data.tar.xz") as archive:
        archive.extractall(cluster.directory)


def run(*command, text=None):
    result = subprocess.run(command, input=text, capture_output=True, text=True, timeout=120)
    assert result.returncode == 0, result
    return result.stdout


def triune(cluster, line, text=None):
    return run(triune_binary(), *line.split(), f"--endpoints={cluster.addresses('etcd')[0]}", text=text)


def etcdctl(cluster, line):
    return run("etcdctl", f"--endpoints={cluster.addresses('etcd')[0]}", "--command-timeout=60s", *line.split())


def redis(cluster, lines):
    return run("redis-cli", "--csv", "-p", str(cluster.ports[0]["redis"]), text="\n".join(lines) + "\n")


def commit_offset(cluster, group, topic):
    """Commits the offset 1 of partition 0 for a century. Only old versions of OffsetCommit have that field."""

    def string(text):
        return struct.pack(">h", len(text)) + text.encode()

    header = struct.pack(">hhi", 8, 2, 0) + string("fixture")
    partitions = struct.pack(">iiq", 1, 0, 1) + string("")
    body = (
        string(group)
        + struct.pack(">i", -1)
        + string("")
        + struct.pack(">qi", CENTURY_MS, 1)
        + string(topic)
        + partitions
    )

    def is_committed_at(member):
        with socket.create_connection((HOST, cluster.ports[member]["kafka"])) as broker:
            broker.sendall(struct.pack(">i", len(header + body)) + header + body)
            reply = broker.makefile("rb")
            return reply.read(struct.unpack(">i", reply.read(4))[0]).endswith(b"\0\0")

    cluster.until("the offset is committed", lambda: any(map(is_committed_at, MEMBERS)))


def work_on_jobs(cluster, name):
    """Leaves a share group that has rejected its first job, released its second and accepted its third."""
    triune(cluster, f"topic create {name} --set=retention.ms=-1")
    triune(cluster, f"topic create dlq.{name} --set=errors.deadletterqueue.group.enable=true --set=retention.ms=-1")
    triune(cluster, f"produce {name}", "rejected\nreleased\naccepted\n")
    settings = f"--set=errors.deadletterqueue.topic.name=dlq.{name} --set=share.auto.offset.reset=earliest"
    triune(cluster, f"consumer-group alter {name} {settings} --set=errors.deadletterqueue.copy.record.enable=true")

    servers = ",".join(cluster.addresses("kafka"))
    worker = ShareConsumer({"bootstrap.servers": servers, "group.id": name, "share.acknowledgement.mode": "explicit"})
    worker.subscribe([name])
    jobs = cluster.until("the jobs arrive", lambda: list(worker.poll(1)))
    outcomes = AcknowledgeType.REJECT, AcknowledgeType.RELEASE, AcknowledgeType.ACCEPT
    for job, outcome in zip(jobs, outcomes, strict=True):
        worker.acknowledge(job, outcome)
    errors = worker.commit_sync()
    assert not any(errors.values()), errors
    worker.close()


def fill(cluster, phase):
    """Writes to every store, under names that begin with `phase`."""
    lease = etcdctl(cluster, f"lease grant {CENTURY_MS // 1000}").split()[1]
    for line in (
        f"put {phase}/a old",
        f"put {phase}/a new",
        f"put {phase}/b 1 --lease={lease}",
        f"put {phase}/c 1",
        f"del {phase}/c",
    ):
        etcdctl(cluster, line)
    triune(cluster, f"user add {phase} --prefix={phase} --no-password")

    for topic, setting in ("plain", "retention.ms=-1"), ("compacted", "cleanup.policy=compact"):
        triune(cluster, f"topic create {phase}-{topic} --partitions=3 --set={setting}")
        triune(cluster, f"produce {phase}-{topic} --key-separator=: --header=h=1", "a:1\nb:2\nc:3\nd:4\n")
    producer = ["kcat", "-P", "-b", cluster.addresses("kafka")[0], "-t", f"{phase}-plain", "-p", "0"]
    run(*producer, "-z", "zstd", "-X", f"transactional.id={phase}", text="in a transaction " * 9 + "\n")
    commit_offset(cluster, phase, f"{phase}-plain")
    work_on_jobs(cluster, f"{phase}-jobs")

    lines = [line.replace("{}", f"{phase}:{key}") for key, (writes, _) in CACHE.items() for line in writes]
    lines += [f"FUNCTION LOAD \"#!lua name={phase}\\nredis.register_function('{phase}', function() return 7 end)\""]
    lines += [
        "MULTI",
        f"TXN.ADVANCE {phase} 0 5",
        f"KV.PUT {phase}/d 1",
        f"SET {phase}:d 1",
        f"MQ.PRODUCE {phase}-plain d 5",
        "EXEC",
    ]
    replies = redis(cluster, lines)
    assert "ERROR" not in replies, replies


def contents(cluster, has_jobs=True):
    """Reads all that `fill` has written, as lines of text."""
    lines = []
    for phase in PHASES:
        pairs = json.loads(etcdctl(cluster, f"get {phase}/ --prefix -w json"))["kvs"]
        lines += [json.dumps(pair) for pair in pairs]
        lines += [etcdctl(cluster, f"get {phase}/a --print-value-only --rev={pairs[0]['create_revision']}")]
        lines += [etcdctl(cluster, f"user get {phase} --detail")]

        reads = [read.replace("{}", f"{phase}:{key}") for key, (_, read) in CACHE.items()]
        reads += [f"GET {phase}:d", f"TXN.CURSOR {phase}", f"FCALL {phase} 0"]
        lines += [f"{read} = {reply}" for read, reply in zip(reads, redis(cluster, reads).splitlines(), strict=True)]

        for topic in [f"{phase}-plain", f"{phase}-compacted"] + [f"dlq.{phase}-jobs"] * has_jobs:
            consumer = ["kcat", "-C", "-e", "-q", "-b", cluster.addresses("kafka")[0], "-t", topic]
            lines += sorted(run(*consumer, "-f", "%t %p %o %T %k %h %s\\n").splitlines())
        for group in [phase] + [f"{phase}-jobs"] * has_jobs:
            first_partition = triune(cluster, f"consumer-group describe {group}").splitlines()[2]
            lines += [" ".join(first_partition.split())]
        entries = json.loads(triune(cluster, f"audit {phase}-plain --json"))["entries"]
        lines += [f"{entry['time_ms']} {entry['operation']} {entry['target']}" for entry in entries]
    return "".join(f"{line.strip()}\n" for line in lines)


def check_contents(fixture, cluster, what):
    expected, found = (fixture / "contents.txt").read_text(), contents(cluster, fixture != RELEASE_0_4)
    assert found == expected, f"{what}:\n" + "".join(unified_diff(expected.splitlines(True), found.splitlines(True)))
    print(f"{fixture.name}: {what} has the released contents")


def make(fixture):
    fixture.mkdir(parents=True)
    with new_cluster() as cluster:
        archive = cluster.directory / "archive"
        archive.mkdir()
        cluster.flags += [f"--archive={archive}"]
        cluster.start_all()
        triune(cluster, "cluster-name fixture")
        fill(cluster, "stored")
        # The topics so far, and half of the cache, stay in group 0.
        cluster.add_data_groups(2)
        triune(cluster, f"slots move 0-4095 --database=0 --force --to={FIRST_DATA_GROUP}")
        triune(cluster, f"slots move 4096-8191 --to={FIRST_DATA_GROUP + 1}")
        for name in NAMES:
            cluster.processes[name].terminate()
            cluster.processes.pop(name).wait()
        cluster.start_all()
        fill(cluster, "logged")

        cluster.until("the audit log has the last topic", lambda: "logged-compacted" in triune(cluster, "audit"))
        (fixture / "contents.txt").write_text(contents(cluster))
        triune(cluster, f"backup {fixture}/backup")
        # The archive must have a restore point after the last write.
        files = set(archive.rglob("*"))
        cluster.until(
            "the archive continues", lambda: etcdctl(cluster, "put tick 1") and len(set(archive.rglob("*")) - files) > 8
        )
        cluster.stop(*NAMES)
        flags = ["--owner=0", "--group=0", "--sort=name", f"--directory={cluster.directory}"]
        run("tar", "--create", "--xz", f"--file={fixture}/data.tar.xz", *flags, *NAMES, "archive")
