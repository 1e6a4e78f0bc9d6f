"""Migrates a running Redis or Valkey to three members and back, as docs/using/from-redis.md describes."""

import itertools
import os
import random
import re
import signal
import subprocess
import threading
import time
from contextlib import contextmanager, suppress

import pytest
from redis import Redis, RedisError
from rq import Queue

from clients.redis.programs import framework_program
from support import HOST, install
from support.cluster import background

DATABASES = 0, 1, 2
# Of every ten keys, one is of each kind. A third of them expire in a day.
FILL = """
for n = tonumber(ARGV[1]), tonumber(ARGV[2]) - 1 do
  local key, kind, text = 'key:' .. n, n % 10, string.rep(string.char(n % 256), n % 100) .. n
  if kind == 0 then redis.call('SET', key, n)
  elseif kind <= 2 then redis.call('SET', key, text)
  elseif kind == 3 then redis.call('RPUSH', key, text, n, '')
  elseif kind == 4 then redis.call('SADD', key, n, -n, n % 20 == 4 and text or 1)
  elseif kind == 5 then redis.call('ZADD', key, n / 7, text, '-inf', 'least')
  elseif kind == 6 then redis.call('HSET', key, 'text', text, 'n', n)
  elseif kind == 7 then
    redis.call('HSET', key, 'text', text, 'stays', n)
    redis.call('HEXPIRE', key, 86400 + n, 'FIELDS', 1, 'text')
  elseif kind == 8 then redis.call('PFADD', key, n, text)
  else
    redis.call('XADD', key, '*', 'text', text)
    if n % 100 == 9 then
      redis.call('XGROUP', 'CREATE', key, 'readers', 0)
      redis.call('XREADGROUP', 'GROUP', 'readers', 'ann', 'STREAMS', key, '>')
    end
  end
  if n % 3 == 0 then redis.call('EXPIRE', key, 86400 + n) end
end"""
# Values that go in parts. The stream has pending entries that are deleted.
FILL_LARGE = """
for n = 1, 400 do redis.call('RPUSH', 'large:list', string.rep(string.char(n % 256), 100 * 1024)) end
for n = 1, 20000 do
  redis.call('HSET', 'large:hash', 'field' .. n, n)
  redis.call('SADD', 'large:set', 'member' .. n)
  redis.call('ZADD', 'large:zset', n / 3, 'member' .. n)
  redis.call('XADD', 'large:stream', n .. '-1', 'n', n)
end
redis.call('HEXPIRE', 'large:hash', 86400, 'FIELDS', 2, 'field1', 'field19999')
redis.call('EXPIRE', 'large:list', 86400)
redis.call('XGROUP', 'CREATE', 'large:stream', 'readers', 0)
redis.call('XREADGROUP', 'GROUP', 'readers', 'ann', 'COUNT', 10, 'STREAMS', 'large:stream', '>')
redis.call('XDEL', 'large:stream', '3-1', '20000-1')"""
LIBRARY = "#!lua name=shop\nredis.register_function('total', function(keys) return redis.call('GET', keys[1]) end)"
# K, L and S stand for keys of one type each, and N for a number.
CHANGES = [
    "SET sK N EX 86400",
    "INCRBYFLOAT sK 0.5",
    "GETEX sK PERSIST",
    "GETDEL sK",
    "SET sK N NX",
    "RENAME sK sL",
    "MOVE sK 1",
    "COPY sK sL DB 1 REPLACE",
    "MSETEX 2 sK N sL N EX 86400",
    "LPUSH lK N N",
    "LMOVE lK lL LEFT RIGHT",
    "BLPOP lK 0.001",
    "SADD tK N N N",
    "SPOP tK 2",
    "ZINCRBY zK 0.1 N",
    "ZUNIONSTORE zK 2 zK zL",
    "ZPOPMIN zK",
    "HINCRBYFLOAT hK N 0.25",
    "HSETEX hK EX 86400 FIELDS 1 N N",
    "HGETEX hK PERSIST FIELDS 1 N",
    "HGETDEL hK FIELDS 1 N",
    "HEXPIRE hK 86400 FIELDS 1 N",
    "EXPIRE hK 86400",
    "XADD xK MAXLEN ~ 50 * n N",
    "XGROUP CREATE xK readers 0 MKSTREAM",
    "XTRIM xK MAXLEN 20",
    "XREADGROUP GROUP readers cN COUNT 2 STREAMS xK >",
    "XAUTOCLAIM xK readers cN 0 0 COUNT 1",
    "PFADD pK N",
    "PFCOUNT pK",
]
# RQ lets its workers' keys and its locks for cleaning expire within minutes, which can be during a comparison.
SHORT_LIVED = b"rq:worker:", b"rq:clean_"
READS = {
    b"string": ["GET"],
    b"list": ["LRANGE", 0, -1],
    b"set": ["SMEMBERS"],
    b"zset": ["ZRANGE", 0, -1, "WITHSCORES"],
    b"hash": ["HGETALL"],
    b"stream": ["XRANGE", "-", "+"],
}


