"""Measures the way from a SQL commit to a readable record, beside Debezium's outbox router into Apache Kafka.

    row           load
    latency       pgbench commits 1,000 orders a second, each a row and a record of 200 bytes; kcat reads the records
    backlog       pgbench commits 16,000 orders while Triune is down, and Triune then applies them; once more
                  while an old snapshot keeps every deleted row
    cost          the CPU time of PostgreSQL, with the reader's work and vacuum: an update with calls, beside the same
                  with an insert into a plain outbox table that nobody reads; and an update of one or 10,000 tracked
                  rows of 21 columns, beside the same with the user's own trigger that calls triune.invalidate
    instructions  PostgreSQL's instructions for the same updates, without the kernel, vacuum and the reader's periodic
                  work. The reader has a round after every 20. This row does not need a quiet machine
    idle          the CPU time of PostgreSQL without writes, with none or all of 100 tables of 21 columns tracked
    groups        one Redis client commits a key, a record and three cache entries, which are in one group or in three

Latency runs from the last statement of the transaction, so it includes PostgreSQL's sync. Each side has its own
PostgreSQL with default settings, and Debezium's has wal_level=logical. Triune has three members, of which a quorum
syncs. Kafka has one broker, which syncs every batch, and one Connect worker. Debezium runs with its defaults, and once
more with poll.interval.ms=5. The sides take turns, each round reverses their order, and all stats are medians.
CPU time is for each transaction, and covers all processes of the servers.

    ROWS          the rows to run (all)         TRIUNE          the binary (a release build)
    RUNS          rounds (5)                    WARMUP_SECONDS  load on each connector before any run (20)
    SECONDS_EACH  the length of a run (5)       TRIUNE_OLD      another binary, which is measured with its own schema
    PEERS         0 leaves out Debezium (1)

Needs kcat, java and mvn. Use a quiet machine. This compares two binaries in a few minutes:

    TRIUNE_OLD=./triune-old PEERS=0 RUNS=2 ROWS='instructions idle cost latency backlog' python -m bench source
"""

import os
import socket
import time
from collections import defaultdict
from contextlib import ExitStack, contextmanager
from pathlib import Path
from statistics import median
from subprocess import DEVNULL, PIPE, Popen, run

from bench.counted_postgres import Backend, CountedPostgres, Relay
from support import HOST, install
from support.binary import triune_binary
from support.brokers import java, kafka_broker
from support.cluster import MEMBERS, SIZE, Cluster, background
from support.postgres import Postgres
from support.processes import in_turn, output, usage

RUNS, SECONDS = int(os.getenv("RUNS", 5)), int(os.getenv("SECONDS_EACH", 5))
ORDERS = "CREATE TABLE orders (id bigserial PRIMARY KEY, state text)"
OUTBOX = "CREATE TABLE {} (id uuid PRIMARY KEY, aggregatetype text, aggregateid text, type text, payload text)"
PAYLOAD = "rpad(extract(epoch FROM clock_timestamp())::text, 200)"
PUBLISH = f"SELECT triune.publish('orders', :id::text, {PAYLOAD})"
UPDATE = "UPDATE accounts SET n = n + 1 WHERE id = :id"
TRANSACTIONS = {
    "plain outbox": [UPDATE, f"INSERT INTO outbox VALUES (gen_random_uuid(), 'orders', :id::text, 'Paid', {PAYLOAD})"],
    "publish": [UPDATE, PUBLISH],
    "publish, DEL and LPUSH": [
        UPDATE,
        PUBLISH,
        "SELECT triune.redis(0, 'DEL', 'order:' || :id)",
        "SELECT triune.redis(0, 'LPUSH', 'jobs', :id::text)",
    ],
    "a tracked row": ["UPDATE tracked SET n = n + 1 WHERE id = :id"],
    "a row with its own trigger": ["UPDATE triggered SET n = n + 1 WHERE id = :id"],
}
PUBLISH_ORDER = f"SELECT triune.publish('orders', '42', {PAYLOAD})"
ROUND_TRANSACTIONS = 20
# The reader calls these by the clock, so they belong to the row `idle`.
PERIODIC_FUNCTIONS = "maintain", "backlog"
BINARIES = {"now": triune_binary()} | ({"old": os.environ["TRIUNE_OLD"]} if "TRIUNE_OLD" in os.environ else {})


