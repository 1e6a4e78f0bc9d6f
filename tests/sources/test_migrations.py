"""A tracked table through the application's migrations. Writes continue, and the track works or says why it cannot."""

from sources.source import on_each_version
from support.postgres import migration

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
    assert app.tracked().state == "ok"


@on_each_version("gate")
def test_status_reports_the_failing_tracks(app, source):
    app.run(TABLE)
    for name in "abcd":
        app.track(name)
    app.run(*(f"ALTER TABLE t DISABLE TRIGGER triune_{name}_update" for name in "abc"))
    source.cluster.until("the status counts them", lambda: "(and 2 more in triune.tracked)" in source.status())
    assert app.table in source.status()

    for name in "abc":
        app.track(name)
    source.cluster.until("the status is clear", lambda: app.table not in source.status())


@on_each_version("long")
def test_dump_depends_only_on_the_migrations(source):
    def dump(database):
        lines = source.postgres.run("pg_dump", "--schema-only", source.url("installer", database)).splitlines()
        # psql's \restrict has a random key.
        return [line for line in lines if not line.startswith("\\")]

    for database in "staging", "production":
        source.run("installer", f"CREATE DATABASE {database}")
        track = "SELECT triune.track('t', 't:{id}', 0)"
        source.run("installer", f"{migration()}\n{TABLE}; {track}; ALTER TABLE t ADD v int", database)
    assert dump("production") == dump("staging")
    source.run("installer", "INSERT INTO t VALUES (2, 'b', 2, 2)", "production")
    assert dump("production") == dump("staging")