class Server:
    """A Redis or a Valkey, as a process of the cluster."""

    def __init__(self, cluster, product, name, *flags):
        self.cluster, self.name, self.port = cluster, name, next(cluster.free_ports)
        self.address = f"{HOST}:{self.port}"
        programs = install.redis() if product == "redis" else install.valkey()
        self.command = [programs / f"{product}-server", "--bind", HOST]
        self.command += ["--port", str(self.port), "--dir", cluster.directory, "--dbfilename", f"{name}.rdb"]
        self.command += ["--save", "", "--repl-diskless-sync-delay", "0", *flags]
        self.start()

    def start(self):
        def responds():
            with suppress(RedisError):
                return self.redis.exists("any") == 0

        self.cluster.spawn(self.name, self.command)
        self.redis = connect(self.address)
        self.cluster.until(f"{self.name} responds", responds)


def connect(address, database=0):
    """The replies are as on the wire."""
    redis = Redis.from_url(f"redis://{address}/{database}?protocol=2&socket_timeout=120")
    redis.response_callbacks.clear()
    return redis


def call_all(redis, commands):
    pipeline = redis.pipeline(transaction=False)
    for command in commands:
        pipeline.execute_command(*command)
    return pipeline.execute()


def pairs(items):
    return dict(zip(items[::2], items[1::2]))


def describe(redis, keys):
    """The type, deadline and value of each key, with the deadlines of fields and the groups of streams."""
    kinds = call_all(redis, (["TYPE", key] for key in keys))
    values = call_all(redis, ([READS[kind][0], key, *READS[kind][1:]] for key, kind in zip(keys, kinds)))
    details = {}
    for at, (key, kind, value) in enumerate(zip(keys, kinds, values)):
        if kind == b"set":
            value.sort()
        elif kind == b"zset":
            value[1::2] = map(float, value[1::2])
        elif kind == b"hash":
            values[at] = pairs(value)
            details[at] = ["HPEXPIRETIME", key, "FIELDS", len(values[at]), *sorted(values[at])]
        elif kind == b"stream":
            details[at] = ["XINFO", "STREAM", key, "FULL", "COUNT", 0]
        elif kind == b"string" and value.startswith(b"HYLL"):
            # Its header caches the count.
            values[at], details[at] = None, ["PFCOUNT", key]
    for at, detail in zip(details, call_all(redis, details.values())):
        values[at] = values[at], describe_stream(pairs(detail)) if kinds[at] == b"stream" else detail
    return zip(kinds, call_all(redis, (["PEXPIRETIME", key] for key in keys)), values)


def describe_stream(info):
    def group(it):
        return it[b"name"], it[b"last-delivered-id"], [(entry, consumer) for entry, consumer, *_ in it[b"pending"]]

    header = [info[name] for name in (b"last-generated-id", b"max-deleted-entry-id", b"entries-added")]
    return header, [group(pairs(it)) for it in info[b"groups"]]


