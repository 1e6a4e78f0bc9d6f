"""Large Redis requests: frameworks with a backlog, and each documented limit just below its value.

They go to a follower of three members with default settings. Meanwhile other clients of every member must get no error
and lose no write, and there must be no election. With `--reference`, Redis replaces the members.
"""

import os
import subprocess
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import pytest

from clients.redis.programs import framework_program
from support import HOST, install
from support.cluster import MEMBERS
from support.redis_client import connect
from support.servers import start_standalone_redis

pytestmark = [pytest.mark.long, pytest.mark.timed]

KIB = 1 << 10
MIB = 1 << 20
# Lua for a string of ARGV[1] KiB.
STRING = "('x'):rep(1024):rep(ARGV[1])"


def count_until(ended, url, key, command):
    """Increments `key` with `command`, and reads it back. Returns the longest latency."""
    redis = connect(url)
    count = 0
    longest = 0
    while not ended.wait(0.05):
        began = time.monotonic()
        count += 1
        assert redis.execute_command(*command, key) == count
        assert int(redis.get(key)) == count
        longest = max(longest, time.monotonic() - began)
    redis.delete(key)
    return longest


@contextmanager
def other_clients(urls):
    commands = [["INCR"], ["EVAL", "return redis.call('incr', KEYS[1])", 1]]
    ended = threading.Event()
    began = time.monotonic()
    with ThreadPoolExecutor(len(urls) * len(commands)) as pool:
        clients = [
            pool.submit(count_until, ended, url, f"{url}/{command[0]}", command) for url in urls for command in commands
        ]
        try:
            yield
        finally:
            ended.set()
    longest = max(client.result() for client in clients)
    print(f"{time.monotonic() - began:.0f} s; other clients waited up to {longest:.2f} s", flush=True)


@contextmanager
def without_election(cluster):
    def leader_changes():
        return [int(cluster.metric(member, "etcd_server_leader_changes_seen_total")) for member in MEMBERS]

    before = leader_changes()
    yield
    assert leader_changes() == before, "there was an election"


@pytest.fixture
def urls(enter, cluster, pytestconfig):
    """The URL of each server. The leader's is last."""
    if pytestconfig.getoption("reference"):
        return [f"redis://{HOST}:{start_standalone_redis(cluster, install.redis() / 'redis-server')}"]
    cluster.start_all()
    urls = [f"redis://{address}" for address in cluster.addresses("redis")]
    urls.append(urls.pop(cluster.leader()))
    enter(without_election(cluster))
    return urls


@pytest.fixture
def redis(enter, urls):
    """A client of a follower. The other clients run until the test ends."""
    enter(other_clients(urls))
    return connect(urls[0])


@pytest.mark.case("long", jobs=50_000)
@pytest.mark.parametrize("framework", ["bullmq", "rq", "dramatiq", "laravel", "symfony"])
def test_backlog(urls, framework, jobs):
    """The framework handles all jobs in one script. The database has 4 kB of other data for each job."""
    program, redis = framework_program(framework, "backlog"), connect(urls[0])
    for number in range(jobs // 25):
        redis.set(f"other:{number}", os.urandom(100_000))
    with other_clients(urls):
        subprocess.run([*program, urls[0], str(jobs)], check=True, timeout=900)


def test_command_size(redis):
    value = os.urandom(64 * MIB - 100)
    redis.set("k", value)
    assert redis.get("k") == value


def test_multi_size(redis):
    transaction = redis.pipeline()
    for number in range(1024):
        transaction.set(number, bytes(64 * KIB - 40))
    assert transaction.execute() == [True] * 1024


def test_script_writes(redis):
    redis.eval(f"local s = {STRING}:sub(41) for i = 1, 1024 do redis.call('set', i, s) end", 0, 64)
    assert redis.exists(*range(1, 1025)) == 1024


def test_script_changes(redis):
    redis.set("k", bytes(MIB))
    assert redis.eval("for _ = 1, 500 do redis.call('copy', 'k', 'copy', 'replace') end return 1", 0) == 1


def test_string_changed_in_place(redis):
    assert redis.setrange("k", 64 * MIB - 1, "x") == 64 * MIB


def test_multi_work(redis):
    transaction = redis.pipeline()
    for number in range(100_000):
        transaction.set(number, 1)
    assert all(transaction.execute())


def test_zadd_work(redis):
    assert redis.zadd("k", {number: number for number in range(75_000)}) == 75_000


def test_sort_work(redis):
    for first in range(0, 400_000, 10_000):
        redis.rpush("k", *range(first, first + 10_000))
    assert redis.sort("k", store="sorted") == 400_000


def test_sort_patterns(redis):
    assert redis.sort("k", by="*".ljust(4 * KIB - 32, "x")) == []


def test_repeated_keys(redis):
    assert not redis.sinter(["k"] * 17)


def test_script_source(redis):
    assert redis.eval("return 1".ljust(4 * MIB), 0) == 1


def test_libraries(redis):
    for name in "ab":
        source = (
            f"#!lua name={name}\nfor i = 1, 2048 do redis.register_function('{name}' .. i, function() return i end) end"
        )
        redis.function_load(source.ljust(4 * MIB - 64 * KIB))
    assert redis.fcall("b2048", 0) == 2048
    redis.function_flush()


def test_script_heap(redis):
    assert redis.eval(f"local s, t = {STRING}, {{}} for i = 1, 240 do t[i] = s .. i end return #t", 0, 1024) == 240


def test_script_arguments(redis):
    assert redis.eval("return redis.call('rpush', 'k', unpack(ARGV))", 0, *range(7_900)) == 7_900


def test_script_nesting(redis):
    assert redis.eval("return #cjson.encode(cjson.decode(ARGV[1]))", 0, "[" * 999 + "1" + "]" * 999) == 1999


def test_script_messages(redis):
    assert redis.eval(f"local s = {STRING} for _ = 1, 32 do redis.call('publish', 'c', s) end return 1", 0, 1023) == 1
