"""Compares what applications do with a Redis database, on Triune and on Redis: python -m bench apps [ROW...]

    row      load
    set      50 connections set values of 64 B. The other rows are also given relative to this one
    single   the same with one connection
    bullmq   BullMQ adds and processes jobs, with 200 under way
    history  the same with 4 under way, so workers are often idle, beside 1,000 or JOBS completed or delayed jobs
    zset     50 connections add a member with ZADD and take one with a script, in a sorted set of 1,000 or KEYS
    limiter  50 connections call a rate limiter in Lua
    lock     50 connections take a lock with SET NX and release it with a script
    brpop    25 connections push to one list, and 25 wait for it in BRPOP
    memory   KEYS hashes, sets, sorted sets or lists of five short items

Without arguments it runs all rows, and it prints Markdown tables. Triune is three members with default settings, loaded
at the leader and at a follower. Redis has appendfsync always, and two replicas that it does not wait for. With
WAITAOF=1 it has Triune's guarantee instead: each command is followed by a pipelined `WAITAOF 1 1 0`, which waits for
the sync of one replica too. That works for the rows `set`, `single`, `zset`, `limiter` and `lock`.

The sides take turns (A-B-B-A), and so do the works of a row and `set`, because a shared machine changes its speed
within minutes. During each run, another connection sets an unrelated key every 10 ms and notes its longest wait. The
progress lines show that wait beside the slowest sync of a member's log, which tells a stall of the disk from others.

    ROUNDS        runs of each side (5)      KEYS      for `zset` and `memory` (1000000)
    SECONDS_EACH  the length of a run (5)    JOBS      for `history` (500000)
    TRIUNE        the binary (a release build)         FOLLOWER  0 leaves out the follower (1)
    CLOUD         1 gives each server a cloud's disk, and adds 1 ms to the round trip between servers (0)

It needs cc, npm and micromamba, and a quiet machine with TMPDIR on the disk that you want to measure.
"""

import hashlib
import os
import random
import re
import socket
import sys
import tempfile
import time
from collections import Counter, namedtuple
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from functools import cache, partial
from itertools import product
from operator import truediv
from pathlib import Path
from statistics import median

from support import HOST, ROOT
from support.binary import triune_binary
from support.cloud import benchmark_cluster
from support.cluster import MEMBERS
from support.processes import in_turn, log, output, proc_field, usage
from support.servers import pids_of, redis_cli, settle, start_redis

ROUNDS, SECONDS = int(os.getenv("ROUNDS", 5)), float(os.getenv("SECONDS_EACH", 5))
KEYS, JOBS = int(os.getenv("KEYS", 1_000_000)), int(os.getenv("JOBS", 500_000))
CACHE = Path(os.getenv("XDG_CACHE_HOME", Path.home() / ".cache")) / "triune"
BULLMQ = "6.7.6"
HAS_WAITAOF = os.getenv("WAITAOF") == "1"
# Replicas report their syncs once a second, unless a client waits. This one makes the primary ask them all the time.
ASK_REPLICAS = [("PUBLISH", "nobody", ""), ("WAIT", 1, 0)]

LIMITER = """local count = redis.call('INCR', KEYS[1])
    if count == 1 then redis.call('PEXPIRE', KEYS[1], ARGV[1]) end
    return count <= tonumber(ARGV[2]) and 1 or 0"""
RELEASE = "if redis.call('GET', KEYS[1]) == ARGV[1] then return redis.call('DEL', KEYS[1]) end return 0"
TAKE_DUE = """local due = redis.call('ZRANGE', KEYS[1], '-inf', ARGV[1], 'BYSCORE', 'LIMIT', 0, 1)
    if due[1] then redis.call('ZREM', KEYS[1], due[1]) end
    return due[1]"""
SMALL_COLLECTIONS = {
    "hash": ("HSET", "name", "ada", "city", "turin", "plan", "free", "lang", "it", "seen", "today"),
    "set": ("SADD", "red", "green", "blue", "cyan", "black"),
    "sorted set": ("ZADD", 1, "red", 2, "green", 3, "blue", 4, "cyan", 5, "black"),
    "list": ("RPUSH", "red", "green", "blue", "cyan", "black"),
}