def scan(redis):
    cursor, keys = None, set()
    while cursor != b"0":
        cursor, page = redis.execute_command("SCAN", cursor or 0, "COUNT", 5000)
        keys.update(page)
    return keys


def compare(source, copy):
    count = 0
    for database in DATABASES:
        sides = connect(source, database), connect(copy, database)
        expected, found = ({key for key in scan(side) if not key.startswith(SHORT_LIVED)} for side in sides)
        assert expected == found, f"only one side has {sorted(expected ^ found)[:10]}"
        keys = sorted(expected)
        for page in (keys[at : at + 5000] for at in range(0, len(keys), 5000)):
            for key, theirs, ours in zip(page, *(describe(side, page) for side in sides)):
                assert theirs == ours, f"{key} differs:\n{str(theirs)[-1500:]}\n{str(ours)[-1500:]}"
        count += len(keys)
    assert connect(copy).execute_command("FCALL", "total", 1, "key:10") == b"10"
    return count


def fill(source, keys):
    for first in range(0, keys, 10000):
        source.redis.eval(FILL, 0, first, min(first + 10000, keys))
    connect(source.address, 1).eval(FILL, 0, 0, 100)
    source.redis.eval(FILL_LARGE, 0)
    source.redis.execute_command("FUNCTION", "LOAD", LIBRARY)


@contextmanager
def repeating(step, pause=0.01):
    done = threading.Event()

    def repeat():
        while not done.wait(pause):
            step()

    thread = background(repeat)
    yield
    assert thread.is_alive()
    done.set()
    thread.join()


def change(redis):
    """Also keeps two counters alive that would expire while the import lags."""
    words = random.choice(CHANGES).split()
    numbered = (
        word[:-1] + str(random.randrange(5)) if len(word) <= 2 and word[-1] in "KLN" else word for word in words
    )
    commands = [numbered, ["INCR", "session"], ["EXPIRE", "session", 2], ["HINCRBY", "sessions", "a", 1]]
    with suppress(RedisError):
        call_all(redis, [*commands, ["HEXPIRE", "sessions", 2, "FIELDS", 1, "a"]])


def triune(cluster, line, *expected, status=0, member=0, **options):
    command = [cluster.binary, *line.split(), "--redis-addr", cluster.addresses("redis")[member]]
    done = subprocess.run(command, cwd=cluster.directory, capture_output=True, text=True, timeout=600, **options)
    output = done.stdout + done.stderr
    assert done.returncode == status, f"{line}: {done.returncode}\n{output}"
    assert all(text in output for text in expected), f"{line}: {done.returncode}\n{output}"
    return output


class Follower:
    """A running `triune import redis --follow`."""

    numbers = itertools.count()

    def __init__(self, cluster, address, *flags, member=0, **options):
        self.cluster, self.name = cluster, f"import{next(self.numbers)}"
        command = [cluster.binary, "import", "redis", "--follow", address, *flags]
        self.process = cluster.spawn(
            self.name, [*command, "--redis-addr", cluster.addresses("redis")[member]], **options
        )
        self.await_line("following: ")

    def await_line(self, text):
        self.cluster.until(f"the import prints {text}", lambda: text in self.cluster.log(self.name))

    def end(self, *expected, status=0):
        self.cluster.processes.pop(self.name).wait(600)
        log = self.cluster.log(self.name)
        assert self.process.returncode == status, log
        assert all(text in log for text in expected), log

    def switch(self, *expected, status=0):
        self.process.send_signal(signal.SIGINT)
        self.end(*expected, status=status)


@contextmanager
def timed(seconds, name):
    began = time.monotonic()
    yield
    seconds[name] = time.monotonic() - began


