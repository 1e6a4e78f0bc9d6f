"""A source beside an application's unit tests, its test runner, its users' text and its hosted database."""

import psycopg
import pytest
import redis

from sources.source import CACHE_DATABASE, on_each_version
from support import HOST
from support.cluster import DevCluster
from support.postgres import migration

# As on Aurora, below wal_level = logical.
WITHOUT_WAL_FUNCTIONS = """
ALTER FUNCTION pg_current_wal_insert_lsn RENAME TO hidden;
CREATE FUNCTION pg_catalog.pg_current_wal_insert_lsn() RETURNS pg_lsn LANGUAGE plpgsql AS $$ BEGIN
    RAISE object_not_in_prerequisite_state USING MESSAGE = 'WAL control functions cannot be executed';
END $$"""


@on_each_version("gate")
def test_unit_test_sees_its_pending_calls(app):
    app.run("CREATE TABLE t (id int PRIMARY KEY, password text)")
    app.track()
    pending = "SELECT jsonb_strip_nulls(to_jsonb(p)) FROM triune.pending AS p ORDER BY n"
    with app.sql.transaction(force_rollback=True):
        app.run("""SELECT triune.publish('orders', 42, 'payé', headers => '{"type": "Paid"}')""")
        app.run("SELECT triune.invalidate(8, 'order:42')", "SELECT triune.redis(0, 'lpush', 'jobs', 42)")
        app.run("SELECT triune.put_bytes('k', '\\xff')", "INSERT INTO t VALUES (1, 'secret')")
        calls = [call for (call,) in app.sql.execute(pending)]
    expected = [
        {"command": "MQ.PRODUCE", "topic": "orders", "key": "42", "value": "payé", "headers": {"type": "Paid"}},
        {"command": "INVALIDATE", "database": 8, "key": "order:42"},
        {"command": "LPUSH", "database": 0, "args": ["jobs", "42"]},
        {"command": "KV.PUT", "key": "k", "value": "\\xff"},
        {"command": "INVALIDATE", "database": CACHE_DATABASE, "key": f"{app.name}:1"},
    ]
    for call, columns in zip(calls, expected, strict=True):
        assert {name: call.get(name) for name in columns} == columns
    assert calls[0]["args"] == ["orders", "42", "payé", "HEADER", "type", "Paid"]
    assert app.sql.execute(pending).fetchall() == []


@on_each_version("long")
def test_dev_does_not_block_a_test_runner(source, enter):
    """Django creates its database, clones it for parallel tests, and drops it. The next run does so again."""
    dev = enter(DevCluster([f"--source=shop={source.url('installer', 'test_shop')}"], size=1))
    [port] = dev.start_redis()
    cache = enter(redis.Redis(HOST, port))
    for run in "first", "second":
        source.run("installer", "CREATE DATABASE test_shop")
        source.run("installer", migration(), "test_shop")
        source.run("installer", f"SELECT triune.redis(0, 'SET', '{run}', 1)", "test_shop")
        dev.until(f"the {run} run's call is applied", lambda: cache.exists(run))
        source.run("installer", f"CREATE DATABASE test_shop_{run} TEMPLATE test_shop")
        source.run("installer", "SELECT triune.redis(0, 'SET', 'cloned', 1)", "test_shop")
        dev.until("the source has connected again", lambda: cache.delete("cloned"))
        source.run("installer", "DROP DATABASE test_shop")


@on_each_version("gate")
def test_text_of_a_column_is_accepted(app, source):
    names = ["a\ufffdb", "\\x41", "[object Object]"]
    app.sql.execute("CREATE TABLE t AS SELECT unnest(%s::text[]) AS name", [names])
    assert app.invalidates(names[0], f"SELECT triune.invalidate({CACHE_DATABASE}, '{app.name}:' || name) FROM t")
    app.sql.execute("SELECT triune.publish(%s, name, name) FROM t WHERE name <> %s", [app.name, "other"])
    source.await_source()
    assert [(key, value) for key, _, value in source.records(app.name)] == list(zip(names, names))


@on_each_version("long")
def test_migration_needs_wal_positions(source):
    source.run("installer", "CREATE DATABASE hosted")
    source.run("postgres", WITHOUT_WAL_FUNCTIONS, "hosted")
    with pytest.raises(psycopg.Error, match="wal_level"):
        source.run("installer", migration(), "hosted")


@on_each_version("long")
def test_failed_transaction_is_kept_through_a_kill(app, source):
    cluster = source.cluster
    # The member rejects the transaction, but cannot tell the database.
    source.run("installer", "ALTER TABLE triune.rejected ADD CONSTRAINT closed CHECK (false)")
    try:
        with source.cache(0) as cache:
            cache.mset({"jobs": "a string", "row": "stale"})
            calls = "triune.redis(0, 'LPUSH', 'jobs', 'first'), triune.redis(0, 'INCR', 'others')"
            app.run(f"SELECT {calls}, triune.invalidate(0, 'row')")
            cluster.until("the invalidation is applied", lambda: not cache.exists("row"))
        cluster.stop("m0")
        source.run("postgres", "SELECT pg_terminate_backend(pid, 60000) FROM pg_stat_activity WHERE usename = 'reader'")
    finally:
        source.run("installer", "ALTER TABLE triune.rejected DROP CONSTRAINT closed")
    cluster.start_all()
    source.catch_up()
    rejected = source.run("installer", "SELECT command, reason LIKE '%WRONGTYPE%' FROM triune.rejected_calls")
    assert {("LPUSH", True), ("INCR", True)} <= set(rejected)
    with source.cache(0) as cache:
        assert cache.get("others") is None