def pgbench(postgres, call, *flags):
    """Returns how many transactions it has committed."""
    script = f"BEGIN;\nINSERT INTO orders (state) VALUES ('paid');\n{call};\nCOMMIT;\n"
    report = postgres.run("pgbench", "-n", "-Mprepared", "-c16", "-j2", "-f-", *flags, postgres.url, input=script)
    return int(report.split("actually processed: ")[1].split()[0].split("/")[0])


def triune(cluster, *words):
    return output(cluster.binary, *words)


@contextmanager
def source_servers(binary, *settings, size=SIZE):
    """Yields a cluster that has not started, and a database with the schema of its binary."""
    with (
        Cluster(["--listeners=redis,kafka,admin"], proxied=False, size=size) as cluster,
        CountedPostgres([next(cluster.free_ports)], settings) as postgres,
    ):
        cluster.binary = BINARIES[binary]
        postgres.sql(triune(cluster, "source", "sql", "postgres") + f"\n{ORDERS}")
        yield cluster, postgres


def start_source(cluster, url):
    cluster.flags.append(f"--source=shop={url}")
    cluster.start_all()
    # The row `backlog` takes the time at which a record was applied from its timestamp.
    settings = "--partitions=1", "--set=message.timestamp.type=LogAppendTime"
    triune(cluster, "topic", "create", "orders", *settings, f"--brokers={cluster.addresses('kafka')[0]}")


def await_source(cluster):
    reply = output("redis-cli", "-p", cluster.ports[0]["redis"], "SOURCE.WAIT", "shop", 600_000)
    assert reply == "OK", reply


def start_debezium(cluster, postgres):
    """Starts a broker and a worker with two connectors.

    Each has its own table and topic, and is idle unless measured.
    """
    port, controller, rest = (next(cluster.free_ports) for _ in range(3))
    debezium = install.debezium()

    def properties(name, text):
        (cluster.directory / f"{name}.properties").write_text("\n".join(text.split()))
        return cluster.directory / f"{name}.properties"

    settings = "log.flush.interval.messages=1", "offsets.topic.replication.factor=1"
    cluster.spawn("kafka", kafka_broker(cluster.directory, 0, [(port, controller)], settings))
    converter = "org.apache.kafka.connect.storage.StringConverter"
    files = [
        properties(
            "worker",
            f"""bootstrap.servers={HOST}:{port} listeners=http://{HOST}:{rest}
        key.converter={converter} value.converter={converter}
        plugin.path={debezium}/plugins plugin.discovery=service_load
        offset.storage.file.filename={cluster.directory}/offsets""",
        )
    ]
    postgres.sql(ORDERS)
    for name, tuning in ("defaults", ""), ("tuned", "poll.interval.ms=5"):
        postgres.sql(OUTBOX.format(name))
        files.append(
            properties(
                name,
                f"""name={name} connector.class=io.debezium.connector.postgresql.PostgresConnector
            database.hostname={HOST} database.port={postgres.ports[0]}
            database.user=postgres database.dbname=postgres
            plugin.name=pgoutput slot.name={name} publication.name={name} publication.autocreate.mode=filtered
            topic.prefix={name} table.include.list=public.{name} transforms=outbox
            transforms.outbox.type=io.debezium.transforms.outbox.EventRouter {tuning}""",
            )
        )
    cluster.spawn("connect", java(f"{debezium}/connect", "org.apache.kafka.connect.cli.ConnectStandalone", *files))
    cluster.until("Debezium streams", lambda: len(postgres.sql("SELECT 1 FROM pg_replication_slots WHERE active")) == 2)
    return f"{HOST}:{port}"


