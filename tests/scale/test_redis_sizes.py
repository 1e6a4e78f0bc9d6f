"""Usage: redis_sizes.py backlogs JOBS FRAMEWORK=DIRECTORY... | limits [NAME]...

Sends large requests to a follower of three members with default settings. Meanwhile other clients of every member must
get no error and lose no write, and there must be no election. `scripts/redis-frameworks` runs it.

backlogs  Each framework handles JOBS jobs in one script, beside 4 kB of other data for each job.
limits    Each documented limit on a request to the cache is tried just below its value.

If REDIS_SERVER names a binary of Redis, that takes the place of the members.
"""

import os
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

from cluster import HOST, MEMBERS, PATIENCE_SECONDS, Cluster
from redis import Redis
from redis.backoff import NoBackoff
from redis.retry import Retry

PROGRAMS = Path(__file__).resolve().parent.parent / "clients/redis/frameworks"
INTERPRETERS = {".js": ["node"], ".py": [sys.executable, "-B"], ".php": ["php", "-d", "zend.assertions=1"]}
REDIS_SERVER = os.environ.get("REDIS_SERVER")
KIB = 1 << 10
MIB = 1 << 20
# Lua for a string of ARGV[1] KiB.
STRING = "('x'):rep(1024):rep(ARGV[1])"


def connect(url):
    """A client that hides no error by a retry."""
    return Redis.from_url(url, retry=Retry(NoBackoff(), 0), socket_timeout=PATIENCE_SECONDS)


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
def other_clients(name, urls):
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
    print(f"{name}: ok, {time.monotonic() - began:.0f} s; other clients waited up to {longest:.2f} s", flush=True)


def backlogs(urls, jobs, *frameworks):
    redis = connect(urls[0])
    for number in range(int(jobs) // 25):
        redis.set(f"other:{number}", os.urandom(100_000))
    for framework in frameworks:
        name, home = framework.split("=", 1)
        [program] = PROGRAMS.glob(f"backlog_{name}.*")
        env = os.environ | {"PYTHONPATH": home, "NODE_PATH": f"{home}/node_modules"}
        with other_clients(f"{name} with a backlog of {jobs}", urls):
            subprocess.run([*INTERPRETERS[program.suffix], program, urls[0], jobs], env=env, check=True, timeout=900)


def command_size(redis):
    value = os.urandom(64 * MIB - 100)
    redis.set("k", value)
    assert redis.get("k") == value


def multi_size(redis):
    transaction = redis.pipeline()
    for number in range(1024):
        transaction.set(number, bytes(64 * KIB - 40))
    assert transaction.execute() == [True] * 1024


def script_writes(redis):
    redis.eval(f"local s = {STRING}:sub(41) for i = 1, 1024 do redis.call('set', i, s) end", 0, 64)
    assert redis.exists(*range(1, 1025)) == 1024


def script_changes(redis):
    redis.set("k", bytes(MIB))
    assert redis.eval("for _ = 1, 500 do redis.call('copy', 'k', 'copy', 'replace') end return 1", 0) == 1


def string_changed_in_place(redis):
    assert redis.setrange("k", 64 * MIB - 1, "x") == 64 * MIB


def multi_work(redis):
    transaction = redis.pipeline()
    for number in range(100_000):
        transaction.set(number, 1)
    assert all(transaction.execute())


def zadd_work(redis):
    assert redis.zadd("k", {number: number for number in range(75_000)}) == 75_000


def sort_work(redis):
    for first in range(0, 400_000, 10_000):
        redis.rpush("k", *range(first, first + 10_000))
    assert redis.sort("k", store="sorted") == 400_000


def sort_patterns(redis):
    assert redis.sort("k", by="*".ljust(4 * KIB - 32, "x")) == []


def repeated_keys(redis):
    assert not redis.sinter(["k"] * 17)


def script_source(redis):
    assert redis.eval("return 1".ljust(4 * MIB), 0) == 1


def libraries(redis):
    for name in "ab":
        source = (
            f"#!lua name={name}\nfor i = 1, 2048 do redis.register_function('{name}' .. i, function() return i end) end"
        )
        redis.function_load(source.ljust(4 * MIB - 64 * KIB))
    assert redis.fcall("b2048", 0) == 2048
    redis.function_flush()


def script_heap(redis):
    assert redis.eval(f"local s, t = {STRING}, {{}} for i = 1, 240 do t[i] = s .. i end return #t", 0, 1024) == 240


def script_arguments(redis):
    assert redis.eval("return redis.call('rpush', 'k', unpack(ARGV))", 0, *range(7_900)) == 7_900


def script_nesting(redis):
    assert redis.eval("return #cjson.encode(cjson.decode(ARGV[1]))", 0, "[" * 999 + "1" + "]" * 999) == 1999


def script_messages(redis):
    assert redis.eval(f"local s = {STRING} for _ = 1, 32 do redis.call('publish', 'c', s) end return 1", 0, 1023) == 1


LIMITS = [
    command_size,
    multi_size,
    script_writes,
    script_changes,
    string_changed_in_place,
    multi_work,
    zadd_work,
    sort_work,
    sort_patterns,
    repeated_keys,
    script_source,
    libraries,
    script_heap,
    script_arguments,
    script_nesting,
    script_messages,
]


def limits(urls, *names):
    checks = {check.__name__: check for check in LIMITS}
    redis = connect(urls[0])
    for name in names or checks:
        with other_clients(name, urls):
            checks[name](redis)
        redis.flushall()


def on_redis(cluster, part, arguments):
    port = next(cluster.free_ports)
    cluster.spawn(
        "redis", [REDIS_SERVER, "--bind", HOST, "--port", str(port), "--save", "", "--logfile", "/dev/stderr"]
    )
    cluster.until("Redis serves", lambda: "Ready to accept" in cluster.log("redis"))
    part([f"redis://{HOST}:{port}"], *arguments)


def on_members(cluster, part, arguments):
    def leader_changes():
        return [int(cluster.metric(member, "etcd_server_leader_changes_seen_total")) for member in MEMBERS]

    cluster.start_all()
    urls = [f"redis://{address}" for address in cluster.addresses("redis")]
    urls.append(urls.pop(cluster.leader()))
    before = leader_changes()
    part(urls, *arguments)
    assert leader_changes() == before, "there was an election"


if __name__ == "__main__":
    with Cluster(proxied=False) as cluster:
        run = on_redis if REDIS_SERVER else on_members
        run(cluster, {"backlogs": backlogs, "limits": limits}[sys.argv[1]], sys.argv[2:])
