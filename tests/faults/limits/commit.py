"""The limits on transactions across stores, and on SQL sources."""

from contextlib import contextmanager

from postgres import Postgres

from . import KIB, MIB, await_usage, redis_client, refused, start, triune
from .etcd import REQUEST_BYTES


def transact(redis, *commands):
    transaction = redis.pipeline()
    for command in commands:
        transaction.execute_command(*command)
    return transaction.execute()


def with_three_groups(cluster):
    """Returns a client. The hash tags b, c and a are in different groups."""
    member = start(cluster, "--groups=3")
    triune(cluster, "slots", "rebalance")
    return redis_client(cluster, member)


def check_size(cluster):
    redis = redis_client(cluster, start(cluster))

    def write(size):
        value = bytes(size // 3)
        transact(redis, ["KV.PUT", "k", value], ["SET", "k", value], ["MQ.PRODUCE", "t", "k", value])

    write(REQUEST_BYTES - KIB)
    with refused("too large"):
        write(REQUEST_BYTES + KIB)
    assert redis.strlen("k") == (REQUEST_BYTES - KIB) // 3


def check_size_in_each_group(cluster):
    redis = with_three_groups(cluster)
    value = bytes(REQUEST_BYTES - KIB)
    transact(redis, ["KV.PUT", "k", "v"], *(["SET", key, value] for key in "abc"))
    assert [redis.get(key) for key in "abc"] == [value] * 3


def check_many_commands(cluster):
    """Only its size limits the transaction of a Redis client."""
    redis = redis_client(cluster, start(cluster))
    for command in ["KV.PUT"], ["MQ.PRODUCE", "t"]:
        assert len(transact(redis, *([*command, number, bytes(100)] for number in range(10_000)))) == 10_000


def check_record_size(cluster):
    redis = redis_client(cluster, start(cluster))
    assert redis.execute_command("MQ.PRODUCE", "t", "k", bytes(1_048_588 - 100)) == [0, 0]
    with refused("max.message.bytes"):
        redis.execute_command("MQ.PRODUCE", "t", "k", bytes(1_048_588))


def check_script_writes(cluster):
    redis = with_three_groups(cluster)
    script = "redis.call('set', KEYS[1], ('x'):rep(ARGV[1]))"
    transact(redis, ["KV.PUT", "k", "v"], *(["EVAL", script, 1, key, 4 * MIB - KIB] for key in "abc"))
    with refused("may have 4 MiB"):
        transact(redis, ["KV.PUT", "k", "v"], ["EVAL", script, 1, "a", 4 * MIB + KIB])
    assert [redis.strlen(key) for key in "abc"] == [4 * MIB - KIB] * 3


def check_copied_keys(cluster):
    redis = with_three_groups(cluster)
    redis.set("a", bytes(MIB - KIB))
    transact(redis, ["KV.PUT", "k", "v"], ["RENAME", "a", "b"])
    assert redis.append("b", bytes(2 * KIB)) == MIB + KIB
    with refused("tag"):
        transact(redis, ["KV.PUT", "k", "v"], ["RENAME", "b", "a"])


def check_cursors(cluster):
    member = start(cluster)
    redis = redis_client(cluster, member)
    with refused("512"):
        redis.execute_command("TXN.ADVANCE", "x" * 513, 0, 1)
    numbers = range(256 * MIB // (512 + 128))
    for first in numbers[::1_000]:
        transact(redis, *(["TXN.ADVANCE", f"{number:512}", 0, 1] for number in numbers[first : first + 1_000]))
    await_usage(cluster, member, "txn.cursors_bytes_max", 256 * MIB - KIB)
    with refused("cursors"):
        redis.execute_command("TXN.ADVANCE", "x" * 512, 0, 1)
    assert redis.execute_command("TXN.ADVANCE", f"{0:512}", 1, 2)


@contextmanager
def source(cluster):
    """Yields a database and a Redis client. In the end, Triune must have rejected nothing."""
    with Postgres([next(cluster.free_ports)]) as postgres:
        postgres.sql(triune(cluster, "source", "sql", "postgres"))
        redis = redis_client(cluster, start(cluster, f"--source=shop={postgres.url}"))
        yield postgres, redis
        assert postgres.sql("SELECT count(*) FROM triune.rejected") == [["0"]]


def apply(cluster, postgres, redis, script):
    """Runs a SQL transaction, and waits until Triune has applied it."""
    postgres.sql(script)
    postgres.sql("SELECT triune.redis(0, 'SET', 'applied', '1')")
    cluster.until("the transaction is applied", lambda: redis.getdel("applied"))


def check_source_call(cluster):
    with source(cluster) as (postgres, redis):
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


def check_source_transaction(cluster):
    """1,000 calls with nearly 1 MiB are one commit, so their keys have one revision."""
    with source(cluster) as (postgres, redis):
        apply(cluster, postgres, redis, "SELECT triune.put(n::text, repeat('x', 996)) FROM generate_series(1, 1000) n")
        revisions = {redis.execute_command("KV.GET", key, "WITHREVISION")[1] for key in range(1, 1_001)}
        assert len(revisions) == 1, revisions
        assert revisions != {0}


def check_tracked_row(cluster):
    with source(cluster) as (postgres, redis):
        postgres.sql("CREATE TABLE t (id int PRIMARY KEY, body text); SELECT triune.track('t', topic => 't', backfill => false)")
        apply(cluster, postgres, redis, "INSERT INTO t VALUES (1, repeat('x', 999800))")
        assert redis.execute_command("MQ.PRODUCE", "t", "k", "next") == [0, 1]


def check_sources(cluster):
    with Postgres([next(cluster.free_ports)], ["max_connections = 300", "fsync = off"]) as postgres:
        migration = triune(cluster, "source", "sql", "postgres")
        flags = []
        for number in range(64):
            postgres.run("psql", "-X", postgres.url, f"--command=CREATE DATABASE db{number} STRATEGY FILE_COPY")
            url = postgres.url.replace("/postgres?", f"/db{number}?")
            postgres.run("psql", "-qX1", "--set=ON_ERROR_STOP=1", "--file=-", url, input=f"{migration}; SELECT triune.redis(0, 'INCR', 'k')")
            flags.append(f"--source=db{number}={url}")
        redis = redis_client(cluster, start(cluster, *flags))
        cluster.until("every source has applied its call", lambda: redis.get("k") == b"64")