class Side:
    """One way from a database to a topic, with a consumer that notes the age of each record."""

    def __init__(self, cluster, postgres, call, topic, servers):
        self.cluster, self.postgres, self.call, self.ages_ms, self.runs = cluster, postgres, call, [], []
        brokers, topic = topic.split("/")
        self.pids = [cluster.processes[name].pid for name in servers]
        self.sent = pgbench(postgres, call, "-t1")
        kcat = ["kcat", "-b", brokers, "-t", topic]
        cluster.until("the topic has records", lambda: run([*kcat, "-Ceqc1"], stdout=PIPE, stderr=DEVNULL).stdout)
        # It ends with its brokers.
        background(self.consume, Popen([*kcat, "-Cuq", "-obeginning"], stdout=PIPE, stderr=DEVNULL).stdout)

    def consume(self, records):
        for record in records:
            self.ages_ms.append((time.time() - float(record)) * 1e3)

    def load(self, seconds):
        before = usage(self.pids), usage(self.postgres.pids())
        count = pgbench(self.postgres, self.call, "-R1000", f"-T{seconds}")
        self.sent += count
        self.cluster.until("all records have arrived", lambda: len(self.ages_ms) >= self.sent)
        after, ages_ms = (usage(self.pids), usage(self.postgres.pids())), sorted(self.ages_ms[-count:])
        cpu_us = [(end.cpu_seconds - start.cpu_seconds) * 1e6 / count for start, end in zip(before, after)]
        return count / seconds, ages_ms[count // 2], ages_ms[count * 99 // 100], *cpu_us


def table(head, rows):
    """The rows "NAME, now" and "NAME, old" get a third one with their ratios."""
    print(f"\n| {' | '.join(head)} |\n|---|{'--:|' * (len(head) - 1)}")
    medians = {name: list(map(median, zip(*runs))) for name, runs in rows.items()}
    for name, values in medians.items():
        print(f"| {name} | {' | '.join(f'{value:,.2f}' for value in values)} |", flush=True)
        if name.endswith(", old"):
            newer = name.removesuffix("old") + "now"
            ratios = [f"{now / old:.2f} ×" if old else "" for now, old in zip(medians[newer], values)]
            print(f"| {newer} / old | {' | '.join(ratios)} |", flush=True)


def debezium_sides(stack):
    cluster = stack.enter_context(Cluster(size=0))
    postgres = stack.enter_context(Postgres([next(cluster.free_ports)], ["wal_level = logical"]))
    broker = start_debezium(cluster, postgres)
    for name in "defaults", "tuned":
        call = f"INSERT INTO {name} VALUES (gen_random_uuid(), '{name}', '42', 'Paid', {PAYLOAD})"
        side = Side(cluster, postgres, call, f"{broker}/outbox.event.{name}", ["kafka", "connect"])
        side.load(int(os.getenv("WARMUP_SECONDS", 20)))
        yield f"Debezium, {name}", side


def latency():
    sides = {}
    with ExitStack() as stack:
        for binary in BINARIES:
            cluster, postgres = stack.enter_context(source_servers(binary))
            start_source(cluster, postgres.url)
            topic = f"{cluster.addresses('kafka')[0]}/orders"
            sides[f"Triune, {binary}"] = Side(cluster, postgres, PUBLISH_ORDER, topic, cluster.processes)
        if os.getenv("PEERS") != "0":
            sides.update(debezium_sides(stack))
        for _, side in in_turn(sides.values(), RUNS):
            side.runs.append(side.load(SECONDS))
    head = ["", "transactions/s", "p50 ms", "p99 ms", "servers' CPU µs", "PostgreSQL's CPU µs"]
    table(head, {name: side.runs for name, side in sides.items()})


def drain(cluster, postgres):
    cluster.stop(*(f"m{member}" for member in MEMBERS))
    began = time.monotonic()
    # The backlog has the same size for each binary, and takes many batches.
    count = pgbench(postgres, PUBLISH_ORDER, "-t1000")
    created = count / (time.monotonic() - began)
    cluster.start_all()
    await_source(cluster)
    kcat = ["kcat", "-b", cluster.addresses("kafka")[0], "-t", "orders", "-Ceq", f"-o-{count}", "-f%T\n"]
    times_ms = list(map(int, output(*kcat).split()))
    # The records of one batch have one time. The first batch was read before the clock starts.
    drained = (count - times_ms.count(times_ms[0])) * 1e3 / (times_ms[-1] - times_ms[0])
    return created, drained, drained / created


def backlog():
    rows = defaultdict(list)
    with ExitStack() as stack:
        sides = {binary: stack.enter_context(source_servers(binary)) for binary in BINARIES}
        for cluster, postgres in sides.values():
            start_source(cluster, postgres.url)
        for _, binary in in_turn(sides, RUNS):
            rows[f"no old snapshot, {binary}"].append(drain(*sides[binary]))
        for cluster, postgres in sides.values():
            snapshot = cluster.spawn("snapshot", [postgres.programs / "psql", postgres.url])
            snapshot.stdin.write(b"BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT 1;\n")
        for _, binary in in_turn(sides, RUNS):
            rows[f"an old snapshot, {binary}"].append(drain(*sides[binary]))
    table(["", "created/s", "drained/s", "ratio"], rows)


def create_tables(postgres):
    postgres.sql(f"""{OUTBOX.format("outbox")};
        CREATE TABLE accounts (id int PRIMARY KEY, n int);
        INSERT INTO accounts SELECT generate_series(1, 10000), 0;
        CREATE TABLE tracked (id int PRIMARY KEY, n int, {", ".join(f"c{n} text DEFAULT 'paid'" for n in range(19))});
        INSERT INTO tracked SELECT generate_series(1, 10000), 0;
        CREATE TABLE triggered (LIKE tracked INCLUDING ALL);
        INSERT INTO triggered TABLE tracked;
        SELECT triune.track('tracked', invalidate => 'order:{{id}}', database => 0);
        CREATE FUNCTION invalidate() RETURNS trigger LANGUAGE plpgsql
            AS $$ BEGIN PERFORM triune.invalidate(0, 'order:' || NEW.id); RETURN NULL; END $$;
        CREATE TRIGGER invalidate AFTER UPDATE ON triggered FOR EACH ROW EXECUTE FUNCTION invalidate()""")


def cost_of(cluster, postgres, statements, clients, transactions_each):
    """Returns PostgreSQL's CPU µs for each transaction, until all is applied and vacuumed."""
    script = "\\set id random(1, 10000)\n" + ";\n".join(["BEGIN", *statements, "COMMIT"])
    flags = "-n", "-Mprepared", f"-c{clients}", "-j2", "-f-", f"-t{transactions_each}"
    ours = postgres.sql("SELECT 'triune.' || tablename FROM pg_tables WHERE schemaname = 'triune'")
    tables = ["accounts", "outbox", "tracked", "triggered", *(name for [name] in ours)]
    before = usage(postgres.pids()).cpu_seconds
    postgres.run("pgbench", *flags, postgres.url, input=script)
    await_source(cluster)
    postgres.run("vacuumdb", "--quiet", *(f"--table={name}" for name in tables), postgres.url)
    return (usage(postgres.pids()).cpu_seconds - before) * 1e6 / (clients * transactions_each)


def cost():
    rows = defaultdict(list)
    for _, binary in in_turn(BINARIES, RUNS):
        with source_servers(binary) as (cluster, postgres):
            start_source(cluster, postgres.url)
            create_tables(postgres)
            for work, statements in TRANSACTIONS.items():
                rows[f"{work}, {binary}"].append([cost_of(cluster, postgres, statements, 16, 400 * SECONDS)])
            for table_name in "tracked", "triggered":
                bulk_us = cost_of(cluster, postgres, [f"UPDATE {table_name} SET n = n + 1"], 1, 5)
                rows[f"a {table_name} row of 10,000, {binary}"].append([bulk_us / 10_000])
    table(["", "PostgreSQL's CPU µs"], dict(sorted(rows.items())))


def count_writes(writer, statements):
    for key in range(1, ROUND_TRANSACTIONS + 1):
        writer.execute("BEGIN")
        for statement in statements:
            writer.execute(statement.replace(":id", "$1"), b"%d" % (key * 499))
        writer.execute("COMMIT")
    return writer.instructions()


def count_round(reader):
    total = 0
    while True:
        function, count = reader.step()
        if function not in PERIODIC_FUNCTIONS:
            total += count
        if function == "settle":
            return total


def instructions():
    rows = defaultdict(list)
    for binary in BINARIES:
        with (
            source_servers(binary, "fsync = off", "autovacuum = off", size=1) as (cluster, postgres),
            socket.create_server((HOST, 0)) as listener,
        ):
            create_tables(postgres)
            postgres.count_instructions()
            options = "sslmode=disable&connect_timeout=600&reply_timeout=600"
            start_source(cluster, f"postgres://postgres@{HOST}:{listener.getsockname()[1]}/postgres?{options}")
            writer = Backend(postgres)
            reader = Relay(listener, Backend(postgres))
            for work, statements in TRANSACTIONS.items():
                # The first rounds fill caches and make plans. The median ignores them.
                for _ in range(11):
                    written = count_writes(writer, statements)
                    read = 0 if work == "plain outbox" else count_round(reader)
                    counts = written, read, written + read
                    rows[f"{work}, {binary}"].append([count / ROUND_TRANSACTIONS / 1000 for count in counts])
            left = postgres.sql("SELECT transactions, rejected FROM triune.backlog()")
            assert left == [["0", "0"]], f"the reader has not applied everything: {left}"
    table(["thousand instructions", "writer", "reader", "both"], dict(sorted(rows.items())))


def idle_percent(cluster, postgres):
    def cpu_ns():
        # The ticks of `usage` are too coarse for this.
        [pid] = postgres.pids()
        children = Path(f"/proc/{pid}/task/{pid}/children").read_text().split()
        return sum(int(Path(f"/proc/{child}/schedstat").read_text().split()[0]) for child in children)

    await_source(cluster)
    before = cpu_ns()
    time.sleep(2 * SECONDS)
    return (cpu_ns() - before) / (2 * SECONDS * 1e7)


def idle():
    rows = defaultdict(list)
    columns = ", ".join(f"c{number} text" for number in range(20))
    for _, binary in in_turn(BINARIES, RUNS):
        with source_servers(binary, "autovacuum = off") as (cluster, postgres):
            postgres.sql("".join(f"CREATE TABLE t{number} (id int PRIMARY KEY, {columns});" for number in range(100)))
            start_source(cluster, postgres.url)
            untracked = idle_percent(cluster, postgres)
            track = "SELECT triune.track('t{}', invalidate => 'order:{{id}}', database => 0);"
            postgres.sql("".join(map(track.format, range(100))))
            tracked = idle_percent(cluster, postgres)
            rows[f"idle, {binary}"].append([untracked, tracked, tracked / untracked])
    table(["% of a core", "no tracked table", "100 tracked tables", "ratio"], rows)


def groups():
    rows = {"one group": [], "three groups": []}
    with Cluster(["--listeners=etcd,redis,kafka,admin"], proxied=False) as cluster:
        cluster.start_all()
        # The topic is older than the data groups, so it is in group 0.
        triune(cluster, "topic", "create", "orders", "--partitions=1", f"--brokers={cluster.addresses('kafka')[0]}")
        cluster.add_data_groups(2)
        for tag, group in zip(["{1}", "{2}"], cluster.data_group_ids):
            cluster.move_slots(tag, group)
        client = socket.create_connection((HOST, cluster.ports[cluster.leader()]["redis"]))
        for _, name in in_turn(rows, RUNS):
            tags = "000" if name == "one group" else "012"
            sets = "".join(f"SET {{{tag}}}{n} paid\r\n" for n, tag in enumerate(tags))
            request = f"MULTI\r\nKV.PUT k paid\r\nMQ.PRODUCE orders k paid\r\n{sets}EXEC\r\nPING\r\n".encode()
            times_ms, deadline = [], time.monotonic() + SECONDS
            while time.monotonic() < deadline:
                start, reply = time.monotonic(), b""
                client.sendall(request)
                while not reply.endswith(b"+PONG\r\n"):
                    reply += client.recv(4096)
                times_ms.append((time.monotonic() - start) * 1e3)
                assert b"*5\r\n" in reply, reply
            rows[name].append((median(times_ms), sorted(times_ms)[len(times_ms) * 99 // 100]))
    table(["", "p50 ms", "p99 ms"], rows)


ROWS = {row.__name__: row for row in (latency, backlog, cost, instructions, idle, groups)}

if __name__ == "__main__":
    for row in os.getenv("ROWS", "").split() or ROWS:
        ROWS[row]()
