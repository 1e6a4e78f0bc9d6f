"""A source through the lifecycle of its database: dumps, replication, backlogs, clones, restores and migrations.

Most tests commit numbered steps. A step inserts a row into the tracked table `orders`, whose trigger publishes it. It
also publishes its number to the topic `steps`, and increments the cache key `steps`. So a step that is lost, duplicated
or reordered shows in three places.
"""

import json
import shutil
import signal
import subprocess
import threading
import time
from functools import partial

import psycopg
import pytest
import redis

from sources.source import book_block
from support import HOST, install
from support.cluster import Cluster, background
from support.postgres import Postgres, migration

NEWEST_POSTGRES = "18"
pytestmark = [pytest.mark.long, pytest.mark.parametrize("postgres_version", ["system", NEWEST_POSTGRES])]

MIB = 1 << 20
TABLES = """
CREATE TABLE orders (id int PRIMARY KEY, state text);
CREATE PROCEDURE steps(first int, last int) LANGUAGE plpgsql AS $$ BEGIN
    FOR id IN first..last LOOP
        INSERT INTO orders VALUES (id, 'new');
        PERFORM triune.publish('steps', id::text, repeat('x', 200));
        PERFORM triune.redis(0, 'INCR', 'steps');
        COMMIT;
    END LOOP;
END $$;
SELECT triune.track('orders', invalidate => 'order:{id}', database => 0);
""" + book_block("using/publishing-rows.md", "CREATE FUNCTION")
# Triune rejects this until the topic has a second partition.
REJECTED = "SELECT triune.publish('narrow', 'key', 'value', partition => 1)"


class Database(Postgres):
    """One server, with a connection that commits each statement. `programs` is the directory of its version."""

    def __init__(self, port, settings, programs):
        super().__init__([port], ["fsync = off", "client_min_messages = warning", *settings], programs)
        self.connection, self.last_step = None, 0

    def url_of(self, role):
        return self.url.replace("postgres@", f"{role}@")

    def connect(self, role="postgres"):
        return psycopg.connect(self.url_of(role), autocommit=True)

    def value(self, statement):
        """Runs it, and returns the first column of its first row, if it has one."""
        self.connection = self.connection or self.connect()
        cursor = self.connection.execute(statement)
        return (cursor.fetchone() or [None])[0] if cursor.description else None

    def install(self):
        self.sql(migration())
        self.sql(TABLES)
        return self

    def steps(self, count):
        self.value(f"CALL steps({self.last_step + 1}, {self.last_step + count})")
        self.last_step += count

    def reasons(self):
        return self.value("SELECT array(SELECT reason FROM triune.rejected)")

    def schema_bytes(self):
        tables = "pg_class WHERE relnamespace = 'triune'::regnamespace AND relkind = 'r'"
        return self.value(f"SELECT sum(pg_total_relation_size(oid))::int8 FROM {tables}")

    def copy_schema(self, other):
        # Not with the newer pg_dump, as findings/postgres-newer-pg-dump-copies-attver.sh explains.
        self.sql(other.run("pg_dump", "--schema-only", other.url))


