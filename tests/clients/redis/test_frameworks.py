"""Job queues and locks that depend on Lua scripts, with their default settings."""

import os
import subprocess
from pathlib import Path

import pytest
from django.core.cache.backends.redis import RedisCache

from clients.redis.jobs import Round
from clients.redis.programs import framework_program
from support import HOST
from support.cluster import FAULT_SECONDS, FIRST_DATA_GROUP, DevCluster

pytestmark = pytest.mark.long

# The fault, then the members of the producer and of the worker, counted from the leader.
ROUNDS = [("kill", 0, 1), ("pause", 0, 1), ("pause", 1, 0)]


def url(cluster, member, path=""):
    return f"redis://{cluster.addresses('redis')[member % 3]}{path}"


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
    jobs = Round(cluster, program, "spread", url(cluster, 0, "/1"), url(cluster, 1, "/1"))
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
    jobs = Round(cluster, framework_program("celery", "jobs"), "celery", url(cluster, 0), url(cluster, 1))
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
        jobs = Round(cluster, program, f"round{number}", url(cluster, leader + producer), url(cluster, leader + worker))
        waiting = len(jobs.outcomes("queued")) - len(jobs.done())
        cluster.inject(fault, [leader], FAULT_SECONDS[1])
        cluster.await_ready()
        print(f"{fault} of the leader with {waiting} jobs waiting: {jobs.finish()}", flush=True)
