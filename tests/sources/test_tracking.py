"""Change data capture keeps topics and the cache consistent with their tables, through crashes.

Several connections run the statements of tracking.py on tracked tables, one runs those of migrations.py, and a reader
fills the cache, while Triune and PostgreSQL are killed. A later change would hide a wrong record, so the work is split
into rounds. After each round, for each track that `triune.tracked` shows as healthy:

1. The last record of each key equals its row.
2. In Debezium's format, each `before` equals the previous `after`. So no change is lost, duplicated or out of order.
3. No cached row is stale, and nothing is rejected.

Any other track must have had a migration. After `triune.track`, it is healthy and the same holds, with one exception:
if the migration has hidden the removal of a row, its key stays. In any state, the position of each key increases, and
no record has an excluded value.

SEED replays the statements and the faults, but not their timing. `basic` uses only a topic and cache keys, starts with
empty tables and changes no columns.
"""

import itertools
import json
import time
from collections import Counter, defaultdict
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import suppress
from functools import partial
from random import Random

import psycopg
import pytest
import redis
from psycopg import errors

from sources.migrations import NOT_TRANSACTIONAL, kinds_for
from sources.source import CACHE_DATABASE
from sources.tracking import CONFLICTS, KEYS, SECRET, Generator, run_transaction
from support import effort

CONNECTIONS = 3
ROUND_STATEMENTS = 600
FILTER = "state <> 'draft' AND n % 5 > 0"
CACHED = "concat_ws('/', n, state, secret)"


class Track:
    """A call of triune.track, and the rows as a consumer of its topic knows them."""

    def __init__(self, servers, table, topic, options, row="to_jsonb(t)", where="true"):
        self.servers, self.table, self.topic = servers, table, topic
        self.has_secrets = row == "to_jsonb(t)"
        # Both are about the time since the last call of triune.track.
        self.migrations = []
        self.may_miss_changes = False
        # A record that is older than a column lacks it, which means null.
        self.query = f"SELECT id::text, jsonb_strip_nulls({row}) FROM {table} t WHERE {where}"
        self.call = f"SELECT triune.track('{table}', topic => '{topic}', {options})"
        self.rows, self.history, self.offset = {}, defaultdict(list), 0
        servers.create_topic(topic)

    def check(self, sql):
        """Returns the first difference from the table, or None."""
        for record in self.new_records():
            self.apply(*record)
        table = dict(sql.execute(self.query))
        for key in table.keys() | self.rows.keys():
            if table.get(key) != self.rows.get(key):
                return (
                    f"{self.topic}: the row {key} is {table.get(key)}, but its last records are {self.history[key]}. "
                    f"The last migrations were {self.migrations[-3:]}"
                )

    def new_records(self):
        records = self.servers.records(self.topic, self.offset)
        self.offset += len(records)
        for record in records:
            assert self.has_secrets or SECRET not in str(record), f"{self.topic} has an excluded value: {record}"
        return records

    def repair(self, sql):
        """Calls triune.track again. Returns the number of keys whose removal was missed, and forgets those."""
        for record in self.new_records():
            self.apply(*record)
        table = dict(sql.execute(self.query))
        orphans = [key for key, row in self.rows.items() if row and key not in table and self.may_miss_changes]
        self.rows |= dict.fromkeys(orphans)
        sql.execute(self.call)
        return len(orphans)

    def apply(self, key, headers, value):
        self.remember(key, f"{headers} {value}", None if value == "NULL" else json.loads(value))
        assert (value == "NULL") == (headers == "op=delete"), (self.topic, key, headers, value)

    def remember(self, key, record, row):
        self.history[key] = [*self.history[key][-3:], record]
        self.rows[key] = without_nulls(row)


