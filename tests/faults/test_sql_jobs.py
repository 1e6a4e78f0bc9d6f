"""Each committed SQL transaction enqueues exactly one job, under faults.

SQL transactions insert orders and add a BullMQ job for each, while members and PostgreSQL are killed. Some transactions
and savepoints are rolled back. sql_jobs.js has the clients. At the end:

1. Each order in the table has exactly one job, and that has completed. No other job exists, and nothing is rejected.
2. Only those jobs have run. One has run again only after BullMQ found it stalled, because its worker lost contact.
"""

import json
import os
import subprocess
from collections import Counter
from pathlib import Path

import pytest

from support import ROOT, effort, install
from support.cluster import MEMBERS

EXAMPLE = ROOT / "examples/node"
CLIENT = install.node_program(EXAMPLE, Path(__file__).with_name("sql_jobs.js"))
PRODUCERS = ["producer0", "producer1"]
WORKERS = ["worker0", "worker1"]
FAULTS = [("kill", "leader"), ("kill", "all"), ("pause", "leader"), ("kill", "any")]


class Shop:
    def __init__(self, cluster, postgres):
        self.cluster, self.postgres = cluster, postgres

    def env(self, member):
        return os.environ | {"REDIS_PORT": str(self.cluster.ports[member]["redis"]), "DATABASE_URL": self.postgres.url}

    def start_clients(self):
        for number, (producer, worker) in enumerate(zip(PRODUCERS, WORKERS)):
            self.cluster.spawn(producer, [*CLIENT, "produce"], env=self.env(number))
            self.cluster.spawn(worker, [*CLIENT, "work"], env=self.env((number + 1) % len(MEMBERS)))
        self.cluster.until("all producers commit", lambda: all(self.lines([producer]) for producer in PRODUCERS))

    def lines(self, names):
        """The complete lines that these clients have printed."""
        texts = [(self.cluster.directory / f"{name}.out").read_text() for name in names]
        return [line for text in texts for line in text.split("\n")[:-1]]

    def await_progress(self):
        for what, names in ("transactions end", PRODUCERS), ("jobs run", WORKERS):
            before = len(self.lines(names))
            self.cluster.until(f"further {what}", lambda: len(self.lines(names)) >= before + 20)

    def jobs(self):
        """The tokens of the jobs in each state, or None if some have not finished or the cluster does not respond."""
        listed = subprocess.run([*CLIENT, "list"], env=self.env(0), stdout=subprocess.PIPE)
        jobs = json.loads(listed.stdout) if listed.returncode == 0 else None
        if jobs and not any(jobs[state] for state in ("delayed", "prioritized", "waiting", "active")):
            return jobs
        return None

    def check(self):
        for producer in PRODUCERS:
            self.cluster.processes[producer].stdin.close()
        self.cluster.until("the producers end", lambda: all(self.cluster.processes[it].poll() == 0 for it in PRODUCERS))
        # A job that changes its state can escape one listing, but not the next.
        self.cluster.until("all jobs have finished", self.jobs)
        jobs = self.cluster.until("all jobs have finished", self.jobs)

        rejected = self.postgres.sql("SELECT DISTINCT reason FROM triune.rejected")
        assert not rejected, f"rejected: {rejected}"
        assert not jobs["failed"], f"failed: {jobs['failed']}"
        orders = Counter(token for [token] in self.postgres.sql("SELECT token FROM orders"))
        completed = Counter(jobs["completed"])
        assert completed == orders, f"without a job: {orders - completed}; surplus jobs: {completed - orders}"

        runs = Counter(tuple(line.split()) for line in self.lines(WORKERS))
        ran = {token for token, _, _ in runs}
        assert ran == orders.keys(), f"never ran: {orders.keys() - ran}; ran without an order: {ran - orders.keys()}"
        repeats = [run for run, count in runs.items() if count > 1]
        assert not repeats, f"ran again without a stall: {repeats}"
        rollbacks = self.lines(PRODUCERS).count("ROLLBACK")
        return (
            f"{len(orders)} orders with one job each, {len(runs) - len(ran)} runs after a stall, {rollbacks} rollbacks"
        )


@pytest.fixture(scope="module", autouse=True)
def _node_modules():
    install.npm(EXAMPLE, "--no-package-lock")


@pytest.mark.case("long", faults=effort(6, 30), data_groups=0)
@pytest.mark.case("long", faults=effort(6, 30), data_groups=2)
def test_one_job_per_commit(new_cluster, new_postgres, faults, data_groups):
    cluster = new_cluster(["--listeners=etcd,redis,admin"], proxied=False)
    # PostgreSQL needs no fsync, because only processes are killed.
    postgres = new_postgres("fsync = off")
    cluster.add_source(postgres)
    postgres.sql("CREATE TABLE orders (token text PRIMARY KEY)")
    cluster.start_all(data_groups)
    cluster.spread_slots()

    shop = Shop(cluster, postgres)
    shop.start_clients()
    shop.await_progress()
    for number, _ in enumerate(cluster.faults(faults, FAULTS)):
        # Every other crash comes while the source still catches up after the members' fault.
        if number % 2 == 1:
            shop.await_progress()
        postgres.crash()
        shop.await_progress()
    print(shop.check())
