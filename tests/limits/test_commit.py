"""The limits on transactions across stores, and on SQL sources."""

import json
import subprocess

import pytest

from limits.helpers import KIB, MIB, REQUEST_BYTES, await_usage, redis_client, rejected, start, triune
from support import ROOT

pytestmark = pytest.mark.long

MARIADB_MIGRATION = ROOT / "txn/src/mariadb/migration.sql"


def transact(redis, *commands):
    transaction = redis.pipeline()
    for command in commands:
        transaction.execute_command(*command)
    return transaction.execute()


def with_three_groups(cluster):
    """Returns a client. The hash tags b, c and a are in different groups, and b is in group 0."""
    member = start(cluster)
    cluster.add_data_groups(2)
    for tag, group in zip(["{c}", "{a}"], cluster.data_group_ids):
        cluster.move_slots(tag, group)
    return redis_client(cluster, member)


def test_size(cluster):
    """The limit of a Redis request is raised, so that the rejection is that of the log entry."""
    redis = redis_client(cluster, start(cluster, "--cache-request-size-max=128MiB"))

    def write(size):
        transact(
            redis,
            ["KV.PUT", "k", bytes(512 * KIB)],
            ["MQ.PRODUCE", "t", "k", bytes(511 * KIB)],
            ["SET", "k", bytes(size)],
        )

    write(63 * MIB)
    with rejected("too large"):
        write(63 * MIB + KIB)
    assert redis.strlen("k") == 63 * MIB


def test_size_across_groups(cluster):
    redis = with_three_groups(cluster)
    transact(redis, ["KV.PUT", "k", "v"], ["SET", "a", bytes(64 * MIB - KIB)], ["SET", "c", "v"])
    with rejected("too large"):
        transact(redis, ["KV.PUT", "k", "v"], *(["SET", key, bytes(32 * MIB)] for key in "ac"))
    assert redis.strlen("a") == 64 * MIB - KIB


def test_key_value_size(cluster):
    redis = redis_client(cluster, start(cluster))

    def write(size):
        transact(redis, ["KV.PUT", "k", bytes(size)], ["SET", "k", bytes(size)])

    write(REQUEST_BYTES - KIB)
    with rejected("too large"):
        write(REQUEST_BYTES)
    assert redis.strlen("k") == REQUEST_BYTES - KIB


def test_arguments(cluster):
    """The names of the commands count too."""
    redis = redis_client(cluster, start(cluster))

    def push(count):
        return transact(redis, ["KV.PUT", "k", "v"], ["RPUSH", "k", *["v"] * count])[1]

    assert push(499_995) == 499_995
    with rejected("500000 arguments"):
        push(499_996)


def test_many_commands(cluster):
    """etcd's limit on operations does not apply to a Redis client."""
    redis = redis_client(cluster, start(cluster))
    for command in ["KV.PUT"], ["MQ.PRODUCE", "t"]:
        assert len(transact(redis, *([*command, number, bytes(100)] for number in range(10_000)))) == 10_000


def test_record_size(cluster):
    redis = redis_client(cluster, start(cluster))
    assert redis.execute_command("MQ.PRODUCE", "t", "k", bytes(1_048_588 - 100)) == [0, 0]
    with rejected("max.message.bytes"):
        redis.execute_command("MQ.PRODUCE", "t", "k", bytes(1_048_588))


def test_script_writes(cluster):
    redis = with_three_groups(cluster)
    script = "redis.call('set', KEYS[1], ('x'):rep(ARGV[1]))"
    transact(redis, ["KV.PUT", "k", "v"], *(["EVAL", script, 1, key, 4 * MIB - KIB] for key in "abc"))
    with rejected("may have 4 MiB"):
        transact(redis, ["KV.PUT", "k", "v"], ["EVAL", script, 1, "a", 4 * MIB + KIB])
    assert [redis.strlen(key) for key in "abc"] == [4 * MIB - KIB] * 3


