"""Job queues and locks that depend on Lua scripts, with their default settings.

The failover test runs frameworks/jobs_*. With `produce`, it queues a job for each line of its input and
prints "queued NAME" or "failed NAME". With `work`, it appends the name of each job to the file $DONE.
"""

import os
import subprocess
import threading
from pathlib import Path

import pytest
from django.core.cache.backends.redis import RedisCache

from clients.redis.programs import framework_program
from support import HOST
from support.cluster import FAULT_SECONDS, FIRST_DATA_GROUP, DevCluster, background

pytestmark = pytest.mark.long

BACKLOG = 100
# The fault, then the members of the producer and of the worker, counted from the leader.
ROUNDS = [("kill", 0, 1), ("pause", 0, 1), ("pause", 1, 0)]


class Round:
    def __init__(self, cluster, program, name, producer_at, worker_at, path=""):
        self.program, self.path = program, path
        self.cluster, self.name, self.sent, self.ended = cluster, name, 0, threading.Event()
        self.done_file = cluster.directory / f"{name}.done"
        self.done_file.touch()
        self.producer = self.start("produce", producer_at)
        for _ in range(BACKLOG):
            self.send()
        cluster.until("the backlog is queued", lambda: len(self.outcomes("queued")) == BACKLOG)
        self.start("work", worker_at)
        cluster.until("the worker runs", self.done)
        self.sender = background(self.send_steadily)

    def start(self, role, member):
        url = f"redis://{self.cluster.addresses('redis')[member % 3]}{self.path}"
        env = {"REDIS_URL": url, "DONE": self.done_file}
        return self.cluster.spawn(f"{self.name}-{role}", [*self.program, role], env=os.environ | env)

    def send(self):
        self.sent += 1
        self.producer.stdin.write(f"{self.name}-{self.sent}\n".encode())

    def send_steadily(self):
        while not self.ended.wait(0.1):
            self.send()

    def outcomes(self, kind):
        text = (self.cluster.directory / f"{self.name}-produce.out").read_text()
        return {line.split()[1] for line in text.split("\n")[:-1] if line.startswith(kind)}

    def done(self):
        return self.done_file.read_text().split()

    def finish(self):
        self.ended.set()
        self.sender.join()
        self.cluster.until("the producer ends", lambda: len(self.outcomes(("queued", "failed"))) == self.sent)
        queued = self.outcomes("queued")
        # The time limit applies to each job, because a busy machine can take minutes for all of them.
        while missing := queued - set(self.done()):
            self.cluster.until(f"one of {len(missing)} remaining jobs runs", lambda: missing & set(self.done()))
        # Their children end with them only after SIGTERM.
        for role in "produce", "work":
            process = self.cluster.processes.pop(f"{self.name}-{role}")
            process.terminate()
            process.wait()
        repeated = len(self.done()) - len(set(self.done()))
        return f"all {len(queued)} jobs ran, {repeated} of them twice; {self.sent - len(queued)} could not be queued"


@pytest.mark.parametrize("framework", ["bullmq", "celery", "huey", "sidekiq", "redisson"])
def test_features(enter, tmp_path, framework):
    """The producer and the workers connect to different members."""
    program = framework_program(framework, "with")
    urls = [f"redis://{HOST}:{port}/0" for port in enter(DevCluster(["--listeners=redis"])).start_redis()]
    # Celery's workers import the program as a module.
    env = os.environ | {"PYTHONPATH": Path(__file__).with_name("frameworks")}
    # Unlike the timeout of `run`, this one also stops the workers.
    timeout = ["timeout", "30" if framework == "huey" else "300"]
    subprocess.run([*timeout, *program, *urls], cwd=tmp_path, env=env, check=True)


@pytest.mark.parametrize("framework", ["bullmq", "celery", "rq"])
def test_jobs_in_another_database_outlast_a_spread(cluster, framework):
    """None of these uses a hash tag by default. Their requests must not make the spread ask for --force either."""
    program = framework_program(framework, "jobs")
    cluster.flags += ["--listeners=redis,admin"]
    cluster.start_all(data_groups=3)
    jobs = Round(cluster, program, "spread", 0, 1, path="/1")
    cluster.admin("slots", "spread", "--database=0")
    # There is only one worker, so it must have survived if the jobs after the spread run.
    jobs.ended.set()
    jobs.sender.join()
    for _ in range(3):
        jobs.send()
    print(jobs.finish())
    assert not jobs.outcomes("failed")
    assert len(jobs.done()) == jobs.sent


def test_celery_in_the_database_stops_a_spread(cluster):
    cluster.flags += ["--listeners=redis,admin"]
    cluster.start_all()
    jobs = Round(cluster, framework_program("celery", "jobs"), "celery", 0, 1)
    cluster.until("the plan has it", lambda: "brpop" in cluster.admin("slots", "spread", "--database=0", "--dry-run"))
    spread = [cluster.binary, "slots", "spread", "--database=0", f"--endpoints={cluster.addresses('admin')[0]}"]
    assert "--force" in subprocess.run(spread, stderr=subprocess.PIPE, text=True).stderr
    assert [group["group"] for group in cluster.placement()["groups"]] == [0]
    print(jobs.finish())


def test_django_cache_in_the_sharded_database(cluster):
    cluster.flags += ["--listeners=redis,admin"]
    cluster.start_all(data_groups=3)
    cluster.spread_slots()
    cache = RedisCache(f"redis://{cluster.addresses('redis')[0]}/0", {})
    pages = {f"page{number}": number for number in range(30)}
    assert cache.set_many(pages, timeout=600) == []
    assert cache.get_many([*pages, "missing"]) == pages
    cache.delete_many(list(pages)[1:])
    assert cache.get_many(pages) == {"page0": 0}
    cache.clear()
    assert cache.get_many(pages) == {}


@pytest.mark.case("long", framework="bullmq", data_groups=0)
@pytest.mark.case("long", framework="bullmq", data_groups=1)
@pytest.mark.case("long", framework="celery", data_groups=0)
@pytest.mark.case("long", framework="rq", data_groups=0)
def test_no_job_is_lost_in_failover(cluster, framework, data_groups):
    """Kills and pauses the leader during a backlog. The URL chooses no database.

    In a data group, the reply to a pop can be lost with the leader. Only BullMQ takes its jobs in a script, which is
    retried.
    """
    program = framework_program(framework, "jobs")
    cluster.flags += ["--listeners=redis,admin"]
    cluster.start_all(data_groups)
    cluster.spread_slots()
    for number, (fault, producer, worker) in enumerate(ROUNDS):
        leader = cluster.leader(FIRST_DATA_GROUP if data_groups else 0)
        jobs = Round(cluster, program, f"round{number}", leader + producer, leader + worker)
        waiting = len(jobs.outcomes("queued")) - len(jobs.done())
        cluster.inject(fault, [leader], FAULT_SECONDS[1])
        cluster.await_ready()
        print(f"{fault} of the leader with {waiting} jobs waiting: {jobs.finish()}", flush=True)