# `pid` is the process that has the port, and `pids` are all that work for it. `cluster` is None for Redis.
Side = namedtuple("Side", "name port pid pids cluster")
Run = namedtuple("Run", "rate cpu_us longest_wait_ms")


# A row prepares the servers, and yields the title and the load of each of its works.
# A load takes a side and a number of seconds, and returns the number of operations.


def row_set(_):
    yield "SET", cycles([sets() for _ in range(50)])


def row_single(_):
    yield "SET, 1 connection", cycles([sets()])


def sets():
    return [("SET", f"key:{random.randrange(200_000)}", "v" * 64) for _ in range(4000)]


def row_bullmq(_):
    yield "BullMQ, add and process", partial(bullmq, "plain", 200)


def row_history(ports):
    for state, count in (("completed", 1000), ("completed", JOBS), ("delayed", JOBS)):
        queue = f"{state}{count}"
        send(ports, old_jobs(queue, state, count))
        yield f"BullMQ beside {count:,} {state} jobs", partial(bullmq, queue, 4)


def row_zset(ports):
    take_due = script(ports, TAKE_DUE)
    for size in (1000, KEYS):
        key = f"schedule{size}"
        send(ports, (("ZADD", key, 1000 + n, f"later{n}") for n in range(size)))
        connections = [[("ZADD", key, 1, f"due{n}"), (*take_due, key, 999)] for n in range(50)]
        yield f"ZADD and a script, {size:,} members", cycles(connections)


def row_limiter(ports):
    limiter = script(ports, LIMITER)

    def requests():
        return [(*limiter, f"rate:{random.randrange(10_000)}", 60_000, 100) for _ in range(1000)]

    yield "rate limiter", cycles([requests() for _ in range(50)])


def row_lock(ports):
    release = script(ports, RELEASE)
    yield "lock", cycles([[("SET", f"lock:{n}", n, "NX", "PX", 30_000), (*release, f"lock:{n}", n)] for n in range(50)])


def row_brpop(_):
    consumers, producers = [[("BRPOP", "jobs", 0)]] * 25, [[("LPUSH", "jobs", "v" * 64)]] * 25
    run = cycles(consumers + producers, counted=len(consumers))

    def load(side, seconds):
        redis_cli(side.port, "del", "jobs")
        return run(side, seconds)

    yield "LPUSH and BRPOP, elements", load


# The loads.


def encode(command):
    words = [str(word) for word in command]
    return f"*{len(words)}\r\n" + "".join(f"${len(word)}\r\n{word}\r\n" for word in words)


def send(ports, commands):
    requests = "".join(map(encode, commands))
    for port in ports:
        assert "errors: 0," in redis_cli(port, "--pipe", input=requests)


def script(ports, source):
    """Loads a script with one key. Returns the first words of the command that calls it."""
    send(ports, [("SCRIPT", "LOAD", source)])
    return "EVALSHA", hashlib.sha1(source.encode()).hexdigest(), 1


def cycles(connections, counted=None):
    """A load in which each connection repeats its commands. Only the replies of the first `counted` are operations."""

    @cache
    def generator_input(waits):
        suffix = encode(("WAITAOF", 1, 1, 0)) if waits else ""
        requests = [[encode(command) + suffix for command in commands] for commands in connections]
        return frame_requests([*requests, list(map(encode, ASK_REPLICAS))] if waits else requests)

    def load(side, seconds):
        waits = HAS_WAITAOF and side.cluster is None
        replies = output(generator(), side.port, seconds, input=generator_input(waits)).split()
        return sum(map(int, replies[: counted or len(connections)]))

    return load


def frame_requests(connections):
    parts = [f"{len(connections)}\n"]
    for requests in connections:
        parts.append(f"{len(requests)}\n")
        parts += (f"{len(request)}\n{request}" for request in requests)
    return "".join(parts)


