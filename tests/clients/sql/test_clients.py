"""Usage: scenario.py CLIENT=DIRECTORY...

Runs stock clients, and checks from outside what they leave behind. `scripts/clients-sql` runs it.

There is one program for each language, which is the name of the directory. It takes a client's name, an address and
an option, and is one of three things:

- A driver. The option is "direct" or "pooled". A line of input is a statement and its values as KIND:HEX, separated
  by tabs. For each line it prints "ok", or "error" and the message.
- A migration tool. The option is the file to run.
- A Redis client. A line of input is the arguments of a TXN.EXEC. For each line it prints "ok" or "null".
"""

import os
import socket
import subprocess
import sys
from collections import Counter
from contextlib import suppress
from pathlib import Path

import cases
from cases import DATABASE, TOPIC
from cluster import HOST, PATIENCE_SECONDS, Cluster, background
from kafka import KafkaConsumer, TopicPartition
from postgres import USER, Postgres
from redis import Redis

PROGRAMS = Path(__file__).parent
PARTITION = TopicPartition(TOPIC, 0)
TOOLS = {"alembic", "django", "knex", "drizzle", "goose", "flyway", "liquibase"}
REDIS_CLIENTS = {"redis-py", "go-redis", "jedis", "lettuce"}
FAULTS_SHOWN = 30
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
    result = subprocess.run(command, capture_output=True, timeout=PATIENCE_SECONDS, **options)
    output = (result.stdout[-1000:] + result.stderr[-4000:]).decode(errors="replace")
    assert result.returncode == 0, f"{command} failed:\n{output}"
    return result.stdout


def run_client(client, address, option="", lines=()):
    home = HOMES[client]
    command = {
        "python": [sys.executable, PROGRAMS / "with_python.py"],
        "node": ["node", PROGRAMS / "with_node.js"],
        "go": [home / "client"],
        "java": ["java", "-XX:TieredStopAtLevel=1", "-cp", f"{home}:{home}/*", "WithJava"],
    }[home.name]
    env = os.environ | {"NODE_PATH": f"{home}/node_modules", "LIQUIBASE_ANALYTICS_ENABLED": "false"}
    output = run(*command, client, address, option, input="".join(f"{line}\n" for line in lines).encode(), env=env)
    return [line.decode(errors="replace") for line in output.splitlines()]


class Stores:
    """Reads what the clients have written to a cluster."""

    def __init__(self, cluster):
        broker = cluster.addresses("kafka")[0]
        run(cluster.binary, "topic", "create", TOPIC, "--partitions=1", f"--brokers={broker}")
        self.redis = Redis(HOST, cluster.ports[0]["redis"], DATABASE, socket_timeout=PATIENCE_SECONDS)
        self.consumer = KafkaConsumer(bootstrap_servers=broker, auto_offset_reset="earliest", fetch_max_wait_ms=100)
        self.consumer.assign([PARTITION])

    def new_records(self):
        """The key, value and headers of each record since the last call."""
        end, records = self.consumer.end_offsets([PARTITION])[PARTITION], []
        while self.consumer.position(PARTITION) < end:
            records += self.consumer.poll(1000).get(PARTITION, [])
        return [(record.key, record.value, record.headers) for record in records]


def check_driver(client, route, address, stores, random):
    calls = list(cases.make(f"{client}/{route}", random))
    answers = run_client(client, address, route, [case.line() for case in calls])
    assert len(answers) == len(calls), answers
    assert stores.redis.execute_command("SOURCE.WAIT", "shop", 60_000) == b"OK"
    records, outcomes, faults = iter(stores.new_records()), Counter(), []
    for case, answer in zip(calls, answers):
        early_error = EARLY_ERRORS.get((client, case.doubt))
        if answer == "ok":
            if isinstance(case.effect[0], list):
                found, expected = stores.redis.execute_command(*case.effect[0]), case.effect[1]
            else:
                found, expected = next(records, ()), case.effect
            outcomes["arrived"] += 1
            if not cases.matches(found, expected):
                faults.append(f"{case.sql} with {case.values!r:.200} gave {found!r:.200}")
        elif case.doubt in ADVICE and ADVICE[case.doubt] in answer:
            outcomes["raised with advice"] += 1
        elif early_error and early_error in answer:
            outcomes["raised before the call"] += 1
        else:
            faults.append(f"{case.sql} with {case.values!r:.200} gave {answer:.400}")
    faults += [f"no call explains the record {record!r:.200}" for record in records]
    assert not faults, "\n  ".join([f"{len(faults)} of {len(calls)} calls went wrong", *faults[:FAULTS_SHOWN]])
    return ", ".join(f"{count} {outcome}" for outcome, count in outcomes.items())


