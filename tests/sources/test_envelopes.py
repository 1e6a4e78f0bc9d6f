"""What consumers of Debezium's format rely on. test_debezium.py compares the records with the real ones."""

import base64
import json

from sources.source import on_each_version


def row_fields(envelope):
    [row] = [part for part in envelope["schema"]["fields"] if part["field"] == "after"]
    return {field["field"]: field for field in row["fields"]}


@on_each_version("gate")
def test_only_the_key_is_required(app):
    """Kafka's converter rejects a null in a required field, and a JDBC sink cannot add a required column."""
    app.run("CREATE TABLE t (id int PRIMARY KEY, v int NOT NULL)")
    app.track(format="debezium_with_schema")
    app.run("INSERT INTO t VALUES (1, 1)", "ALTER TABLE t ALTER v DROP NOT NULL", "INSERT INTO t VALUES (2, NULL)")
    app.run("ALTER TABLE t ADD flag boolean NOT NULL DEFAULT false, ALTER v TYPE text", "INSERT INTO t VALUES (3, 3)")
    _, (_, relaxed), (key, extended) = app.new_records()
    assert relaxed["payload"]["after"] == {"id": 2, "v": None}
    assert row_fields(relaxed)["v"] == {"field": "v", "type": "int32", "optional": True}
    assert extended["payload"]["after"] == {"id": 3, "v": "3", "flag": False}
    assert row_fields(extended)["v"] == {"field": "v", "type": "string", "optional": True}
    assert row_fields(extended)["flag"] == {"field": "flag", "type": "boolean", "optional": True}
    assert json.loads(key)["schema"]["fields"] == [{"field": "id", "type": "int32", "optional": False}]


@on_each_version("gate")
def test_numeric_is_a_decimal_only_with_a_schema(app):
    app.run("CREATE TABLE t (id int PRIMARY KEY, total numeric(12, 2))")
    for key, form in enumerate(["debezium", "debezium_with_schema"]):
        app.track(format=form)
        app.run(f"INSERT INTO t VALUES ({key}, -1.5)")
    (_, plain), (_, described) = app.new_records()
    assert plain["after"]["total"] == "-1.50"
    field = row_fields(described)["total"]
    assert field.get("name") == "org.apache.kafka.connect.data.Decimal"
    assert field["parameters"] == {"scale": "2", "connect.decimal.precision": "12"}
    assert int.from_bytes(base64.b64decode(described["payload"]["after"]["total"]), signed=True) == -150


@on_each_version("gate")
def test_position_increases_for_each_key(app):
    app.run("CREATE TABLE t (id int PRIMARY KEY, n int)")
    app.track(format="debezium")
    with app.sql.transaction():
        app.run("INSERT INTO t VALUES (1, 1)", "UPDATE t SET n = 2", "DELETE FROM t", "INSERT INTO t VALUES (1, 3)")
    app.track(format="debezium", backfill=True)
    app.run("TRUNCATE t")
    events = [event for _, event in app.new_records() if event]
    assert [event["op"] for event in events] == list("cudcrd")
    positions = [event["source"]["lsn"] for event in events]
    assert positions == sorted(set(positions))


@on_each_version("long")
def test_schema_writes_no_wal(app):
    def position():
        return app.sql.execute("SELECT pg_current_wal_insert_lsn() - '0/0'").fetchone()[0]

    def update_bytes():
        with app.sql.transaction(force_rollback=True):
            start = position()
            app.run("UPDATE t SET c0 = 1")
            return position() - start

    app.run(f"CREATE TABLE t (id int PRIMARY KEY, {', '.join(f'c{number} int DEFAULT 0' for number in range(20))})")
    app.run("INSERT INTO t VALUES (1)")
    wal_bytes = {}
    for form in "debezium", "debezium_with_schema":
        app.track(format=form)
        # Page images and other processes only add to it.
        wal_bytes[form] = min(update_bytes() for _ in range(10))
    # The format's name is longer.
    assert wal_bytes["debezium_with_schema"] <= wal_bytes["debezium"] + 32