@cache
def generator():
    CACHE.mkdir(parents=True, exist_ok=True)
    program = CACHE / "bench-apps"
    output("cc", "-O2", "-o", program, ROOT / "bench/programs/apps.c")
    return program


@cache
def node_modules():
    directory = CACHE / f"bench-bullmq-{BULLMQ}"
    if not (directory / "node_modules/bullmq").exists():
        output("npm", "install", "--silent", "--no-audit", "--prefix", directory, f"bullmq@{BULLMQ}", "ioredis@6.1.0")
    return directory / "node_modules"


def bullmq(queue, window, side, seconds):
    environment = os.environ | {"NODE_PATH": str(node_modules())}
    return int(output("node", ROOT / "bench/programs/apps.js", side.port, queue, window, seconds, env=environment))


def old_jobs(queue, state, count):
    """The keys that BullMQ has for such jobs. Writing them directly is much faster than running the jobs."""
    now_ms = int(time.time() * 1000)
    # The score of a delayed job is its time, shifted by 12 bits.
    score = now_ms if state == "completed" else (now_ms + 86_400_000) << 12
    for n in range(count):
        yield "HSET", f"bull:{queue}:old{n}", "name", "mail", "data", "{}", "opts", "{}", "timestamp", now_ms
        yield "ZADD", f"bull:{queue}:{state}", score + n, f"old{n}"


# The measurements.


@contextmanager
def servers():
    """Yields the sides: Redis, Triune's leader and a follower."""
    triune_binary()
    with benchmark_cluster() as host, benchmark_cluster() as cluster:
        redis = Side("Redis", start_redis(host), host.processes["redis0"].pid, pids_of(host), None)
        cluster.start_all()

        def member(name, number):
            pid = cluster.processes[f"m{number}"].pid
            return Side(name, cluster.ports[number]["redis"], pid, pids_of(cluster), cluster)

        leader = cluster.leader()
        yield redis, member("leader", leader), member("follower", (leader + 1) % len(MEMBERS))
        assert cluster.leader() == leader, "the leader has changed, so the sides were not what their names say"


def measure(side, load):
    before = usage(side.pids)
    with ThreadPoolExecutor(1) as pool:
        operations = pool.submit(load, side, SECONDS)
        longest_wait_ms = longest_set_ms(side.port, operations.done)
    cpu_seconds = settle(side.pids).cpu_seconds - before.cpu_seconds
    return Run(operations.result() / SECONDS, cpu_seconds * 1e6 / operations.result(), longest_wait_ms)


def longest_set_ms(port, is_over):
    longest_seconds = 0
    with socket.create_connection((HOST, port)) as connection:
        while not is_over():
            began = time.monotonic()
            connection.sendall(encode(("SET", "unrelated", 1)).encode())
            assert connection.recv(100) == b"+OK\r\n"
            longest_seconds = max(longest_seconds, time.monotonic() - began)
            time.sleep(0.01)
    return longest_seconds * 1000


def log_syncs(side):
    """Counts the syncs of all members' logs that have taken at most so many milliseconds. It is empty for Redis."""
    counts = Counter()
    for member in MEMBERS if side.cluster else ():
        page = side.cluster.page(member, "/metrics")
        for seconds, count in re.findall(r'wal_fsync_duration_seconds_bucket{le="(.*)"} (\d+)', page):
            counts[float(seconds) * 1000] += int(count)
    return counts


def describe(run, syncs):
    text = f"{run.rate:,.0f} a second, longest SET {run.longest_wait_ms:,.0f} ms"
    if not syncs:
        return text
    slowest_ms = min(bound_ms for bound_ms, count in syncs.items() if count == max(syncs.values()))
    return f"{text}, slowest sync at most {slowest_ms:,.0f} ms"