class Member(Cluster):
    """A cluster of one member, whose source is `shop`."""

    def __init__(self):
        super().__init__(["--listeners=etcd,redis,kafka,admin"], proxied=False, size=1)
        self.data = self.directory / "m0"
        self.redis = redis.Redis(HOST, self.ports[0]["redis"], decode_responses=True, socket_timeout=60)

    def serve(self, url, *flags):
        """Starts the member, after killing it if it runs. Without a URL, it has no source."""
        self.stop(*self.processes)
        self.start(0, *flags, *([f"--source=shop={url}"] if url else []))
        self.await_ready()
        return self

    def create_topics(self):
        self.serve(None)
        for topic in "orders", "steps", "narrow":
            self.triune("topic", "create", topic, "--partitions=1")
        return self

    def triune(self, *words, check=True):
        command = [self.binary, *map(str, words), f"--endpoints={self.addresses('etcd')[0]}"]
        result = subprocess.run(command, capture_output=True, text=True)
        assert result.returncode == 0 or not check, f"{words}: {result.stderr}"
        return result.stdout

    def source(self):
        return json.loads(self.triune("source", "list", "--json"))[0]

    def await_state(self, state):
        self.until(f"the source is {state}", lambda: self.source()["state"] == state)

    def catch_up(self):
        """Waits for all earlier commits. It gives up only when the source makes no progress."""
        while True:
            before = self.source()["applied"]
            try:
                return self.redis.execute_command("SOURCE.WAIT", "shop", 30_000)
            except redis.ResponseError as error:
                assert "TIMEOUT" in str(error), f"{error}: {self.source()}"
                assert self.source()["applied"] > before, f"{error}: {self.source()}"

    def records(self, topic, layout="%k"):
        kcat = ["kcat", "-C", "-b", self.addresses("kafka")[0], "-t", topic, "-e", "-q", "-f", f"{layout}\n"]
        return subprocess.run(kcat, check=True, capture_output=True, text=True).stdout.splitlines()

    def count(self):
        return int(self.redis.get("steps") or 0)

    def has_steps(self, steps):
        """Checks that exactly these steps have taken effect, in order."""
        expected = list(map(str, steps))
        for topic in "orders", "steps":
            keys = self.records(topic)
            wrong = next((pair for pair in zip(keys, expected) if pair[0] != pair[1]), None)
            assert keys == expected, f"{topic} has {len(keys)} records of {len(expected)}; (found, expected): {wrong}"
        assert self.count() == len(expected), f"the counter is {self.count()}, and not {len(expected)}"

    def has_all(self, database):
        self.catch_up()
        self.has_steps(range(1, database.last_step + 1))
        assert database.reasons() == [], database.reasons()


class Servers:
    """Starts the databases and members of a test."""

    def __init__(self, enter, ports, postgres_bin):
        self.enter, self.ports, self.postgres_bin = enter, ports, postgres_bin

    def database(self, *settings, programs=None):
        return self.enter(Database(next(self.ports), settings, programs or self.postgres_bin))

    def member(self):
        return self.enter(Member())

    def running(self, *flags, settings=()):
        """Returns a database with the tables, and a member that reads it."""
        database = self.database(*settings).install()
        member = self.member().create_topics().serve(database.url, *flags)
        member.catch_up()
        return database, member

    def restore(self, backup, database, *flags):
        """Returns a new cluster from the backup, whose source has stopped."""
        member = self.member()
        subprocess.run([member.binary, "restore", backup, f"--data-dir={member.data}"], check=True, capture_output=True)
        member.serve(database.url, *flags).await_state("stopped")
        return member


@pytest.fixture
def servers(ports, enter, postgres_bin):
    return Servers(enter, ports, postgres_bin)


def test_schema_only_dump(servers):
    """Test databases are made from a dump without rows."""
    database = servers.database()
    database.copy_schema(servers.database().install())
    database.steps(10)
    member = servers.member().create_topics().serve(database.url)
    database.steps(10)
    member.has_all(database)


def test_logical_replication(servers):
    """The database moves to the newest PostgreSQL through a publication of all tables, while calls wait."""
    old, member = servers.running(settings=["wal_level = logical"])
    new = servers.database(programs=install.postgres(NEWEST_POSTGRES))
    old.steps(50)
    new.copy_schema(old)
    old.value("CREATE PUBLICATION everything FOR ALL TABLES")
    new.value(f"CREATE SUBSCRIPTION everything CONNECTION '{old.url}' PUBLICATION everything")
    member.until(
        "the tables are copied", lambda: new.value("SELECT bool_and(srsubstate = 'r') FROM pg_subscription_rel")
    )
    old.steps(50)
    member.has_all(old)

    member.serve(None)
    # The old server's log gets far ahead of the new one's, so that no order can rest on their positions.
    for _ in range(8):
        old.value("SELECT pg_logical_emit_message(true, 'filler', ''), pg_switch_wal()")
    old.steps(200)
    member.until("replication catches up", lambda: new.value("SELECT count(*) FROM orders") == old.last_step)
    new.value("DROP SUBSCRIPTION everything")
    new.last_step = old.last_step
    new.steps(200)
    member.serve(new.url)
    new.steps(50)
    member.has_all(new)