@pytest.fixture
def cluster(new_cluster):
    cluster = new_cluster(["--listeners=redis,admin"], proxied=False)
    cluster.start_all()
    return cluster


@pytest.fixture
def address(cluster):
    return cluster.addresses("redis")[0]


@pytest.fixture
def source(cluster):
    source = Server(cluster, "redis", "source")
    # `compare` calls this function on this key.
    call_all(source.redis, [["FUNCTION", "LOAD", LIBRARY], ["SET", "key:10", 10]])
    return source


@pytest.mark.case("gate", product="valkey", keys=2000)
@pytest.mark.case("long", product="redis", keys=1_000_000)
@pytest.mark.case("long", product="valkey", keys=1_000_000)
def test_live_migration(cluster, product, keys):
    source, seconds = Server(cluster, product, "source"), {}
    fill(source, keys)
    replica = Server(cluster, product, "replica")
    with timed(seconds, "a replica's first synchronization"):
        replica.redis.execute_command("REPLICAOF", HOST, source.port)
        cluster.until(
            "the replica has all", lambda: b"link_status:up" in replica.redis.execute_command("INFO", "replication")
        )
    cluster.stop("replica")

    done, queued = cluster.directory / "done", []
    done.touch()
    queue = Queue(connection=Redis.from_url(f"redis://{source.address}"))

    def work(address):
        env = {"REDIS_URL": f"redis://{address}", "DONE": done}
        return cluster.spawn("worker", [*framework_program("rq", "jobs"), "work"], env=os.environ | env)

    def stop_worker():
        """Waits for all jobs first.

        RQ 3.1.0 abandons a job that it has taken but not begun (`BaseWorker._shutdown`).
        """
        while missing := set(queued) - set(done.read_text().split()):
            cluster.until(f"one of {len(missing)} jobs runs", lambda: missing & set(done.read_text().split()))
        cluster.processes["worker"].terminate()
        assert cluster.processes.pop("worker").wait() == 0

    def enqueue():
        queued.append(queue.enqueue("jobs.finish", f"job{len(queued)}", result_ttl=86400).args[0])

    def write():
        change(source.redis)
        if random.randrange(8) == 0:
            enqueue()

    work(source.address)
    member = (cluster.leader() + 1) % 3
    with repeating(write):
        with timed(seconds, "the import"):
            follower = Follower(cluster, source.address, member=member)
        follower.process.send_signal(signal.SIGSTOP)
        time.sleep(3)
        follower.process.send_signal(signal.SIGCONT)
        # The source's backlog is only 1 MB.
        assert call_all(source.redis, [["SET", "resumed", 1], ["WAIT", 1, 100000]])[1] == 1
        source.redis.execute_command("CLIENT", "KILL", "TYPE", "replica")
        follower.await_line("reconnecting: ")
        cluster.inject("kill", [cluster.leader()], 1)
        cluster.await_ready()
        time.sleep(1)
    call_all(source.redis, [["PERSIST", "session"], ["HPERSIST", "sessions", "FIELDS", 1, "a"]])
    stop_worker()
    for _ in range(10):
        enqueue()
    with timed(seconds, "the switch"):
        follower.switch()
    target = cluster.addresses("redis")[member]
    print(f"{product}: {compare(source.address, target)} keys are equal", flush=True)

    work(target)
    stop_worker()
    assert sorted(done.read_text().split()) == sorted(queued), "a job ran twice"
    print(f"{product}: each of {len(queued)} jobs ran once", flush=True)

    cluster.stop("source")
    with timed(seconds, "the export"):
        triune(cluster, f"export redis back.rdb --for {product}")
    compare(target, Server(cluster, product, "back").address)
    print(f"{product}: the export is equal;", ", ".join(f"{name} {value:.1f} s" for name, value in seconds.items()))


