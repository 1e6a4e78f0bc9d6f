"""Change data capture produces the same records as Debezium.

One connection runs the statements of tracking.py. Triune and Debezium publish the same tables, both to Triune's queue.
For each key, the records must be equal, but for the allowed differences below. That includes the snapshot, a table
with the common types, and that table's schemas.
"""

import itertools
import json
from base64 import b64decode
from bisect import bisect_right
from collections import Counter, defaultdict, namedtuple
from decimal import Decimal

import pytest

from sources.tracking import KEYS, PARTITIONS, Generator, run_transaction
from support import HOST, effort

# Two values of each type. A type that needs more is here under several names.
TYPES = {
    "boolean": ["true", "false"],
    "smallint": ["1", "-32768"],
    "integer": ["1", "-2147483648"],
    "bigint": ["1", "9223372036854775807"],
    "oid": ["1", "4294967295"],
    "real": ["1.1", "-3e38"],
    "double precision": ["0.1", "1.7976931348623157e308"],
    "float8": ["NaN", "-Infinity"],
    "numeric": ["0.000000010", "-123456789012345678901234567890.000000001"],
    "numeric(12, 2)": ["1.5", "NaN"],
    "decimal": ["Infinity", "-Infinity"],
    "money": ["1.50", "-1234567.89"],
    "text": ["", 'é "\\ \n\t😀'],
    "varchar(10)": ["a", " a "],
    "char(3)": ["a", "abc"],
    "bytea": ["\\x", "\\x" + "00ff" * 100],
    "uuid": ["a0eebc99-9c0b-4ef8-bb6d-6bb9bd380a11", "00000000-0000-0000-0000-000000000000"],
    "json": ['{"b": 1,  "a": [null]}', "null"],
    "jsonb": ['{"b": 1,  "a": [null]}', '"text"'],
    "date": ["2024-02-29", "1901-01-01"],
    "pg_catalog.date": ["infinity", "-infinity"],
    "time": ["12:34:56.789012", "24:00"],
    "time(3)": ["12:34:56.789", "00:00"],
    "timetz": ["12:34:56.789+02", "00:30:00+01"],
    "timestamp": ["2024-02-29 12:34:56.789012", "1969-12-31 23:59:59.5"],
    "timestamp(6)": ["infinity", "-infinity"],
    "timestamp(2)": ["infinity", "-infinity"],
    "timestamp(3)": ["2024-02-29 12:34:56.789", "1969-12-31 23:59:59.5"],
    "timestamp(0)": ["2024-02-29 12:34:56", "infinity"],
    "timestamptz": ["2024-02-29 12:34:56.789012+02", "1969-12-31 23:59:59+00"],
    "timestamptz(0)": ["2024-02-29 12:34:56+02", "-infinity"],
    "timestamptz(1)": ["2024-02-29 12:34:56.7+02", "2024-02-29 12:34:56+02"],
    "timestamptz(3)": ["2024-02-29 12:34:56.7+02", "infinity"],
    "interval": ["1 year 2 days 03:04:05.6", "-1 second"],
    "inet": ["10.0.0.1", "::1/64"],
    "cidr": ["10.0.0.0/8", "::/0"],
    "macaddr": ["08:00:2b:01:02:03", "00:00:00:00:00:00"],
    "int4range": ["[1,5)", "empty"],
    "bit(1)": ["1", "0"],
    "bit(10)": ["1000000001", "0000000011"],
    "point": ["(1,2)", "(-0.5,0)"],
    "mood": ["good", "bad"],
    "positive": ["1", "2"],
    "integer[]": ["{1,NULL}", "{}"],
    "bigint[]": ["{1,2}", "{}"],
    "boolean[]": ["{t,f}", "{}"],
    "text[]": ['{a,"b c",NULL}', "{}"],
    "varchar(10)[]": ["{a}", "{}"],
    "uuid[]": ["{a0eebc99-9c0b-4ef8-bb6d-6bb9bd380a11}", "{}"],
    "numeric(12, 2)[]": ["{1.5,NULL}", "{}"],
    "date[]": ["{2024-02-29}", "{}"],
    "timestamptz[]": ['{"2024-02-29 12:34:56.789012+02"}', "{}"],
    "jsonb[]": ['{"{}",1}', "{}"],
    "mood[]": ["{good,bad}", "{}"],
}
TABLES = [*KEYS, "typed"]
# The rows are JSON texts in one form, or None.
Change = namedtuple("Change", "op before after has_tombstone")

