"""Change data capture keeps topics and the cache consistent with their tables, through crashes.

Several connections run the statements of tracking.py on tracked tables, and a reader fills the cache, while Triune and
PostgreSQL are killed. A later change would hide a wrong record, so the work is split into rounds.
After each round:

1. The last record of each key equals its row.
2. In Debezium's format, each `before` equals the previous `after`. So no change is lost, duplicated or out of order.
3. No cached row is stale, and nothing is rejected.

SEED replays the statements and the faults, but not their timing. `basic` uses only a topic and cache keys, starts with
empty tables and changes no columns.
"""

import itertools
import json
import time
from collections import Counter, defaultdict
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import suppress
from random import Random

import psycopg
import pytest
import redis

from sources.tracking import CACHE_DATABASE, KEYS, Generator, run_transaction

CONNECTIONS = 3
ROUND_STATEMENTS = 600
FILTER = "state <> 'draft' AND n % 5 > 0"
CACHED = "concat_ws('/', n, state, secret)"


class Track:
    """A call of triune.track, and the rows as a consumer of its topic knows them."""

    def __init__(self, servers, table, topic, options, row="to_jsonb(t)", where="true"):
        self.servers, self.topic = servers, topic
        # A record that is older than a column lacks it, which means null.
        self.query = f"SELECT id::text, jsonb_strip_nulls({row}) FROM {table} t WHERE {where}"
        self.call = f"SELECT triune.track('{table}', topic => '{topic}', {options})"
        self.rows, self.history, self.offset = {}, defaultdict(list), 0
        servers.create_topic(topic)

    def check(self, sql):
        """Returns the first difference from the table, or None."""
        for record in self.servers.records(self.topic, self.offset):
            self.offset += 1
            self.apply(*record)
        table = dict(sql.execute(self.query))
        for key in table.keys() | self.rows.keys():
            if table.get(key) != self.rows.get(key):
                return f"{self.topic}: the row {key} is {table.get(key)}, but its last records are {self.history[key]}"

    def apply(self, key, headers, value):
        self.remember(key, f"{headers} {value}", None if value == "NULL" else json.loads(value))
        assert (value == "NULL") == (headers == "op=delete"), (self.topic, key, headers, value)

    def remember(self, key, record, row):
        self.history[key] = [*self.history[key][-3:], record]
        self.rows[key] = without_nulls(row)


class Chain(Track):
    """A track in Debezium's format, without a backfill. Its columns never change."""

    def __init__(self, servers, table, sql):
        options = "name => 'chain', format => 'debezium', columns => '{id,n,state}', backfill => false"
        super().__init__(
            servers, table, f"{table}.chain", options, "jsonb_build_object('id', id, 'n', n, 'state', state)"
        )
        self.rows = dict(sql.execute(self.query))

    def apply(self, key, _, value):
        key = str(json.loads(key)["id"])
        if value == "NULL":
            assert self.rows[key] is None, f"{self.topic}: a tombstone follows {self.history[key]}"
            return
        change = json.loads(value)
        record = change["source"]["txId"], change["op"], change["before"], change["after"]
        assert without_nulls(change["before"]) == self.rows.get(key), (
            f"{self.topic}: {record} follows {self.history[key]}"
        )
        self.remember(key, record, change["after"])


def without_nulls(row):
    return row and {column: value for column, value in row.items() if value is not None}