@pytest.mark.gate
@pytest.mark.parametrize("product", ["redis", "valkey"])
def test_a_saved_file_is_equal_after_import_and_export(new_cluster, product):
    cluster = new_cluster(["--listeners=redis,admin"], proxied=False, size=1)
    cluster.start_all()
    source, address = Server(cluster, product, "source"), cluster.addresses("redis")[0]
    source.redis.eval(FILL, 0, 0, 300)
    call_all(
        source.redis, [["FUNCTION", "LOAD", LIBRARY], ["GEOADD", "places", 13.4, 52.5, "a"], ["SETBIT", "bits", 9, 1]]
    )
    # These get the encodings of large values.
    wide = "x" * 200
    call_all(source.redis, [["HSET", "hash", wide, 1], ["SADD", "set", wide], ["ZADD", "zset", 1, wide]])
    # Redis 8.8 gives the second one a shorter trailer than other versions.
    source.redis.execute_command("RPUSH", "list", *("x" * length for length in (16_377, 16_378, 16_379)))
    source.redis.save()

    triune(cluster, "import redis source.rdb")
    assert compare(source.address, address) == 306
    triune(cluster, f"export redis back.rdb --for {product}")
    compare(source.address, Server(cluster, product, "back").address)


@pytest.mark.gate
@pytest.mark.parametrize("product", ["redis", "valkey"])
def test_no_part_of_an_append_only_file_is_imported(new_cluster, product):
    cluster = new_cluster(["--listeners=redis,admin"], proxied=False, size=1)
    cluster.start_all()
    source = Server(cluster, product, "source", "--appendonly", "yes", "--appendfsync", "always")
    call_all(source.redis, [["MSET", "balance", 100, "deleted", 1], ["BGREWRITEAOF"]])
    directory = cluster.directory / "appendonlydir"
    base = cluster.until("the file is rewritten", lambda: next(directory.glob("*.2.base.rdb"), None))
    call_all(source.redis, [["SET", "balance", 5], ["DEL", "deleted"], ["SET", "new", 1]])
    later = next(directory.glob("*.2.incr.aof"))
    (cluster.directory / "joined.aof").write_bytes(base.read_bytes() + later.read_bytes())
    (cluster.directory / "renamed.rdb").write_bytes(base.read_bytes())

    for path in directory, base, later, next(directory.glob("*.manifest")), "joined.aof", "renamed.rdb":
        triune(cluster, f"import redis {path}", "--follow", "dump.rdb", status=1)
    assert connect(cluster.addresses("redis")[0]).dbsize() == 0


@pytest.mark.gate
def test_sharded_target(cluster, source, address):
    """The snapshot, the later writes and the cutover, which restores each deadline, reach all groups."""
    cluster.admin("slots", "spread", "--database=0")
    connect(address).execute_command("MSET", "a", "old", "b", "old", "c", "old")
    source.redis.eval(FILL, 0, 0, 500)
    connect(source.address, 1).eval(FILL, 0, 0, 100)
    follower = Follower(cluster, source.address, "--replace")
    # A script reaches a replica as one transaction.
    source.redis.eval(FILL, 0, 500, 600)
    later = ["MSET a 1 b 2 c 3", "DEL a b key:1", "RENAME c {c}2", "EXPIRE {c}2 86400", "RPUSH key:13 x"]
    call_all(source.redis, map(str.split, later))
    follower.switch()
    compare(source.address, address)


@pytest.mark.long
def test_busy_databases(cluster, source, address):
    """The source sends a SELECT before nearly every write. That must not cost Triune one."""
    target, seconds = connect(address), {}
    clients = [connect(source.address, database) for database in DATABASES]

    def selects():
        return int(re.search(rb"cmdstat_select:calls=(\d+)", target.execute_command("INFO", "commandstats"))[1])

    follower = Follower(cluster, source.address, "--replace")
    before = selects()
    for n in range(3000):
        for client in clients:
            client.execute_command("RPUSH", "log", n)
        if n % 100 == 0:
            clients[0].execute_command("COPY", "log", f"log{n}", "DB", 1)
            clients[1].execute_command("RPUSH", f"log{n}", "end")
            clients[1].execute_command("MOVE", f"log{n}", 2)
            clients[2].eval(
                "redis.call('LPOP', KEYS[1]) redis.call('SELECT', 0) redis.call('INCR', 'rounds')", 1, f"log{n}"
            )
    with timed(seconds, "switch"):
        follower.switch()
    assert (count := selects() - before) < 100, f"{count} times SELECT"
    compare(source.address, address)
    print(f"the switch after 9000 writes to three databases took {seconds['switch']:.1f} s", flush=True)


