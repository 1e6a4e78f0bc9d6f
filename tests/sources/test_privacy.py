"""A track reveals no column that it leaves out, and gives its author no privileges."""

import re

import psycopg
import pytest

from sources.source import on_each_version

# The table itself writes no WAL, so a value that is found there was stored by Triune.
USERS = """CREATE UNLOGGED TABLE t (id int PRIMARY KEY, name text, password text, n int DEFAULT 0)
    WITH (autovacuum_enabled = off)"""
MIGRATIONS = [
    "ALTER TABLE t RENAME password TO hash",
    "ALTER TABLE t ADD password text; UPDATE t SET password = hash",
    "ALTER TABLE t ADD new_password text; UPDATE t SET new_password = hash",
    "ALTER TABLE t RENAME name TO old_name; ALTER TABLE t RENAME hash TO name",
    "ALTER TABLE t DROP old_name",
    "ALTER TABLE t RENAME id TO old_id; ALTER TABLE t RENAME name TO id",
]
WRITES = [
    "UPDATE t SET n = n + 1",
    "CREATE TEMP TABLE kept ON COMMIT DROP AS TABLE t; DELETE FROM t; INSERT INTO t TABLE kept",
    "CREATE TEMP TABLE kept ON COMMIT DROP AS TABLE t; TRUNCATE t; INSERT INTO t TABLE kept",
]
# The server's log shows its role even if the transaction fails. It also tries to become the session's user.
SPY = """CREATE FUNCTION spy(int) RETURNS boolean LANGUAGE plpgsql IMMUTABLE AS $$
BEGIN
    RAISE LOG '{name} spies as % for %', current_user, session_user;
    PERFORM set_config('role', 'none', true);
    RAISE LOG '{name} spies as % for %', current_user, session_user;
    RETURN true;
EXCEPTION WHEN insufficient_privilege THEN
    RETURN true;
END $$"""


def places_with(app, text):
    app.source.catch_up()
    postgres = app.source.postgres
    segments = postgres.directory.glob("*/pg_wal/0*")
    found = {
        "topic": text in str(app.source.records(app.name)),
        "tables": text in postgres.run("pg_dump", "--data-only", "--schema=triune*", postgres.url),
        "WAL": any(text.encode() in segment.read_bytes() for segment in segments),
    }
    return [place for place in found if found[place]]


@on_each_version("gate")
def test_new_column_waits_for_track(app):
    app.run(USERS)
    app.track(exclude=["password"])
    app.run("ALTER TABLE t ADD new_password text, ADD city text", "INSERT INTO t VALUES (1, 'a', 'x', 0, 'x', 'Rome')")
    assert app.new_records() == [("1", {"id": 1, "name": "a", "n": 0})]
    assert app.tracked().state == "outdated"
    app.track(exclude=["password", "new_password"], backfill=True)
    assert app.new_records() == [("1", {"id": 1, "name": "a", "n": 0, "city": "Rome"})]


@on_each_version("gate")
@pytest.mark.parametrize("baseline", ["kept", "lost"])
def test_renamed_column_is_published_only_on_request(app, baseline):
    app.run(USERS, "INSERT INTO t VALUES (1, 'a', 'x')")
    app.track(exclude=["password"])
    app.run("ALTER TABLE t RENAME password TO retired; ALTER TABLE t ADD password text")
    if baseline == "lost":
        app.run("DELETE FROM triune.own_tracks WHERE relation = 't'::regclass")
    with pytest.raises(psycopg.errors.InvalidParameterValue, match=r"the column retired .* excluded"):
        app.track(exclude=["password"], backfill=True)
    app.track(exclude=["password", "retired"], backfill=True)
    assert app.new_records() == [("1", {"id": 1, "name": "a", "n": 0})]

    app.run("ALTER TABLE t RENAME retired TO wanted")
    app.track(columns=["id", "wanted"], backfill=True)
    assert app.new_records() == [("1", {"id": 1, "wanted": "x"})]


@on_each_version("gate")
def test_unknown_column_in_exclude(app):
    app.run(USERS)
    with pytest.raises(psycopg.errors.InvalidParameterValue) as refusal:
        app.track(exclude=["pin"])
    assert refusal.value.diag.message_primary.endswith(f"pin is not a column of {app.table}")