def compare(sides, loads):
    """Returns the runs of each load and side, by their names."""
    runs = {(title, side.name): [] for title in loads for side in sides}
    for load, side in product(loads.values(), sides):
        load(side, 0.3)
        settle(side.pids)
    for _, (title, side) in in_turn(list(product(loads, sides)), ROUNDS):
        syncs_before = log_syncs(side)
        run = measure(side, loads[title])
        runs[title, side.name].append(run)
        log(f"{title}, {side.name}: {describe(run, log_syncs(side) - syncs_before)}")
    return runs


def rate_cells(runs, title, first_title, member):
    """One line of the table. Each ratio is the median over the rounds. `first_title` is the first work of the row."""

    def ratios(work, other_work, other_side):
        return [ours.rate / other.rate for ours, other in zip(runs[work, member], runs[other_work, other_side])]

    both = runs[title, member], runs[title, "Redis"]
    to_redis = ratios(title, title, "Redis")
    to_set = map(truediv, to_redis, ratios("SET", "SET", "Redis"))
    cells = [title, member, *(f"{median(run.rate for run in side):,.0f}" for side in both)]
    cells += (f"{median(values):.2f}" for values in (to_redis, to_set, ratios(title, first_title, member)))
    cells += (f"{median(run.cpu_us for run in side):,.0f}" for side in both)
    cells += (f"{max(run.longest_wait_ms for run in side):,.0f}" for side in both)
    return cells


def print_rates(rows):
    columns = ["a second", "Redis", "ratio", "of SET's ratio", "of the smallest size", "CPU µs", "Redis'"]
    columns += ["longest SET, ms", "Redis'"]
    print(f"| work | through | {' | '.join(columns)} |")
    print("|--|--|" + "--:|" * len(columns))
    with servers() as (redis, leader, follower):
        members = [leader] if os.getenv("FOLLOWER") == "0" else [leader, follower]
        ports = [redis.port, leader.port]
        for row in rows:
            loads = dict(row(ports))
            runs = compare([redis, *members], dict(row_set(ports)) | loads)
            for title, member in product(loads, members):
                print(f"| {' | '.join(rate_cells(runs, title, next(iter(loads)), member.name))} |", flush=True)


def memory_bytes(side):
    """The reported and the resident memory of one process."""
    settle(side.pids)
    # The last flush follows within a second, and the allocator returns free memory within two more.
    time.sleep(3)
    reported = redis_cli(side.port, "info", "memory").split("used_memory:")[1].split()[0]
    return int(reported), proc_field(side.pid, "status", "VmRSS") * 1024


def print_memory():
    print(f"\n| {KEYS:,} keys, bytes for each | reported | Redis | ratio | resident | Redis | ratio |")
    print("|--|" + "--:|" * 6)
    for kind, (command, *items) in SMALL_COLLECTIONS.items():
        with servers() as (redis, leader, _):
            before = [memory_bytes(side) for side in (leader, redis)]
            send([leader.port, redis.port], ((command, f"user:{n}", *items) for n in range(KEYS)))
            after = [memory_bytes(side) for side in (leader, redis)]
        cells = [kind]
        for metric in range(2):
            ours, theirs = ((end[metric] - start[metric]) / KEYS for start, end in zip(before, after))
            cells += [f"{ours:.0f}", f"{theirs:.0f}", f"{ours / theirs:.2f}"]
        print(f"| {' | '.join(cells)} |", flush=True)


def main(arguments):
    rows = dict(single=row_single, limiter=row_limiter, lock=row_lock, zset=row_zset)
    if not HAS_WAITAOF:
        rows |= dict(bullmq=row_bullmq, brpop=row_brpop, history=row_history)
    known = {"set", *rows, "memory"}
    wanted = set(arguments) or known
    if wanted - known:
        sys.exit(__doc__)
    if output("findmnt", "-no", "FSTYPE", "--target", tempfile.gettempdir()).endswith("tmpfs"):
        sys.exit(f"{tempfile.gettempdir()} is in memory, where a sync costs nothing; set TMPDIR to a disk")
    if wanted - {"memory"}:
        print_rates([row_set, *(row for name, row in rows.items() if name in wanted)])
    if "memory" in wanted:
        print_memory()


if __name__ == "__main__":
    main(sys.argv[1:])