# The allowed differences. There are no others in keys, `op`, `before`, `after`, tombstones, or the schemas of keys and
# rows.
#
# 1. An update that changes no published column has no record.
# 2. Changes of one key that cancel out within one command may have no records. If the row returns to an earlier
#    version, they may also be in another order. Each `before` still equals the previous `after`, and the end is the
#    same.
# 3. If the table has a deferrable constraint, 2 applies to the whole transaction. And if a row takes a key before
#    another leaves it, the delete comes first. Debezium ends with the tombstone of a key that exists.
DEFERRABLE_TABLES = ["shifted"]
# 4. These types are published as PostgreSQL's text, with the schema of a string.
TEXT_TYPES = ["interval", "bit(1)", "bit(10)", "point"]
# 5. An enum has the same value, but the schema of a string, without Debezium's name and the list of labels.
ENUM_TYPES = ["mood", "mood[]"]
# 6. In the schema of a row, a NOT NULL column outside the key is optional too.
RELAXED_COLUMNS = ["n"]
# 7. A VariableScaleDecimal keeps its trailing zeros.
#
# Not compared: `source`, the times, the headers, the names of the schemas, and columns with a default value.


def how_allowed(theirs, ours, is_deferrable):
    """Takes the changes of one key in one command.

    Returns the name of their difference, or None if it is not allowed.
    """
    if ours == theirs:
        return "equal"
    theirs = [change for change in theirs if change.before != change.after]
    if ours == theirs:
        return "with an update that changes nothing"
    missing = list((Counter(theirs) - Counter(ours)).elements())
    cancel_out = Counter(change.before for change in missing) == Counter(change.after for change in missing)
    if not cancel_out or Counter(ours) - Counter(theirs):
        return None
    remaining = iter(theirs)
    if all(change in remaining for change in ours):
        return "with changes that cancel out"
    has_returned = len({change.before for change in theirs}) < len(theirs)
    return "in another order" if is_deferrable or has_returned else None


def column(kind):
    return "c_" + "".join(letter if letter.isalnum() else "_" for letter in kind.replace("[]", "_array"))


TEXT_COLUMNS = set(map(column, TEXT_TYPES))


def insert_typed(sql, first):
    """Inserts three rows: the usual values, the unusual ones, and nulls."""
    for number, values in enumerate([*zip(*TYPES.values()), [None] * len(TYPES)]):
        sql.execute(
            f"INSERT INTO typed VALUES (%s, 'k', 0, {', '.join(['%s'] * len(TYPES))})", [first + number, *values]
        )


def create_tables(running, sql):
    sql.execute("CREATE TYPE mood AS ENUM ('good', 'bad'); CREATE DOMAIN positive AS integer CHECK (VALUE > 0)")
    columns = ", ".join(f"{column(kind)} {kind}" for kind in TYPES)
    sql.execute(f"CREATE TABLE typed (id bigint, part text, n int NOT NULL, {columns}, PRIMARY KEY (id, part))")
    insert_typed(sql, 0)
    running.fill_tables()
    for table in *TABLES, *PARTITIONS:
        sql.execute(f"ALTER TABLE {table} REPLICA IDENTITY FULL")
    sql.execute(f"CREATE PUBLICATION plain FOR TABLE {', '.join(TABLES)} WITH (publish_via_partition_root)")
    sql.execute("CREATE PUBLICATION schemas FOR TABLE typed")


