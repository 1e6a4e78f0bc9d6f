"""A tracked table through the application's migrations. Writes continue, and the track works or says why it cannot."""

import os
import signal

import psycopg
import pytest

from sources.source import on_each_version
from support.postgres import migration
from support.processes import until

TABLE = "CREATE TABLE t (id int PRIMARY KEY, name varchar(30), n int); INSERT INTO t VALUES (1, 'a', 1)"


@on_each_version("gate")
def test_key_is_replaced_by_a_copy(app):
    app.run(TABLE)
    app.track()
    app.run(
        "ALTER TABLE t ADD new_id bigint",
        "UPDATE t SET new_id = id",
        """ALTER TABLE t RENAME id TO old_id; ALTER TABLE t RENAME new_id TO id;
        ALTER TABLE t DROP CONSTRAINT t_pkey, ADD PRIMARY KEY (id); ALTER TABLE t ALTER old_id DROP NOT NULL""",
    )
    key = 1 << 40
    assert app.invalidates(key, f"INSERT INTO t (id) VALUES ({key})")
    app.run("ALTER TABLE t DROP old_id")
    assert app.invalidates(key, f"UPDATE t SET n = 2 WHERE id = {key}")
    assert app.new_records()[-2:] == [
        (str(key), {"id": key, "old_id": None, "name": None, "n": None}),
        (str(key), {"id": key, "name": None, "n": 2}),
    ]
    assert app.tracked().failure is None


@on_each_version("long")
@pytest.mark.parametrize(
    ("change", "state"),
    [
        ("ALTER TABLE t ALTER name TYPE varchar(150)", "ok"),
        ("ALTER TABLE t ALTER n SET NOT NULL, ALTER n SET DEFAULT 0", "ok"),
        ("ALTER TABLE t ADD v int", "ok"),
        ("VACUUM FULL t", "ok"),
        ("ALTER TABLE t ADD v int DEFAULT 7", "outdated"),
        ("ALTER TABLE t ADD v serial", "outdated"),
        ("ALTER TABLE t DROP n", "outdated"),
        ("ALTER TABLE t RENAME n TO m", "outdated"),
        ("ALTER TABLE t ALTER n TYPE text", "outdated"),
        ("ALTER TABLE t ALTER n TYPE int USING n + 1", "outdated"),
    ],
)
def test_only_track_starts_a_backfill(app, source, change, state):
    app.run(TABLE)
    app.track(backfill=True)
    app.run(change, "INSERT INTO t VALUES (2, 'b')")
    source.await_backfills()
    assert [key for key, _ in app.new_records()] == ["1", "2"]
    assert app.tracked().state == state

    app.track(backfill=True)
    assert app.new_records() == app.sql.execute("SELECT id::text, to_jsonb(t) FROM t ORDER BY id").fetchall()
    assert app.tracked().state == "ok"


@on_each_version("gate")
@pytest.mark.parametrize("condition", [None, "n > 0"])
def test_new_owner(app, source, condition):
    app.run(TABLE)
    app.track(filter=condition)
    source.run("deployer", f"ALTER TABLE {app.table} OWNER TO heir")
    source.run("heir", f"ALTER TABLE {app.table} ADD v int; UPDATE {app.table} SET v = 2")
    assert app.new_records() == [("1", {"id": 1, "name": "a", "n": 1, "v": 2})]
    assert source.run("installer", "SELECT state FROM triune.tracked") == [("ok",)]


@on_each_version("gate")
def test_disabled_triggers(app, source):
    app.run(TABLE)
    app.track()
    app.run("ALTER TABLE t DISABLE TRIGGER USER", "UPDATE t SET n = 2")
    assert "disabled" in str(app.tracked().failure)
    source.cluster.until("the status names the table", lambda: app.table in source.status())
    app.run("ALTER TABLE t ENABLE TRIGGER USER")
    assert app.tracked().state == "outdated"

    app.track(backfill=True)
    assert app.new_records() == [("1", {"id": 1, "name": "a", "n": 2})]
    assert app.tracked().state == "ok"
    source.cluster.until("the status is clear", lambda: app.table not in source.status())


@on_each_version("long")
@pytest.mark.parametrize(
    "change",
    [
        "ALTER TABLE t RENAME id TO number",
        "ALTER TABLE t DROP id",
        "ALTER TABLE t RENAME n TO m",
        "ALTER TABLE t ALTER n TYPE text",
        "ALTER TABLE t DROP CONSTRAINT t_pkey, ADD PRIMARY KEY (id, n)",
        "CREATE TABLE child () INHERITS (t)",
        "UPDATE t SET n = 0",
    ],
)
def test_broken_track_fails_no_write(app, change):
    app.run(TABLE)
    app.track(filter="10 / n > 0")
    app.run(change, "UPDATE t SET name = 'b'")
    assert app.tracked().state == "failing"
    app.run("WITH gone AS (DELETE FROM t RETURNING *) INSERT INTO t SELECT * FROM gone", "TRUNCATE t")