def test_serializable_default(servers):
    """A serializable reader would close a chain of conflicts, in which the application's transaction is the middle."""
    database, member = servers.running(settings=["default_transaction_isolation = serializable"])
    database.sql("CREATE TABLE busy AS SELECT 0 AS n")
    with database.connect() as first, database.connect() as second:
        for _ in range(100):
            with first.transaction():
                first.execute("SELECT n FROM busy")
                first.execute("SELECT triune.redis(0, 'INCR', 'reads')")
                second.execute("UPDATE busy SET n = n + 1")
                member.redis.execute_command("SOURCE.WAIT", "shop", 30_000)
        # Nor may the calls make two transactions conflict that share nothing else.
        for number in range(100):
            with first.transaction(), second.transaction():
                for id, connection in enumerate([first, second, first, second], 4 * number):
                    connection.execute(f"INSERT INTO orders VALUES ({id}, 'new')")
                    connection.execute("SELECT triune.redis(0, 'INCR', 'writes')")
    member.catch_up()
    assert member.redis.mget("reads", "writes") == ["100", "400"]
    assert len(member.records("orders")) == 400


def test_failed_command(servers):
    """A transaction whose command fails while it runs is kept whole, and a retry applies it once."""
    database, member = servers.running()
    member.redis.set("jobs", "a string")
    database.sql("SELECT triune.redis(0, 'INCR', 'others'); SELECT triune.redis(0, 'RPUSH', 'jobs', 'first')")
    database.sql(f"{REJECTED}; SELECT triune.redis(0, 'RPUSH', 'jobs', 'second')")
    member.until("both are kept", lambda: member.source()["rejected"] == 2)
    commands = "SELECT array(SELECT command FROM triune.rejected_calls WHERE reason LIKE '%WRONGTYPE%' ORDER BY n)"
    assert database.value(commands) == ["INCR", "RPUSH"]
    assert member.redis.get("others") is None

    member.triune("source", "retry", "shop")
    member.until("both are kept again", lambda: (member.source()["rejected"], member.source()["backlog"]) == (2, 0))
    member.redis.delete("jobs")
    member.triune("topic", "alter", "narrow", "--partitions=2")
    member.triune("source", "retry", "shop")
    member.catch_up()
    assert member.redis.lrange("jobs", 0, -1) == ["first", "second"]
    assert member.redis.get("others") == "1"
    assert member.records("narrow") == ["key"]
    member.until("nothing is rejected", lambda: database.reasons() == [])


@pytest.mark.case("long", txns=500_000)
def test_space_is_reclaimed(servers, txns):
    """After a backlog, the schema shrinks to its history and a few MiB, whatever the size of the backlog."""
    database, member = servers.running()
    member.serve(None)
    database.steps(txns)
    began = time.monotonic()
    member.serve(database.url, "--source-retention-size=1MiB").catch_up()
    peak, seconds = database.schema_bytes(), time.monotonic() - began

    def has_shrunk():
        # The newest history is at the end of its file. Only later calls, or its age, make it leave that place.
        database.steps(200)
        member.catch_up()
        database.value("VACUUM")
        return database.schema_bytes() < 12 * MIB

    member.until("the space has returned", has_shrunk)
    member.has_all(database)
    print(f"{peak / MIB:.1f} MiB, then {database.schema_bytes() / MIB:.1f} MiB; applied in {seconds:.0f} s")