def start_debezium(running, directory):
    """Starts Kafka Connect with two connectors. Their topics start with `plain` and `schemas`."""
    cluster, converter = running.cluster, "org.apache.kafka.connect.json.JsonConverter"

    def properties(name, text):
        (cluster.directory / f"{name}.properties").write_text("\n".join(text.split()))
        return cluster.directory / f"{name}.properties"

    converters = f"key.converter={converter} value.converter={converter}"
    files = [
        properties(
            "worker",
            f"""bootstrap.servers={running.broker} listeners=http://{HOST}:{next(cluster.free_ports)}
        {converters} plugin.path={directory}/plugins plugin.discovery=service_load
        offset.storage.file.filename={cluster.directory}/offsets""",
        )
    ]
    connectors = ("plain", TABLES, "false", "string"), ("schemas", ["typed"], "true", "precise")
    for name, tables, has_schemas, decimals in connectors:
        files.append(
            properties(
                name,
                f"""name={name} connector.class=io.debezium.connector.postgresql.PostgresConnector
            database.hostname={HOST} database.port={running.postgres.ports[0]}
            database.user=postgres database.dbname=postgres
            plugin.name=pgoutput slot.name={name} publication.name={name} publication.autocreate.mode=disabled
            topic.prefix={name} table.include.list={",".join(f"public.{table}" for table in tables)}
            decimal.handling.mode={decimals} {converters}
            key.converter.schemas.enable={has_schemas} value.converter.schemas.enable={has_schemas}""",
            )
        )
        for table in tables:
            running.create_topic(f"{name}.public.{table}")
    java = [
        "java",
        "-Xmx512m",
        "-XX:TieredStopAtLevel=1",
        "-XX:+UseSerialGC",
        "-Dorg.slf4j.simpleLogger.defaultLogLevel=warn",
    ]
    cluster.spawn(
        "connect", [*java, "-cp", f"{directory}/connect/*", "org.apache.kafka.connect.cli.ConnectStandalone", *files]
    )
    streams = "SELECT 1 FROM pg_stat_replication WHERE state = 'streaming'"
    cluster.until("Debezium streams", lambda: len(running.postgres.sql(streams)) == 2)


def start_tracking(running, sql):
    tracks = [(table, table, "debezium") for table in TABLES] + [("typed", "schemas", "debezium_with_schema")]
    for table, topic, form in tracks:
        running.create_topic(topic)
        sql.execute(
            f"SELECT triune.track('{table}', topic => '{topic}', format => '{form}', "
            f"backfill => true, name => '{form}')"
        )
    running.await_backfills()


def write(running, sql, statements):
    """Returns the position of PostgreSQL's log after each command."""
    ends, counts, generator = [], Counter(), Generator(running.cluster.random, rare=[])

    def execute(statement):
        sql.execute(statement)
        ends.append(int(sql.execute("SELECT pg_current_wal_insert_lsn() - '0/0'").fetchone()[0]))

    insert_typed(sql, 10)
    for statement in "SELECT", "UPDATE typed SET n = 1", "UPDATE typed SET id = id + 100", "DELETE FROM typed":
        execute(statement)
    while counts["statements"] < statements:
        counts += run_transaction(execute, generator.transaction())
    return ends


def await_records(running, sql):
    sql.execute("INSERT INTO typed VALUES (-1, 'the end', 0)")
    running.await_source()
    # Debezium keeps the order within a topic only.
    for table in KEYS:
        sql.execute(f"INSERT INTO {table} (id, n, state) VALUES (-1, 8, 'the end')")
    for topic in "schemas.public.typed", *(f"plain.public.{table}" for table in TABLES):
        running.cluster.until(f"{topic} is complete", lambda: "the end" in str(running.records(topic, -1)))
    running.await_source()


def commands_by_key(records, command_of):
    """Returns the changes of each key, in a list for each command. Keys stay bytes, which decide the partition."""
    commands = defaultdict(lambda: defaultdict(list))
    for key, _, value in records:
        if value == "NULL":
            changes = next(reversed(commands[key].values()))
            assert not changes[-1].has_tombstone, f"{key} has two tombstones in a row"
            changes[-1] = changes[-1]._replace(has_tombstone=True)
        else:
            event = json.loads(value)
            change = Change(event["op"], comparable(event["before"]), comparable(event["after"]), False)
            commands[key][command_of(event)].append(change)
    return commands


def comparable(row):
    return row and json.dumps({name: value for name, value in row.items() if name not in TEXT_COLUMNS})