def check_tool(client, postgres, migration):
    """The tool must create the same functions as psql does, to the letter."""
    postgres.run("createdb", f"--maintenance-db={postgres.url}", client)
    file = postgres.directory / client / "V1__triune.sql"
    file.parent.mkdir()
    file.write_text(migration)
    address = f"{HOST}:{postgres.ports[0]}/{client}"
    run_client(client, address, file)

    def query(sql):
        return postgres.run("psql", "-qAtX", "-c", sql, f"postgres://postgres@{address}").splitlines()

    functions = query(FUNCTIONS)
    different = set(functions) ^ {"|".join(row) for row in postgres.sql(FUNCTIONS)}
    assert not different, f"these functions differ: {sorted(different)}"
    assert query("SELECT triune.put('key', 'value')") == ["t"]
    assert query("SELECT transactions FROM triune.backlog()") == ["1"]
    return f"{len(functions)} functions"


def check_redis_client(client, cluster, stores):
    """Each transaction is sent twice, and must take effect once."""
    names = [f"{client}/{number}" for number in range(8)]
    line = "3 TXN.ONCE {0} 600 3 SET a/{0} 1 3 SET b/{0} 2 3 KV.PUT {0} 3 4 MQ.PRODUCE {1} {0} 4"
    expected = ["ok", "null"] * len(names)
    address = cluster.addresses("redis-cluster")[1]
    if client == "lettuce":
        listener = socket.create_server((HOST, next(cluster.free_ports)))
        background(break_twice, listener, cluster.ports[1]["redis"])
        address = f"{HOST}:{listener.getsockname()[1]}"
        # The first reply is lost, and the guard refuses Lettuce's own retry.
        expected[0] = "null"
    answers = run_client(client, address, lines=[line.format(name, TOPIC) for name in names for _ in range(2)])
    assert answers == expected, answers
    records = stores.new_records()
    assert records == [(name.encode(), b"4", []) for name in names], records
    memory = Redis(HOST, cluster.ports[0]["redis"])
    for name in names:
        values = [*memory.mget(f"a/{name}", f"b/{name}"), memory.execute_command("KV.GET", name)]
        assert values == [b"1", b"2", b"3"], (name, values)
    return f"{len(names)} transactions, once each"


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


def passes(name, check, *arguments):
    try:
        print(f"ok: {name}: {check(*arguments)}", flush=True)
        return True
    except AssertionError as failure:
        print(f"FAILED: {name}: {failure}", flush=True)
        return False


def start_pgbouncer(cluster, postgres):
    port, settings = next(cluster.free_ports), postgres.directory / "pgbouncer.ini"
    settings.write_text(PGBOUNCER.format(host=HOST, port=port, server_port=postgres.ports[0]))
    cluster.spawn("pgbouncer", ["pgbouncer", settings], user=USER)
    cluster.until("PgBouncer listens", lambda: "process up" in cluster.log("pgbouncer"))
    return port


def check_source(clients):
    with Cluster(["--listeners=redis,kafka,admin"], proxied=False, size=1) as cluster:
        with Postgres([next(cluster.free_ports)], ["fsync = off"]) as postgres:
            file = os.environ.get("TRIUNE_SQL")
            migration = Path(file).read_text() if file else run(cluster.binary, "source", "sql", "postgres").decode()
            postgres.sql(migration)
            cluster.flags.append(f"--source=shop={postgres.url}")
            cluster.start_all()
            stores = Stores(cluster)
            routes = {"direct": postgres.ports[0], "pooled": start_pgbouncer(cluster, postgres)}
            results = [passes(client, check_tool, client, postgres, migration) for client in clients if client in TOOLS]
            for client in (client for client in clients if client not in TOOLS):
                for route, port in routes.items():
                    arguments = client, route, f"{HOST}:{port}/postgres", stores, cluster.random
                    results.append(passes(f"{client}, {route}", check_driver, *arguments))
            stores.consumer.close()
            assert all(results), "some clients failed"


def check_transactions(clients):
    with Cluster(["--listeners=redis,kafka,admin"], proxied=False) as cluster:
        cluster.start_all()
        stores = Stores(cluster)
        results = [passes(client, check_redis_client, client, cluster, stores) for client in clients]
        stores.consumer.close()
        assert all(results), "some clients failed"


if __name__ == "__main__":
    HOMES = {client: Path(home) for client, home in (argument.split("=", 1) for argument in sys.argv[1:])}
    if sql_clients := [client for client in HOMES if client not in REDIS_CLIENTS]:
        check_source(sql_clients)
    if redis_clients := [client for client in HOMES if client in REDIS_CLIENTS]:
        check_transactions(redis_clients)