class Chain(Track):
    """A track in Debezium's format, without a backfill."""

    def __init__(self, servers, table, sql):
        options = "name => 'chain', format => 'debezium', columns => '{id,n,state}', backfill => false"
        super().__init__(
            servers, table, f"{table}.chain", options, "jsonb_build_object('id', id, 'n', n, 'state', state)"
        )
        self.rows = dict(sql.execute(self.query))
        self.positions = {}

    def new_records(self):
        records = super().new_records()
        for key, _, value in records:
            if value != "NULL":
                position = json.loads(value)["source"]["lsn"]
                assert position > self.positions.get(key, -1), f"{self.topic}: {value} follows {self.positions[key]}"
                self.positions[key] = position
        return records

    def repair(self, sql):
        """Without a backfill, the consumer has to start again from a copy of the table."""
        self.new_records()
        self.rows = dict(sql.execute(self.query))
        return super().repair(sql)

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
        self.step_numbers = itertools.count()
        servers.run("installer", "SELECT triune.allow('heir', 'track')")
        with servers.connect("deployer") as sql:
            sql.execute("CREATE TABLE migration_steps (number int PRIMARY KEY)")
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
            self.servers.run("deployer", self.tracks["large"].call)
        # A report excuses all wrong records of its track, so a table has at most one migration in most rounds.
        rare, steps = ["truncate"], []
        if number % 6 == 2 and not self.is_basic:
            rare.append("alter")
            for track in self.tracks.values():
                track.migrations.append("the writers' changes of columns")
        elif not self.is_basic:
            steps = [step for table in self.random.sample(list(KEYS), 2) for step in self.plan_migration(table)]
        generators = [Generator(Random(self.random.random()), rare) for _ in range(CONNECTIONS)]
        with ThreadPoolExecutor(CONNECTIONS + 2) as pool:
            writers = [pool.submit(self.write, generator, -(-statements // CONNECTIONS)) for generator in generators]
            writers.append(pool.submit(self.migrate, steps))
            filler = pool.submit(self.fill, Random(self.random.random()), writers)
            if number % 4 == 1:
                wait(writers, timeout=self.random.uniform(0, 0.5))
                self.inject(self.random.choice(["Triune", "PostgreSQL"]))
            self.counts += sum((writer.result() for writer in writers), filler.result())

    def plan_migration(self, table):
        kind = self.random.choice(kinds_for(table))
        migration = kind(self.random, table)
        self.counts[kind.__name__] += 1
        for track in self.tracks.values():
            if track.table == table:
                track.migrations.append(migration.steps)
                track.may_miss_changes |= migration.hides_changes
        return migration.steps

    def inject(self, victim):
        self.counts[f"kills of {victim}"] += 1
        if victim == "Triune":
            self.cluster.inject("kill", [0], 0)
            self.cluster.await_ready()
        else:
            self.servers.postgres.crash()

    def write(self, generator, statements):
        counts = Counter()

        def run(sql):
            while counts["statements"] < statements:
                counts.update(run_transaction(sql.execute, generator.transaction()))

        self.through_crashes("deployer", run)
        return counts

    def migrate(self, steps):
        def run(step, number, sql):
            sql.execute("SET application_name = 'migration'")
            if not step.startswith(NOT_TRANSACTIONAL):
                step = f"INSERT INTO migration_steps VALUES ({number}); {step}"
            # After a crash, the step may have committed.
            while not sql.execute(f"SELECT 1 FROM migration_steps WHERE number = {number}").fetchone():
                with suppress(*CONFLICTS):
                    sql.execute(step)
                    return

        for step in steps:
            # The application writes between the steps.
            time.sleep(0.05)
            self.through_crashes("postgres", partial(run, step, next(self.step_numbers)))
        return Counter({"steps of migrations": len(steps)})

    def through_crashes(self, role, work):
        for _ in range(600):
            try:
                with self.servers.connect(role) as sql:
                    return work(sql)
            except psycopg.OperationalError as error:
                # Only a lost connection is expected.
                if error.sqlstate and not error.sqlstate.startswith("57P"):
                    raise
                time.sleep(0.1)
        raise TimeoutError("PostgreSQL did not return")

    def fill(self, random, writers):
        counts = Counter()
        failures = psycopg.OperationalError, errors.UndefinedColumn, redis.RedisError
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
        with self.servers.connect("deployer") as sql:
            reports = self.reports()
            self.counts["healthy tracks"] += len(self.tracks) - len(reports)
            for track, report in reports.items():
                self.repair(sql, track, report)
            if reports:
                remaining = list(self.reports().values())
                assert not remaining, f"triune.track has not repaired {remaining}"
                self.servers.run("installer", "DELETE FROM triune.rejected")
            self.servers.await_source()
            differences = [difference for track in self.tracks.values() if (difference := track.check(sql))]
            assert not differences, "\n".join(differences)
            self.check_cache(sql)

    def reports(self):
        """Returns the row of triune.tracked for each track that is not healthy."""
        self.servers.await_backfills()
        self.servers.catch_up()
        rows = {row.topic: row for row in self.servers.run("installer", "SELECT * FROM triune.tracked")}
        return {track: rows[track.topic] for track in self.tracks.values() if rows[track.topic].state != "ok"}

    def repair(self, sql, track, report):
        assert track.migrations, f"nothing explains {report}"
        assert report.failure or report.outdated, f"no reason is given: {report}"
        self.counts[f"{report.state} tracks"] += 1
        self.counts["orphaned keys"] += track.repair(sql)
        if track.may_miss_changes and report.invalidate:
            absent = f"SELECT generate_series(0, {KEYS[track.table]}) EXCEPT SELECT id FROM {track.table}"
            with self.servers.cache() as cache:
                cache.delete(*(f"{track.table}:{key}" for (key,) in sql.execute(absent)))
        track.migrations = []
        track.may_miss_changes = False

    def check_cache(self, sql):
        with self.servers.cache() as cache:
            for table, keys in KEYS.items():
                rows = dict(sql.execute(f"SELECT id, {CACHED} FROM {table}"))
                for key, cached in enumerate(cache.mget(f"{table}:{key}" for key in range(keys))):
                    row = rows.get(key, "none")
                    assert cached in (None, row), f"{table}:{key} is {cached}, but the row is {row}"
                    self.counts["cached rows checked"] += cached is not None


@pytest.mark.case("gate", postgres_version="system", statements=600, features="all")
@pytest.mark.case("long", postgres_version="system", statements=effort(10_000, 100_000), features="all")
@pytest.mark.case("long", postgres_version="18", statements=effort(10_000, 100_000), features="all")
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
