"""A source while an operator rewrites or empties its tables, and behind a bulk update."""

import json
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from sources.source import CACHE_DATABASE, MEMBER_FLAGS, POSTGRES_SETTINGS, Source, on_each_version
from support import HOST, install

TABLES = "calls", "commits", "state", "applied", "rejected"
# Like an online rewrite, it leaves a table that is empty for every older snapshot.
UNSAFE_REWRITE = "BEGIN; ALTER TABLE {0} SET UNLOGGED; ALTER TABLE {0} SET LOGGED; SELECT pg_sleep(0.03); COMMIT"


def pg_repack(source, table):
    server = f"--host={HOST}", f"--port={source.postgres.ports[0]}", "--username=postgres", "--dbname=postgres"
    source.postgres.run("pg_repack", *server, "--elevel=ERROR", f"--table={table}")


def plain_sql(source, table):
    """For a version that has no package of pg_repack."""
    rewrites = [UNSAFE_REWRITE, UNSAFE_REWRITE, "VACUUM FULL {}", "REINDEX TABLE CONCURRENTLY {}"]
    source.run("installer", source.cluster.random.choice(rewrites).format(table))


@pytest.mark.case("long", postgres_version="system", rewrite="pg_repack")
@pytest.mark.case("long", postgres_version="18", rewrite="plain_sql")
def test_rewrites_lose_no_event(new_cluster, new_postgres, rewrite):
    source = Source(new_cluster(MEMBER_FLAGS, proxied=False), new_postgres(*POSTGRES_SETTINGS))
    cluster = source.cluster
    source.create_topic("events")
    if rewrite == "pg_repack":
        install.pg_repack(source.postgres.programs)
        source.run("postgres", "CREATE EXTENSION pg_repack")
    done = threading.Event()

    def publish():
        count = 0
        with source.connect("app") as sql:
            while not done.wait(0.004):
                sql.execute("SELECT triune.publish('events', %s, 'value')", [count])
                count += 1
        return count

    with ThreadPoolExecutor(1) as pool:
        publisher = pool.submit(publish)
        try:
            for number in range(50):
                for table in TABLES:
                    {"pg_repack": pg_repack, "plain_sql": plain_sql}[rewrite](source, f"triune.{table}")
                if number % 10 == 5:
                    cluster.inject("kill", [cluster.leader()], 0)
                    cluster.await_ready()
        finally:
            done.set()
    source.await_source()
    keys = [int(key) for key, _, _ in source.records("events")]
    print(f"{publisher.result()} commits, {len(keys)} records")
    assert keys == list(range(publisher.result()))


@on_each_version("gate")
def test_missing_calls_stop_the_source_until_an_operator_skips_them(app, source):
    def state():
        return json.loads(source.triune("source", "list", "--json"))[0]

    def await_state(name):
        source.cluster.until(f"the source is {name}", lambda: state()["state"] == name)

    with source.connect("installer") as sql, sql.transaction():
        sql.execute(f"SELECT triune.publish('{app.name}', 'lost', ''); DELETE FROM triune.calls WHERE args[3] = 'lost'")
        # Without a row in triune.calls, the trigger would not run.
        sql.execute("INSERT INTO triune.commits (txn) VALUES (triune.current_txn())")
    app.run(f"SELECT triune.publish('{app.name}', 'later', 'value')")
    await_state("stopped")
    assert "triune.calls lacks the calls" in state()["reason"]
    source.triune("source", "resume", "shop")
    await_state("stopped")
    assert source.records(app.name) == []

    source.triune("source", "resume", "shop", "--skip")
    await_state("running")
    source.catch_up()
    assert [key for key, _, _ in source.records(app.name)] == ["later"]
    [notice] = source.run("installer", "SELECT reason FROM triune.rejected")
    assert "an operator has skipped them" in notice.reason


@pytest.mark.long
@pytest.mark.parametrize("postgres_version", ["system", "18"])
def test_invalidation_overtakes_a_bulk_update(new_cluster, new_postgres):
    postgres = new_postgres(*POSTGRES_SETTINGS)
    source = Source(new_cluster(MEMBER_FLAGS, proxied=False), postgres)
    source.run("postgres", "ALTER ROLE reader SET statement_timeout = '1s'")
    source.run("postgres", "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE usename = 'reader'")
    rows = "CREATE TABLE t AS SELECT generate_series(1, 200000) AS id"
    source.run("app", f"{rows}; SELECT triune.track('t', 't:{{id}}', {CACHE_DATABASE})")
    source.catch_up()
    with source.cache() as cache, source.connect("app") as sql:
        cache.mset({"price": "stale", "t:99999": "stale"})
        sql.execute("UPDATE t SET id = -id")
        sql.execute(f"SELECT triune.invalidate({CACHE_DATABASE}, 'price')")
        committed = time.monotonic()
        while cache.exists("price"):
            assert time.monotonic() < committed + 120
            time.sleep(0.01)
        overtaken = time.monotonic()
        # A statement's keys are sorted, so this is the last one.
        assert cache.exists("t:99999"), "the invalidation has waited for the bulk update"
        source.await_source()
        assert not cache.exists("t:99999")
    print(
        f"the key went after {overtaken - committed:.2f} s, and the bulk's after {time.monotonic() - committed:.1f} s"
    )