@pytest.mark.case("long", txns=500_000)
def test_wal_with_a_backlog(servers, txns):
    """After a checkpoint, the first change of each page logs all of it. So calls must keep to a few pages."""
    database = servers.database("autovacuum = off").install()

    def publish(count):
        call = "PERFORM triune.publish('steps', id::text, repeat('x', 200))"
        database.value(f"DO $$ BEGIN FOR id IN 1..{count} LOOP {call}; COMMIT; END LOOP; END $$")

    def bytes_per_call(calls=200):
        database.value("CHECKPOINT")
        start = database.value("SELECT pg_current_wal_insert_lsn()::text")
        publish(calls)
        return database.value(f"SELECT (pg_current_wal_insert_lsn() - '{start}')::int8") // calls

    # So that the first measure, too, begins with pages that hold something.
    publish(100)
    without = bytes_per_call()
    publish(txns)
    behind = bytes_per_call()
    stats = f"{without} bytes for a call, and {behind} behind {txns} transactions"
    assert behind < 1.25 * without, stats
    print(stats)


def check_clone(servers, is_loaded):
    database, original = servers.running()
    database.steps(20)
    original.has_all(database)
    copy = servers.member()
    original.processes["m0"].send_signal(signal.SIGSTOP)
    shutil.copytree(original.data, copy.data)
    done = threading.Event()

    def load():
        while not done.wait(0.005):
            database.steps(1)

    # The original pauses until the copy has had time to read. A copy that is behind would be easy to notice.
    thread = background(load if is_loaded else done.wait)
    try:
        copy.serve(database.url)
        time.sleep(0.5)
        original.processes["m0"].send_signal(signal.SIGCONT)
        copy.await_state("stopped")
    finally:
        done.set()
        thread.join()
    database.steps(20)
    original.has_all(database)
    copy.has_steps(range(1, 21))
    assert original.source()["state"] == "running"
    assert copy.source()["state"] == "stopped"
    print(copy.source()["reason"])


def test_idle_clone(servers):
    """A second cluster from a copy of the disk stops and takes nothing, and the original continues."""
    check_clone(servers, is_loaded=False)


def test_loaded_clone(servers):
    """The same while the application writes."""
    check_clone(servers, is_loaded=True)


def back_up(servers, later_steps, *flags):
    """Returns a database, a backup with its first 100 steps, and the member, which has applied the later ones too."""
    database, member = servers.running(*flags)
    database.steps(100)
    member.catch_up()
    member.triune("backup", backup := member.directory / "backup")
    database.steps(later_steps)
    member.has_all(database)
    return database, backup, member


def test_restore(servers):
    """A restored cluster gets what it lacks from the database's history, with the same timestamps and identities."""
    database, backup, lost = back_up(servers, 200)
    records = lost.records("orders", "%T %k %h %s")
    assert all("triune-id=" in record for record in records)
    lost.stop("m0")
    member = servers.restore(backup, database)
    member.has_steps(range(1, 101))
    member.triune("source", "resume", "shop")
    member.has_all(database)
    assert member.records("orders", "%T %k %h %s") == records

    # The same backup once more, after the first restore has added to the history.
    database.steps(50)
    member.has_all(database)
    member.stop("m0")
    database.steps(50)
    member = servers.restore(backup, database)
    member.triune("source", "resume", "shop")
    member.has_all(database)


