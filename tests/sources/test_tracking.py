"""Tracks keep the cache consistent with their tables, through migrations and crashes.

Several connections run the statements of tracking.py on tracked tables, one runs those of migrations.py, and a reader
fills the cache, while Triune and PostgreSQL are killed. A later change would hide a stale key, so the work is split
into rounds. After each round, every track is healthy, nothing is rejected, and no cached row is stale. The last does
not hold for a table whose migration has hidden changes from its track.

SEED replays the statements and the faults, but not their timing.
"""

import itertools
import time
from collections import Counter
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
from sources.tracking import CONFLICTS, KEYS, Generator, run_transaction
from support import effort

CONNECTIONS = 3
ROUND_STATEMENTS = 600
CACHED = "concat_ws('/', n, state, secret)"


class Workload:
    def __init__(self, servers):
        self.servers, self.counts = servers, Counter()
        self.cluster, self.random = servers.cluster, servers.cluster.random
        self.step_numbers = itertools.count()
        # The tables whose keys may be stale in this round.
        self.hidden = set()
        servers.fill_tables()
        servers.run("deployer", "CREATE TABLE migration_steps (number int PRIMARY KEY)")
        for table in KEYS:
            servers.run("deployer", f"SELECT triune.track('{table}', '{table}:{{id}}', {CACHE_DATABASE})")

    def run_round(self, number, statements):
        rare, steps = ["truncate"], []
        if number % 6 == 2:
            rare.append("alter")
        else:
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
        if migration.hides_changes:
            self.hidden.add(table)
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
        self.servers.await_source()
        failing = self.servers.run("installer", "SELECT * FROM triune.tracked WHERE state <> 'ok'")
        assert not failing, failing
        with self.servers.connect("deployer") as sql, self.servers.cache() as cache:
            for table, count in KEYS.items():
                keys = [f"{table}:{key}" for key in range(count)]
                if table in self.hidden:
                    cache.delete(*keys)
                rows = dict(sql.execute(f"SELECT id, {CACHED} FROM {table}"))
                for key, cached in enumerate(cache.mget(keys)):
                    row = rows.get(key, "none")
                    assert cached in (None, row), f"{table}:{key} is {cached}, but the row is {row}"
                    self.counts["cached rows checked"] += cached is not None
        self.hidden.clear()


@pytest.mark.case("gate", postgres_version="system", statements=600)
@pytest.mark.case("long", postgres_version="system", statements=effort(10_000, 100_000))
@pytest.mark.case("long", postgres_version="18", statements=effort(10_000, 100_000))
def test_random_statements(start_servers, statements):
    workload = Workload(start_servers())
    for number in itertools.count():
        workload.run_round(number, min(ROUND_STATEMENTS, statements - workload.counts["statements"]))
        workload.check()
        if workload.counts["statements"] >= statements:
            break
    print(", ".join(f"{count} {name}" for name, count in workload.counts.items()))