@pytest.mark.long
def test_slow_target(cluster, source, address):
    """While Triune is paused, the import logs its lag and stays connected, but acknowledges no write."""
    target = connect(address)
    follower = Follower(cluster, source.address, "--replace")
    # Redis closes the link after five seconds without an acknowledgement.
    source.redis.execute_command("CONFIG", "SET", "repl-timeout", 5)
    target.execute_command("CLIENT", "PAUSE", 100000, "WRITE")
    assert call_all(source.redis, [["SET", "waits", "x" * 100000], ["WAIT", 1, 8000]])[1] == 0
    cluster.until("the import prints its lag", lambda: re.search(r"lag 1\d{5} bytes", cluster.log(follower.name)))
    target.execute_command("CLIENT", "UNPAUSE")
    assert call_all(source.redis, [["SET", "waits", 1], ["WAIT", 1, 100000]])[1] == 1
    source.redis.execute_command("CONFIG", "SET", "repl-timeout", 60)
    assert "reconnecting" not in cluster.log(follower.name), cluster.log(follower.name)
    follower.switch()
    compare(source.address, address)


@pytest.mark.long
def test_large_commands(cluster, source, address):
    """Each is above the limit on work or on the size of a request, and later commands depend on it."""
    follower = Follower(cluster, source.address, "--replace")
    for first, end in (0, 100000), (100000, 250000):
        source.redis.execute_command("ZADD", "scores", *(word for n in range(first, end) for word in (n, f"member{n}")))
    source.redis.execute_command("RPUSH", "pages", *(bytes([n]) * (1 << 20) for n in range(34)))
    later = [["ZINCRBY", "sum", 0.5, "member7"], ["ZPOPMAX", "scores", 3], ["LTRIM", "pages", 31, -1]]
    call_all(source.redis, [["ZUNIONSTORE", "sum", 1, "scores"], *later])
    follower.switch()
    compare(source.address, address)
    source.redis.delete("scores", "sum", "pages")


@pytest.mark.long
def test_large_elements(cluster, source, address):
    """A list with an element that cannot be stored is named and left out, and so is a key that is made from it."""
    element = b"x" * (65 << 20)
    source.redis.execute_command("RPUSH", "early", "first", element, "last")
    follower = Follower(cluster, source.address, "--replace")
    source.redis.execute_command("RPUSH", "late", "first", element, "last")
    call_all(source.redis, [["RPUSH", "early", "more"], ["RENAME", "late", "renamed"]])
    names = "early", "late", "renamed"
    follower.switch(*(f'skipped "{name}"' for name in names), "3 keys are missing", status=1)
    source.redis.delete(*names)
    compare(source.address, address)