def compare_table(running, table, ends, counts):
    """Yields the first difference of each key."""
    is_deferrable = table in DEFERRABLE_TABLES

    def command_of(event):
        if event["op"] != "r":
            return event["source"]["txId"] if is_deferrable else bisect_right(ends, event["source"]["lsn"])

    ours = commands_by_key(running.records(table), lambda _: "all")
    theirs = commands_by_key(running.records(f"plain.public.{table}"), command_of)
    for key in ours.keys() | theirs.keys():
        if difference := compare_key(theirs[key].values(), ours[key]["all"], is_deferrable, counts):
            yield f"{table} {key}: {difference}"


def compare_key(commands, ours, is_deferrable, counts):
    for previous, change in itertools.pairwise(ours):
        if change.before != previous.after:
            return f"{change} follows {previous}"
    # Triune's records do not name their command, so this follows each way to divide them.
    starts = {0}
    for theirs in commands:
        spans = [(start, end) for start in starts for end in range(start, min(start + len(theirs), len(ours)) + 1)]
        fits = {
            end: how for start, end in sorted(spans) if (how := how_allowed(theirs, ours[start:end], is_deferrable))
        }
        if not fits:
            return describe(theirs, ours[max(starts) :][: len(theirs)])
        starts = fits.keys()
        counts[fits[max(starts)]] += 1
    if len(ours) not in starts:
        return f"only Triune has {ours[max(starts)]}"


def describe(theirs, ours):
    rows = [json.loads(changes[0].after or "{}") for changes in (theirs, ours) if len(changes) == 1]
    return len(rows) == 2 and "".join(field_differences(*rows)) or f"\n  Debezium {theirs}\n  Triune   {ours}"


def field_differences(theirs, ours):
    names = [name for name in theirs | ours if theirs.get(name, "missing") != ours.get(name, "missing")]
    return [
        f"\n  {name}: Debezium {theirs.get(name, 'missing')!r}, Triune {ours.get(name, 'missing')!r}" for name in names
    ]


def compare_schemas(running):
    left_out = set(map(column, TEXT_TYPES + ENUM_TYPES))

    def schemas(topic):
        key, _, value = running.records(topic, -1)[0]
        key, envelope = json.loads(key), json.loads(value)
        parts = {part["field"]: part for part in envelope["schema"]["fields"]}
        fields = {f"key {field['field']}": field for field in key["schema"]["fields"]} | {"key": key["payload"]}
        for side in "before", "after":
            fields |= {
                f"{side} {field['field']}": field for field in parts[side]["fields"] if field["field"] not in left_out
            }
        return fields | {"envelope": list(parts)}

    theirs = schemas("schemas.public.typed")
    for side, name in itertools.product(["before", "after"], RELAXED_COLUMNS):
        theirs[f"{side} {name}"]["optional"] = True
    return field_differences(theirs, schemas("schemas"))


def compare_payloads(running):
    """Decimals have another encoding when there is a schema."""

    def normalized(value):
        if isinstance(value, dict):
            return Decimal(f"{int.from_bytes(b64decode(value['value']), signed=True)}e{-value['scale']}")
        return value

    def values(topic):
        events = [json.loads(value)["payload"] for _, _, value in running.records(topic) if value != "NULL"]
        rows = [event["after"] for event in events if event["op"] == "c"]
        return {
            f"{name} of row {row['id']}": normalized(row[name]) for row in rows for name in row.keys() - TEXT_COLUMNS
        }

    return field_differences(values("schemas.public.typed"), values("schemas"))


@pytest.mark.case("long", statements=effort(10_000, 100_000))
def test_records_match_debezium(debezium, start_servers, statements):
    running = start_servers("wal_level = logical")
    with running.connect() as sql:
        create_tables(running, sql)
        start_debezium(running, debezium)
        start_tracking(running, sql)
        ends, counts = write(running, sql, statements), Counter()
        await_records(running, sql)
        differences = [
            found for table in TABLES for found in itertools.islice(compare_table(running, table, ends, counts), 6)
        ]
        differences += compare_schemas(running) + compare_payloads(running)
        assert not differences, "\n".join(differences)
        print(f"ok: {statements} statements; commands by key:", ", ".join(f"{n} {name}" for name, n in counts.items()))