def test_cursors(cluster):
    member = start(cluster)
    redis = redis_client(cluster, member)
    with rejected("512"):
        redis.execute_command("TXN.ADVANCE", "x" * 513, 0, 1)
    numbers = range(256 * MIB // (512 + 128))
    for first in numbers[::1_000]:
        transact(redis, *(["TXN.ADVANCE", f"{number:512}", 0, 1] for number in numbers[first : first + 1_000]))
    await_usage(cluster, member, "txn.cursors_bytes_max", 256 * MIB - KIB)
    with rejected("cursors"):
        redis.execute_command("TXN.ADVANCE", "x" * 512, 0, 1)
    assert redis.execute_command("TXN.ADVANCE", f"{0:512}", 1, 2)


@pytest.fixture
def redis(cluster, postgres):
    """A client of a cluster whose source is `postgres`. In the end, Triune must have rejected nothing."""
    cluster.add_source(postgres)
    yield redis_client(cluster, start(cluster))
    assert postgres.sql("SELECT count(*) FROM triune.rejected") == [["0"]]


def apply(cluster, postgres, redis, script):
    """Runs a SQL transaction, and waits until Triune has applied it."""
    postgres.sql(script)
    postgres.sql("SELECT triune.redis(0, 'SET', 'applied', '1')")
    cluster.until("the transaction is applied", lambda: redis.getdel("applied"))


def test_source_call(cluster, postgres, redis):
    value = "repeat('x', 999900)"
    calls = f"triune.put('k', {value}), triune.redis(0, 'SET', 'k', {value}), triune.publish('t', 'k', {value})"
    apply(cluster, postgres, redis, f"SELECT {calls}")
    assert len(redis.execute_command("KV.GET", "k")) == 999_900
    assert redis.strlen("k") == 999_900
    assert redis.execute_command("MQ.PRODUCE", "t", "k", "next") == [0, 1]
    postgres.sql("""DO $$ BEGIN
        PERFORM triune.put('k', repeat('x', 1000001));
        RAISE 'the call was accepted';
    EXCEPTION WHEN SQLSTATE '22023' THEN END $$""")


def test_source_transaction(cluster, postgres, redis):
    """1,000 calls with nearly 1 MiB are one commit, so their keys have one revision."""
    apply(cluster, postgres, redis, "SELECT triune.put(n::text, repeat('x', 996)) FROM generate_series(1, 1000) n")
    revisions = {redis.execute_command("KV.GET", key, "WITHREVISION")[1] for key in range(1, 1_001)}
    assert len(revisions) == 1, revisions
    assert revisions != {0}


def test_identities_do_not_split_a_source_transaction(cluster, postgres, redis):
    records = "SELECT triune.publish('t', 'k', repeat('x', 980)) FROM generate_series(1, 998)"
    apply(cluster, postgres, redis, f"SELECT triune.put('first', 'v'); {records}; SELECT triune.put('last', 'v')")
    first, last = (redis.execute_command("KV.GET", key, "WITHREVISION")[1] for key in ("first", "last"))
    assert first == last != 0


@pytest.mark.usefixtures("mariadb")
def test_mariadb_call(cluster):
    """It tries only the stored procedure, because a default build has no driver for MariaDB."""
    cluster.start_all()
    options = ["--no-defaults", f"--datadir={cluster.directory}/mariadb", f"--tmpdir={cluster.directory}"]
    socket = f"--socket={cluster.directory}/socket"
    subprocess.check_output(["mariadb-install-db", *options, "--auth-root-authentication-method=normal"])
    cluster.spawn("mariadb", ["mariadbd", *options, socket, "--user=root", "--skip-networking"])
    cluster.until("MariaDB serves", lambda: "ready for connections" in cluster.log("mariadb"))

    def sql(script):
        result = subprocess.run(
            ["mariadb", "--no-defaults", "--user=root", socket], input=script, text=True, capture_output=True
        )
        assert result.returncode == 0, result.stderr[-200:]

    def call(commands, size):
        text = json.dumps([["KV.PUT", "k", "x" * 970]] * commands).ljust(size)
        sql(f"CALL triune.apply('{text}')")

    sql(MARIADB_MIGRATION.read_text())
    call(1_000, 1_000_000)
    with rejected("1 to 1000 commands"):
        call(1_001, 1_000_000)
    with rejected("the limit is 1000000"):
        call(1_000, 1_000_001)


def test_sources(cluster, new_postgres):
    postgres = new_postgres("max_connections = 300", "fsync = off")
    migration = triune(cluster, "source", "sql", "postgres")
    flags = []
    for number in range(64):
        postgres.run("psql", "-X", postgres.url, f"--command=CREATE DATABASE db{number} STRATEGY FILE_COPY")
        url = postgres.url.replace("/postgres?", f"/db{number}?")
        postgres.run(
            "psql",
            "-qX1",
            "--set=ON_ERROR_STOP=1",
            "--file=-",
            url,
            input=f"{migration}; SELECT triune.redis(0, 'INCR', 'k')",
        )
        flags.append(f"--source=db{number}={url}")
    redis = redis_client(cluster, start(cluster, *flags))
    cluster.until("every source has applied its call", lambda: redis.get("k") == b"64")
