"""Black-box tests of SQL drivers, of migration tools, and of TXN.EXEC from Redis clients that cannot use MULTI.

There is one program for each language. It takes a client's name, an address and
an option, and is one of three things:

- A driver. The option is "direct" or "pooled". A line of input is a statement and its values as KIND:HEX, separated
  by tabs. For each line it prints "ok", or "error" and the message.
- A migration tool. The option is the file to run.
- A Redis client. A line of input is the arguments of a TXN.EXEC. For each line it prints "ok" or "null".
"""

import itertools
import os
import socket
import subprocess
from collections import Counter
from contextlib import closing, suppress
from functools import cache, partial

import pytest
from kafka import KafkaConsumer, TopicPartition
from redis import Redis

from clients.sql import cases
from clients.sql.cases import DATABASE, TOPIC
from clients.sql.programs import client_program
from support import HOST, install
from support.cluster import TIMEOUT_SECONDS, Cluster, background
from support.fixtures import exit_stack
from support.postgres import USER, Postgres, migration

PARTITION = TopicPartition(TOPIC, 0)
DRIVERS = """
psycopg psycopg2 asyncpg sqlalchemy postgres.js pg prisma pgx pgx-exec pgx-simple jdbc hibernate mybatis
""".split()
MIGRATION_TOOLS = ["alembic", "django", "knex", "drizzle", "goose", "flyway", "liquibase"]
GATE = [("system", "psycopg"), ("system", "alembic")]
FAILURES_SHOWN = 30
# Triune's errors, which say what to write instead.
ADVICE = {"bytes": "triune.publish_bytes", "suspect": "convert_to", "rounded": "cast it to text"}
# Errors that arise before Triune's function runs, because PostgreSQL takes a parameter without a type for text.
EARLY_ERRORS = {
    ("asyncpg", "bytes"): "expected str",
    ("asyncpg", "type"): "expected str",
    ("pgx", "bytes"): "invalid byte sequence",
    ("pgx", "type"): "cannot find encode plan",
    ("pg", "bytes"): "invalid byte sequence",
    ("prisma", "bytes"): "invalid byte sequence",
    ("postgres.js", "bytes"): "invalid byte sequence",
}
FUNCTIONS = (
    "SELECT oid::regprocedure::text, md5(prosrc) FROM pg_proc WHERE pronamespace = 'triune'::regnamespace ORDER BY 1"
)
PGBOUNCER = """[databases]
postgres = host={host} port={server_port} user=postgres
[pgbouncer]
listen_addr = {host}
listen_port = {port}
unix_socket_dir =
auth_type = any
ignore_startup_parameters = extra_float_digits
pool_mode = transaction
; Nothing survives a transaction, as if each ran on another connection.
server_reset_query_always = 1
"""


def run(*command, **options):
    result = subprocess.run(command, capture_output=True, timeout=TIMEOUT_SECONDS, **options)
    output = (result.stdout[-1000:] + result.stderr[-4000:]).decode(errors="replace")
    assert result.returncode == 0, f"{command} failed:\n{output}"
    return result.stdout


def run_client(client, address, option="", lines=()):
    command = client_program(client)
    env = os.environ | {"LIQUIBASE_ANALYTICS_ENABLED": "false"}
    output = run(*command, client, address, option, input="".join(f"{line}\n" for line in lines).encode(), env=env)
    return [line.decode(errors="replace") for line in output.splitlines()]


class Stores:
    """Reads what the clients have written to a cluster."""

    def __init__(self, cluster):
        broker = cluster.addresses("kafka")[0]
        run(cluster.binary, "topic", "create", TOPIC, "--partitions=1", f"--brokers={broker}")
        self.redis = Redis(HOST, cluster.ports[0]["redis"], DATABASE, socket_timeout=TIMEOUT_SECONDS)
        self.consumer = KafkaConsumer(bootstrap_servers=broker, auto_offset_reset="earliest", fetch_max_wait_ms=100)
        self.consumer.assign([PARTITION])

    def new_records(self):
        """The key, value and headers of each record since the last call, without the header that identifies it."""
        end, records = self.consumer.end_offsets([PARTITION])[PARTITION], []
        while self.consumer.position(PARTITION) < end:
            records += self.consumer.poll(1000).get(PARTITION, [])
        assert all(record.headers[-1][0] == "triune-id" for record in records)
        return [(record.key, record.value, record.headers[:-1]) for record in records]

    def close(self):
        self.consumer.close()


def start_pgbouncer(cluster, postgres):
    port, settings = next(cluster.free_ports), postgres.directory / "pgbouncer.ini"
    settings.write_text(PGBOUNCER.format(host=HOST, port=port, server_port=postgres.ports[0]))
    cluster.spawn("pgbouncer", ["pgbouncer", settings], user=USER)
    cluster.until("PgBouncer listens", lambda: "process up" in cluster.log("pgbouncer"))
    return port


class Source:
    """PostgreSQL, PgBouncer, and one member that reads the database. They run until `stack` exits."""

    def __init__(self, stack, version):
        self.cluster = stack.enter_context(Cluster(["--listeners=redis,kafka,admin"], proxied=False, size=1))
        port = next(self.cluster.free_ports)
        self.postgres = stack.enter_context(Postgres([port], ["fsync = off"], install.postgres(version)))
        self.cluster.add_source(self.postgres)
        self.cluster.start_all()
        self.stores = stack.enter_context(closing(Stores(self.cluster)))
        self.ports = {"direct": port, "pooled": start_pgbouncer(self.cluster, self.postgres)}


