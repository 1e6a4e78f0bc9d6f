"""One member that reads a database as the source `shop`. As on a hosted database, neither needs a superuser.

    role       is
    installer  the owner of Triune's schema
    reader     the role in the source's URL
    app        the owner of the tables. It may track them, and make calls
    heir       another role that may own tables. It has no permission of Triune
    deployer   a member of `app` and `heir`, so it can change a table's owner

Only the tests themselves connect as the superuser `postgres`.
"""

import re
import subprocess

import psycopg
import pytest
import redis
from psycopg.rows import namedtuple_row
from redis.backoff import NoBackoff
from redis.retry import Retry

from support import HOST, ROOT
from support.postgres import migration

CACHE_DATABASE = 8
MEMBER_FLAGS = ["--listeners=etcd,redis,kafka,admin"]
# PostgreSQL needs no fsync, because only processes are killed.
POSTGRES_SETTINGS = ["fsync = off", "deadlock_timeout = 20ms", "timezone = 'UTC'"]
ROLES = """
    CREATE ROLE installer LOGIN CREATEDB;
    CREATE ROLE reader LOGIN;
    CREATE ROLE app LOGIN;
    CREATE ROLE heir LOGIN;
    CREATE ROLE deployer LOGIN IN ROLE app, heir;
    GRANT CREATE ON DATABASE postgres TO installer, app;
    GRANT CREATE ON SCHEMA public TO app, heir;
"""
PERMISSIONS = (
    "SELECT triune.allow('reader', 'source'), triune.allow('app', 'track', 'publish', 'redis', 'keys', 'pending')"
)


def on_each_version(suite):
    """Runs a test with the system's PostgreSQL in this suite, and with the newest one in `long`."""
    versions = [pytest.param("system", marks=getattr(pytest.mark, suite)), pytest.param("18", marks=pytest.mark.long)]
    return pytest.mark.parametrize("postgres_version", versions)


def book_block(page, start):
    """Returns the code block of a page that begins with this text."""
    blocks = re.findall(r"^```\w+\n(.*?)^```$", (ROOT / "docs" / page).read_text(), re.M | re.S)
    [block] = [block for block in blocks if block.startswith(start)]
    return block


class Source:
    def __init__(self, cluster, postgres):
        self.cluster = cluster
        self.postgres = postgres
        self.broker = cluster.addresses("kafka")[0]
        postgres.sql(f"{ROLES} SET ROLE installer;\n{migration()}\n{PERMISSIONS}")
        cluster.flags.append(f"--source=shop={self.url('reader')}")
        cluster.start_all()

    def url(self, role, database="postgres"):
        return f"postgres://{role}@{HOST}:{self.postgres.ports[0]}/{database}"

    def connect(self, role="postgres", database="postgres"):
        return psycopg.connect(self.url(role, database), autocommit=True, prepare_threshold=None)

    def run(self, role, script, database="postgres"):
        """Runs it in a new connection, and returns the rows of its first statement."""
        with self.connect(role, database) as sql:
            cursor = sql.cursor(row_factory=namedtuple_row).execute(script)
            return cursor.fetchall() if cursor.description else []

    def cache(self, database=CACHE_DATABASE):
        port = self.cluster.ports[0]["redis"]
        return redis.Redis(HOST, port, database, socket_timeout=130, retry=Retry(NoBackoff(), 0), decode_responses=True)

    def catch_up(self):
        """Waits until the earlier commits are applied or rejected, and the database knows it."""
        with self.cache() as cache:
            # The first reply can precede its batch's settlement. The second needs another round of the reader.
            for _ in range(2):
                cache.execute_command("SOURCE.WAIT", "shop", 120_000)

    def await_source(self):
        """Waits until the earlier commits are applied."""
        self.catch_up()
        rejected = self.run("installer", "SELECT * FROM triune.rejected LIMIT 5")
        assert not rejected, f"rejected: {rejected}"

    def triune(self, *words):
        command = [self.cluster.binary, *words, f"--endpoints={self.cluster.addresses('etcd')[0]}"]
        return subprocess.run(command, stdout=subprocess.PIPE, text=True).stdout

    def status(self):
        return self.triune("status")

    def create_topic(self, topic):
        command = [self.cluster.binary, "topic", "create", topic, "--partitions=1", f"--brokers={self.broker}"]
        subprocess.run(command, check=True, stdout=subprocess.DEVNULL)

    def records(self, topic, offset=0):
        """Returns the key, the headers and the value of each record. The value of a tombstone is "NULL"."""
        flags = ["-CeqZ", f"-o{offset}", "-Xfetch.wait.max.ms=1", "-f%k\t%h\t%s\n"]
        lines = subprocess.check_output(["kcat", "-b", self.broker, "-t", topic, *flags], text=True)
        return [line.split("\t") for line in lines.split("\n")[:-1]]


class Application:
    """One test's part of a shared `Source`: a schema, a topic and a prefix of cache keys, which all have its name.

    The methods are about the table `t`, which the test creates.
    """

    def __init__(self, source, name):
        self.source = source
        self.name = name
        self.table = f"{name}.t"
        # It stays open, with its cached plans, as in a connection pool.
        self.sql = source.connect("app")
        self.sql.execute(f"CREATE SCHEMA {name}; GRANT ALL ON SCHEMA {name} TO PUBLIC; SET search_path = {name}")
        source.create_topic(name)

    def close(self):
        self.sql.close()
        self.source.catch_up()
        self.source.run("postgres", f"DROP SCHEMA {self.name} CASCADE; DELETE FROM triune.rejected")

    def run(self, *transactions):
        for transaction in transactions:
            self.sql.execute(transaction)

    def track(self, name="default"):
        """Calls `triune.track`, with cache keys by `id`."""
        self.sql.execute("SELECT triune.track('t', %s, %s, %s)", [f"{self.name}:{{id}}", CACHE_DATABASE, name])

    def tracked(self):
        """The row of `triune.tracked`."""
        self.source.catch_up()
        query = "SELECT * FROM triune.tracked WHERE relation = 't'::regclass"
        return self.sql.cursor(row_factory=namedtuple_row).execute(query).fetchone()

    def invalidates(self, key, statement):
        """Runs the statement, and returns whether that deletes the row's cache key."""
        self.source.catch_up()
        with self.source.cache() as cache:
            # A plain SET soon after an invalidation would expire by itself.
            _, token = cache.execute_command("FILL.GET", f"{self.name}:{key}", 600_000, 0)
            assert cache.execute_command("FILL.SET", f"{self.name}:{key}", token, "stale") == 1
            self.run(statement)
            self.source.catch_up()
            return not cache.delete(f"{self.name}:{key}")