@pytest.mark.case("long", txns=500_000)
def test_restore_with_kills(servers, txns):
    """Kills during the replay lose and duplicate nothing, and new calls stay behind it."""
    database, backup, lost = back_up(servers, max(txns // 4, 5_000))
    lost.stop("m0")
    replayed = database.last_step
    member = servers.restore(backup, database)
    # Slow settlements keep the replay going until the kills, and put them between a batch and its cleanup.
    database.sql("""
        CREATE FUNCTION pause() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN PERFORM pg_sleep(0.5); RETURN NULL; END';
        CREATE TRIGGER pause AFTER INSERT ON triune.applied EXECUTE FUNCTION pause()""")
    member.triune("source", "resume", "shop")
    kills = []
    for _ in range(2):
        before = member.count()
        member.until("the replay advances", lambda: member.count() > before)
        kills.append(member.count())
        member.stop("m0")
        database.steps(10)
        member.serve(database.url)
    assert kills[-1] < replayed, "the replay was over before the last kill"
    database.sql("DROP TRIGGER pause ON triune.applied")
    member.has_all(database)
    print(f"killed at {kills} of {replayed} steps")


def test_restore_without_history(servers):
    """If the history has expired, a notice says what is missing, and the source continues."""
    database, backup, lost = back_up(servers, 200, "--source-retention=1s")
    lost.until("the history expires", lambda: database.value("SELECT NOT EXISTS (SELECT FROM triune.applied)"))
    lost.stop("m0")
    database.steps(10)
    member = servers.restore(backup, database)
    member.triune("source", "resume", "shop")
    member.catch_up()
    member.has_steps([*range(1, 101), *range(301, 311)])
    [notice] = database.reasons()
    member.triune("source", "retry", "shop")
    assert "batch" in notice, database.reasons()
    assert database.reasons() == [notice], database.reasons()
    print(notice)


def test_full_queue(servers):
    """While the queue is full, invalidations go ahead, and nothing else does."""
    # With a window, the stale keys would also expire by themselves.
    no_window = "--cache-invalidation-window=0"
    database, member = servers.running("--mq-quota=256KiB", no_window)

    def is_stuck():
        database.steps(200)
        return member.source()["state"] == "waiting"

    member.until("the queue is full", is_stuck)
    applied = member.count()
    for round in range(3):
        stale = [f"order:{database.last_step + 1}", f"page:{round}"]
        member.redis.mset({key: "stale" for key in [*stale, "deleted"]})
        database.steps(1)
        database.sql(f"""SELECT triune.invalidate(0, 'page:{round}'), triune.redis(0, 'DEL', 'deleted');
                         SELECT triune.redis(0, 'SET', 'written', 'yes'), triune.put('written', 'yes')""")
        member.until("the stale keys are gone", lambda: not member.redis.exists(*stale))
    assert member.redis.mget("deleted", "written") == ["stale", None]
    assert member.redis.execute_command("KV.GET", "written") is None
    member.has_steps(range(1, applied + 1))

    # They run again in their place, because an earlier call may write the key.
    member.serve(None, no_window).redis.mset({key: "stale" for key in stale})
    member.serve(database.url, no_window).has_all(database)
    assert member.redis.mget(*stale, "deleted", "written") == [None, None, None, "yes"]


def test_status(servers):
    """`triune status` tells of a source that rejects transactions, and of one whose database is down."""
    database, member = servers.running()

    def line(word):
        lines = member.triune("status", check=False).splitlines()
        return next((line.strip() for line in lines if "shop" in line and word in line.lower()), None)

    assert not line("reject")
    assert not line("waiting")
    database.sql(REJECTED)
    rejecting = member.until("the status shows the rejection", lambda: line("reject"))
    database.sql("DELETE FROM triune.rejected")
    member.until("the rejection is gone", lambda: not line("reject"))
    database.kill(database.ports[0])
    down = member.until("the status shows the outage", lambda: line("waiting"))
    database.start(database.ports[0])
    member.until("the outage is over", lambda: not line("waiting"))
    print(f"{rejecting} | {down}")


def test_migration_while_writing(servers):
    """The migration can run again, and no write to a tracked table fails or is lost meanwhile."""
    database, member = servers.running()
    done = threading.Event()

    def load():
        while not done.wait(member.random.uniform(0, 0.1)):
            database.steps(1)

    def has_written(steps):
        assert thread.is_alive(), "a write has failed"
        return database.last_step >= steps

    thread = background(load)
    try:
        member.until("the application writes", partial(has_written, 10))
        database.sql(migration())
        member.until("the application writes", partial(has_written, database.last_step + 10))
    finally:
        done.set()
        thread.join()
    member.has_all(database)