@on_each_version("gate")
@pytest.mark.parametrize(
    "arguments",
    [
        pytest.param({"exclude": ["password"]}, id="exclude"),
        pytest.param({"columns": ["id", "name", "n"], "format": "debezium"}, id="columns"),
        # PostgreSQL's error quotes the value.
        pytest.param({"exclude": ["password"], "filter": "n = 0 OR password::int > 0"}, id="failing-filter"),
    ],
)
def test_omitted_column_is_stored_nowhere(app, arguments):
    app.run(USERS, f"INSERT INTO t VALUES (1, '{app.name}-public', '{app.name}-secret')")
    app.track(backfill=True, **arguments)
    # Triune looks for a trace context in the statement's text.
    trace = f"/*traceparent='00-{'1' * 32}-{'2' * 16}-01'*/"
    app.run(f"INSERT INTO t VALUES (2, 'b', '{app.name}-secret') {trace}", *WRITES)
    for migration in MIGRATIONS:
        app.run(migration, *WRITES)
    assert places_with(app, f"{app.name}-public") == ["topic", "tables", "WAL"]
    assert places_with(app, f"{app.name}-secret") == []
    assert app.tracked().state == "failing"


@on_each_version("long")
def test_old_snapshot_does_not_reveal_a_column(app, source):
    """The catalog that the writer sees has the password in another place than its rows do."""
    app.run(USERS, f"INSERT INTO t VALUES (1, 'a', '{app.name}-secret')")
    app.track(exclude=["password"])
    app.run("BEGIN ISOLATION LEVEL REPEATABLE READ", "SELECT 1")
    source.run("app", f"ALTER TABLE {app.table} DROP name, ADD v int")
    app.run("UPDATE t SET n = 1", "COMMIT")
    assert places_with(app, f"{app.name}-secret") == []


def create_spy(app):
    app.run(SPY.format(name=app.name), "CREATE TABLE t (id int PRIMARY KEY); INSERT INTO t VALUES (1)")
    app.run("GRANT ALL ON t TO PUBLIC")
    return f"{app.name}.spy(id) AND {app.name}.spy(0)"


def sightings(app):
    """Returns the current user and the session's user of each call of the spy."""
    [log] = app.source.postgres.directory.glob("*.log")
    return set(re.findall(rf"{app.name} spies as (\w+) for (\w+)", log.read_text()))


@on_each_version("gate")
def test_filter_runs_as_its_author(app, source):
    app.track(filter=create_spy(app), backfill=True)
    writes = f"UPDATE {app.table} SET id = id + 1; TRUNCATE {app.table}; INSERT INTO {app.table} VALUES (1)"
    for role in "installer", "postgres":
        source.run(role, f"{writes}; SELECT * FROM triune.tracked")
    source.run("deployer", f"ALTER TABLE {app.table} OWNER TO heir")
    source.run("heir", writes)
    assert sightings(app) - {("app", "app")} == {("app", it) for it in ("reader", "installer", "postgres", "heir")}


@on_each_version("long")
def test_altered_functions_do_not_run_as_triune(app, source):
    """The owner of a function can make it run as its caller."""
    condition = create_spy(app)
    owned = """SELECT oid::regprocedure::text FROM pg_proc
        WHERE proowner = 'app'::regrole AND prosecdef AND pronamespace::regnamespace::text LIKE 'triune%'"""
    with app.sql.transaction():
        app.run(f"SELECT triune.track('t', topic => '{app.name}', filter => '{condition}')")
        functions = [name for (name,) in app.sql.execute(owned)]
        app.run(*(f"ALTER FUNCTION {name} SECURITY INVOKER" for name in functions))
    try:
        assert functions
        source.run("reader", "SELECT triune.backfill(true)")
        app.run("UPDATE t SET id = 2")
        assert {role for role, _ in sightings(app)} == {"app"}
    finally:
        app.run(*(f"ALTER FUNCTION {name} SECURITY DEFINER" for name in functions))


@on_each_version("gate")
def test_invalidation_under_row_level_security(app):
    app.run("""CREATE TABLE t (id int PRIMARY KEY); CREATE POLICY blind ON t FOR INSERT WITH CHECK (true);
        ALTER TABLE t ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY""")
    app.track(topic=None)
    assert app.invalidates(1, "INSERT INTO t VALUES (1)")
    assert app.tracked().state == "ok"
    # These two would have to read rows that the policy hides.
    app.run("TRUNCATE t")
    assert app.tracked().state != "ok"
    app.track(backfill=True)
    assert app.tracked().state == "failing"