class Workload:
    def __init__(self, servers, is_basic):
        self.servers, self.is_basic, self.counts, self.tracks = servers, is_basic, Counter(), {}
        self.cluster, self.random = servers.cluster, servers.cluster.random
        if not is_basic:
            servers.fill_tables()
        with servers.connect() as sql:
            for table in KEYS:
                self.tracks[table] = self.all_rows(table, table)
            if not is_basic:
                options = f"name => 'filtered', filter => $${FILTER}$$, backfill => true"
                for table in "plain", "parted":
                    self.tracks[table, "filtered"] = Track(servers, table, f"{table}.filtered", options, where=FILTER)
                for table in "shifted", "triggered", "parted":
                    self.tracks[table, "chain"] = Chain(servers, table, sql)
            for track in self.tracks.values():
                sql.execute(track.call)

    def all_rows(self, table, topic):
        options = f"invalidate => '{table}:{{id}}', database => {CACHE_DATABASE}"
        if self.is_basic:
            return Track(self.servers, table, topic, options)
        options += ", exclude => '{secret}', backfill => true"
        return Track(self.servers, table, topic, options, "to_jsonb(t) - 'secret'")

    def run_round(self, number, statements):
        if number % 10 == 5 and not self.is_basic:
            # The topic is new, so only the backfill can complete it.
            self.tracks["large"] = self.all_rows("large", f"large.{number}")
            self.servers.postgres.sql(self.tracks["large"].call)
        # A backfill repairs the wrong records of its table, so most rounds change no columns.
        rare = ["truncate", "alter"] if number % 3 == 2 and not self.is_basic else ["truncate"]
        generators = [Generator(Random(self.random.random()), rare) for _ in range(CONNECTIONS)]
        with ThreadPoolExecutor(CONNECTIONS + 1) as pool:
            writers = [pool.submit(self.write, generator, -(-statements // CONNECTIONS)) for generator in generators]
            filler = pool.submit(self.fill, Random(self.random.random()), writers)
            if number % 4 == 1:
                wait(writers, timeout=self.random.uniform(0, 0.5))
                self.inject(self.random.choice(["Triune", "PostgreSQL"]))
            self.counts += sum((writer.result() for writer in writers), filler.result())

    def inject(self, victim):
        self.counts[f"kills of {victim}"] += 1
        if victim == "Triune":
            self.cluster.inject("kill", [0], 0)
            self.cluster.await_ready()
        else:
            self.servers.postgres.crash()

    def write(self, generator, statements):
        counts = Counter()
        for _ in range(600):
            try:
                with self.servers.connect() as sql:
                    while counts["statements"] < statements:
                        counts += run_transaction(sql.execute, generator.transaction())
                    return counts
            except psycopg.OperationalError as error:
                # Only a lost connection is expected.
                if error.sqlstate and not error.sqlstate.startswith("57P"):
                    raise
                time.sleep(0.1)
        raise TimeoutError("PostgreSQL did not return")

    def fill(self, random, writers):
        counts = Counter()
        failures = psycopg.OperationalError, redis.RedisError
        while wait(writers, timeout=0.1).not_done:
            with suppress(*failures), self.servers.connect() as sql, self.servers.cache() as cache:
                while not all(writer.done() for writer in writers):
                    table = random.choice(list(KEYS))
                    key = random.randrange(KEYS[table])
                    _, token = cache.execute_command("FILL.GET", f"{table}:{key}", 2000, 0) or (None, None)
                    row = token and sql.execute(f"SELECT {CACHED} FROM {table} WHERE id = {key}").fetchone()
                    # A slow reader, which a writer can overtake.
                    time.sleep(random.choice([0.001, 0.001, 0.001, 0.03]))
                    if token:
                        value = row[0] if row else "none"
                        counts["fills"] += cache.execute_command("FILL.SET", f"{table}:{key}", token, value)
        return counts

    def check(self):
        with self.servers.connect() as sql:
            if not self.is_basic:
                self.servers.await_backfills()
            self.servers.await_source()
            differences = [difference for track in self.tracks.values() if (difference := track.check(sql))]
            assert not differences, "\n".join(differences)
            self.check_cache(sql)

    def check_cache(self, sql):
        with self.servers.cache() as cache:
            for table, keys in KEYS.items():
                rows = dict(sql.execute(f"SELECT id, {CACHED} FROM {table}"))
                for key, cached in enumerate(cache.mget(f"{table}:{key}" for key in range(keys))):
                    row = rows.get(key, "none")
                    assert cached in (None, row), f"{table}:{key} is {cached}, but the row is {row}"
                    self.counts["cached rows checked"] += cached is not None


@pytest.mark.case("gate", postgres_version="system", statements=600, features="all")
@pytest.mark.case("long", postgres_version="system", statements=100_000, features="all")
@pytest.mark.case("long", postgres_version="18", statements=100_000, features="all")
@pytest.mark.case("long", postgres_version="system", statements=6000, features="basic")
def test_random_statements(start_servers, statements, features):
    workload = Workload(start_servers(), is_basic=features == "basic")
    for number in itertools.count():
        workload.run_round(number, min(ROUND_STATEMENTS, statements - workload.counts["statements"]))
        workload.check()
        if number % 20 == 19:
            print(f"{time.strftime('%T', time.gmtime())} {workload.counts['statements']} statements", flush=True)
        if workload.counts["statements"] >= statements:
            break
    workload.counts["records"] = sum(track.offset for track in workload.tracks.values())
    print(", ".join(f"{count} {name}" for name, count in workload.counts.items()))