@pytest.fixture(scope="module")
def source_on(request, binary):
    """A function that returns the `Source` for a version of PostgreSQL. The tests share it."""
    with exit_stack(request) as stack:
        yield cache(partial(Source, stack))


def on_each_version(clients):
    pairs = itertools.product(["system", "18"], clients)
    params = [pytest.param(*pair, marks=pytest.mark.gate if pair in GATE else pytest.mark.long) for pair in pairs]
    return pytest.mark.parametrize(("version", "client"), params)


@pytest.mark.parametrize("route", ["direct", "pooled"])
@on_each_version(DRIVERS)
def test_driver(source_on, version, client, route):
    source = source_on(version)
    stores, address = source.stores, f"{HOST}:{source.ports[route]}/postgres"
    calls = list(cases.make(f"{client}/{route}", source.cluster.random))
    responses = run_client(client, address, route, [case.line() for case in calls])
    assert len(responses) == len(calls), responses
    assert stores.redis.execute_command("SOURCE.WAIT", "shop", 60_000) == b"OK"
    records, outcomes, failures = iter(stores.new_records()), Counter(), []
    for case, response in zip(calls, responses):
        early_error = EARLY_ERRORS.get((client, case.doubt))
        if response == "ok":
            if isinstance(case.effect[0], list):
                found, expected = stores.redis.execute_command(*case.effect[0]), case.effect[1]
            else:
                found, expected = next(records, ()), case.effect
            outcomes["arrived"] += 1
            if not cases.matches(found, expected):
                failures.append(f"{case.sql} with {case.values!r:.200} gave {found!r:.200}")
        elif case.doubt in ADVICE and ADVICE[case.doubt] in response:
            outcomes["raised with advice"] += 1
        elif early_error and early_error in response:
            outcomes["raised before the call"] += 1
        else:
            failures.append(f"{case.sql} with {case.values!r:.200} gave {response:.400}")
    failures += [f"no call explains the record {record!r:.200}" for record in records]
    assert not failures, "\n  ".join([f"{len(failures)} of {len(calls)} calls went wrong", *failures[:FAILURES_SHOWN]])
    print(", ".join(f"{count} {outcome}" for outcome, count in outcomes.items()))


@on_each_version(MIGRATION_TOOLS)
def test_migration_tool(source_on, version, client):
    """The tool must create the same functions as psql does, to the letter."""
    postgres = source_on(version).postgres
    postgres.run("createdb", f"--maintenance-db={postgres.url}", client)
    file = postgres.directory / client / "V1__triune.sql"
    file.parent.mkdir()
    file.write_text(migration())
    address = f"{HOST}:{postgres.ports[0]}/{client}"
    run_client(client, address, file)

    def query(sql):
        return postgres.run("psql", "-qAtX", "-c", sql, f"postgres://postgres@{address}").splitlines()

    functions = query(FUNCTIONS)
    different = set(functions) ^ {"|".join(row) for row in postgres.sql(FUNCTIONS)}
    assert not different, f"these functions differ: {sorted(different)}"
    assert query("SELECT triune.put('key', 'value')") == ["t"]
    assert query("SELECT transactions FROM triune.backlog()") == ["1"]


@pytest.mark.long
@pytest.mark.parametrize("client", ["redis-py", "go-redis", "jedis", "lettuce"])
def test_txn_exec(enter, cluster, client):
    """Each transaction is sent twice, and must take effect once."""
    cluster.flags.append("--listeners=redis,kafka,admin")
    cluster.start_all()
    stores = enter(closing(Stores(cluster)))
    names = [f"{client}/{number}" for number in range(8)]
    line = "3 TXN.ONCE {0} 600 3 SET a/{0} 1 3 SET b/{0} 2 3 KV.PUT {0} 3 4 MQ.PRODUCE {1} {0} 4"
    expected = ["ok", "ok"] * len(names)
    address = cluster.addresses("redis-cluster")[1]
    if client == "lettuce":
        listener = socket.create_server((HOST, next(cluster.free_ports)))
        background(break_twice, listener, cluster.ports[1]["redis"])
        address = f"{HOST}:{listener.getsockname()[1]}"
    responses = run_client(client, address, lines=[line.format(name, TOPIC) for name in names for _ in range(2)])
    assert responses == expected, responses
    records = stores.new_records()
    assert records == [(name.encode(), b"4", []) for name in names], records
    cache = Redis(HOST, cluster.ports[0]["redis"])
    for name in names:
        values = [*cache.mget(f"a/{name}", f"b/{name}"), cache.execute_command("KV.GET", name)]
        assert values == [b"1", b"2", b"3"], (name, values)


def break_twice(listener, port):
    """A proxy that breaks its first connection in the middle of a TXN.EXEC, and its second before the reply."""

    def forward_replies(far, near, swallow):
        with suppress(OSError):
            while (chunk := far.recv(1 << 16)) and not swallow:
                near.sendall(chunk)
            near.shutdown(socket.SHUT_RDWR)

    for fault in "request", "reply", None:
        with listener.accept()[0] as near, socket.create_connection((HOST, port)) as far, suppress(OSError):
            swallow = []
            replies = background(forward_replies, far, near, swallow)
            while chunk := near.recv(1 << 16):
                if fault and b"TXN.EXEC" in chunk:
                    swallow.append(True)
                    if fault == "request":
                        far.sendall(chunk[: chunk.index(b"KV.PUT")])
                        far.shutdown(socket.SHUT_WR)
                        break
                far.sendall(chunk)
            replies.join()