def check_bad_files(cluster, source, target):
    source.redis.eval(FILL, 0, 0, 1000)
    source.redis.save()
    whole = (cluster.directory / "source.rdb").read_bytes()
    for text, data in {
        "at byte": whole[: len(whole) // 2],
        "checksum": whole.replace(b"key:501", b"key:50!"),
        "does not begin with REDIS": b"key,value\n" * 10,
    }.items():
        (cluster.directory / "bad.rdb").write_bytes(data)
        triune(cluster, "import redis bad.rdb", text, status=1)
        assert target.dbsize() == 0
    triune(cluster, "import redis source.rdb", "imported 1000 keys")
    triune(cluster, "import redis source.rdb", "target database 0 is not empty", status=1)
    target.set("other", 1)
    triune(cluster, "import redis source.rdb --merge")
    assert target.dbsize() == 1001
    triune(cluster, "import redis source.rdb --replace")
    assert target.dbsize() == 1000


def check_bad_keys(cluster, source, target):
    connect(source.address, 9).set("cached", 1)
    source.redis.save()
    triune(cluster, "import redis source.rdb --database 9=9", "imported 1 keys")
    connect(source.address, 9).flushdb()
    call_all(
        source.redis,
        [["ARSET", "array", 0, "a"], ["VADD", "vectors", "VALUES", 1, 1, "a"], ["SETRANGE", "long", 70 << 20, "a"]],
    )
    follower = Follower(cluster, source.address, "--replace")
    source.redis.execute_command("ARSET", "later", 0, "a")
    names = "array", "vectors", "long", "later"
    follower.switch(*(f'skipped "{name}"' for name in names), "4 keys are missing", status=1)
    assert target.dbsize() == 1000
    source.redis.delete(*names)


def check_bad_sources(cluster, source, target):
    triune(cluster, f"import redis --replace --follow {HOST}:{next(cluster.free_ports)}", "refused", status=1)
    triune(cluster, f"import redis --replace --follow {cluster.addresses('admin')[0]}", "check the port", status=1)
    source.redis.execute_command("ACL", "SETUSER", "mover", "on", ">secret", "+psync", "+replconf", "+ping", "+info")
    env = os.environ | {"REDISCLI_AUTH": "wrong"}
    triune(
        cluster, f"import redis --replace --follow {source.address} --source-user mover", "WRONGPASS", status=1, env=env
    )
    assert "incomplete" not in triune(cluster, f"import redis --follow {source.address}", "is not empty", status=1)
    assert target.dbsize() == 1000

    follower = Follower(
        cluster, source.address, "--replace", "--source-user=mover", env=env | {"REDISCLI_AUTH": "secret"}
    )
    with repeating(lambda: source.redis.incr("late"), pause=0):
        follower.switch("writes after the switch began", status=1)

    follower = Follower(cluster, source.address, "--database=5=5")
    with repeating(lambda: source.redis.incr("late")):
        follower.switch()

    follower = Follower(cluster, source.address, "--replace")
    cluster.stop("source")
    (cluster.directory / "source.rdb").unlink()
    source.start()
    follower.end("it has restarted or failed over", status=1)
    assert 0 < target.ttl("key:3") <= 86403


def check_full_target(cluster, source, target):
    target.execute_command("CONFIG", "SET", "maxmemory", "64mb")
    call_all(source.redis, (["SET", f"wide{n}", os.urandom(1 << 20)] for n in range(80)))
    triune(
        cluster, f"import redis --replace --follow {source.address}", 'rejected "wide', "OOM", "incomplete", status=1
    )
    source.redis.delete(*(f"wide{n}" for n in range(1, 80)))
    Follower(cluster, source.address, "--replace").switch()
    assert scan(target) == {b"wide0"}
    call_all(source.redis, (["SET", f"wide{n}", os.urandom(1 << 20)] for n in range(80)))
    source.redis.save()
    target.execute_command("CONFIG", "SET", "maxmemory-policy", "allkeys-lru")
    triune(cluster, "import redis --database 0=9 --replace source.rdb", "has evicted keys", status=1)


@pytest.mark.long
def test_errors(new_cluster):
    """Each step uses the data that the previous one leaves."""
    cluster = new_cluster(["--listeners=redis,admin"], proxied=False)
    cluster.start_all()
    source, target = Server(cluster, "redis", "source"), connect(cluster.addresses("redis")[0])
    check_bad_files(cluster, source, target)
    check_bad_keys(cluster, source, target)
    check_bad_sources(cluster, source, target)
    check_full_target(cluster, source, target)