@on_each_version("long")
def test_write_with_a_snapshot_from_before_the_migration(app, source):
    app.run(TABLE)
    app.track()
    app.run("BEGIN ISOLATION LEVEL REPEATABLE READ", "SELECT 1")
    source.run("app", f"ALTER TABLE {app.table} DROP name, ADD v int")
    app.run("UPDATE t SET v = 2", "COMMIT")
    records = app.new_records()
    assert records in ([("1", {"id": 1, "n": 1, "v": 2})], []), "a value has the name of another column"
    assert app.tracked().state != "ok"


@on_each_version("gate")
def test_rows_move_to_an_attached_partition(app, source):
    app.run("CREATE TABLE t (id int PRIMARY KEY) PARTITION BY RANGE (id); CREATE TABLE rest PARTITION OF t DEFAULT")
    app.track()
    app.run(
        "INSERT INTO t VALUES (1)",
        """CREATE TABLE low (LIKE t); INSERT INTO low SELECT * FROM rest; TRUNCATE rest;
        ALTER TABLE t ATTACH PARTITION low FOR VALUES FROM (0) TO (10)""",
    )
    source.await_backfills()
    assert "triune.track" in str(app.tracked().outdated)
    app.track(backfill=True)
    assert dict(app.new_records()) == {"1": {"id": 1}}
    assert app.tracked().state == "ok"


@on_each_version("long")
def test_dump_depends_only_on_the_migrations(source):
    def dump(database):
        lines = source.postgres.run("pg_dump", "--schema-only", source.url("installer", database)).splitlines()
        # psql's \restrict has a random key.
        return [line for line in lines if not line.startswith("\\")]

    for database in "staging", "production":
        source.run("installer", f"CREATE DATABASE {database}")
        track = "SELECT triune.track('t', topic => 't', filter => 'n > 0')"
        source.run("installer", f"{migration()}\n{TABLE}; {track}; ALTER TABLE t ADD v int", database)
    assert dump("production") == dump("staging")
    source.run("installer", "INSERT INTO t VALUES (2, 'b', 2, 2)", "production")
    assert dump("production") == dump("staging")


@on_each_version("gate")
def test_status_counts_the_other_tracks(app, source):
    app.run(TABLE)
    for name in "abcd":
        app.track(name=name)
    app.run(*(f"ALTER TABLE t DISABLE TRIGGER triune_{name}_update" for name in "abc"))
    source.cluster.until("the status counts them", lambda: "(and 2 more in triune.tracked)" in source.status())


@on_each_version("gate")
def test_untrack_cleans_a_detached_partition(app):
    app.run("CREATE TABLE t (id int PRIMARY KEY) PARTITION BY RANGE (id); CREATE TABLE rest PARTITION OF t DEFAULT")
    app.run(f"CREATE TABLE other (id int PRIMARY KEY); SELECT triune.track('other', '{app.name}')")
    app.track()
    app.run("ALTER TABLE t DETACH PARTITION rest")
    app.track(backfill=True)
    app.run("SELECT triune.untrack('t')")
    triggers = "SELECT count(*) FROM pg_trigger WHERE tgrelid = %s::regclass"
    assert [app.sql.execute(triggers, [table]).fetchone()[0] for table in ("rest", "other")] == [0, 5]


@pytest.mark.gate
def test_crash_empties_an_unlogged_table(new_postgres):
    postgres = new_postgres("fsync = off")
    track = "SELECT triune.track(name::regclass, name, backfill => false) FROM unnest(ARRAY['t', 'u']) AS name"
    postgres.sql(f"{migration()}\n{TABLE}; CREATE UNLOGGED TABLE u (id int PRIMARY KEY); {track}")

    def states():
        try:
            with psycopg.connect(postgres.url) as sql:
                return dict(sql.execute("SELECT topic, state FROM triune.tracked").fetchall())
        except psycopg.OperationalError:
            return None

    assert states() == {"t": "ok", "u": "ok"}
    with psycopg.connect(postgres.url) as sql:
        os.kill(sql.info.backend_pid, signal.SIGKILL)
    until("the track reports the crash", lambda: states() == {"t": "ok", "u": "outdated"})
    postgres.sql(track)
    assert states() == {"t": "ok", "u": "ok"}
