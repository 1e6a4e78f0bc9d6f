"""Compares writes and reads with Redis, PostgreSQL, Apache Kafka and etcd: python -m bench durable [ROW...]

    row        load                                                    baseline
    set        redis-benchmark -r 200000 -d 64 at the leader: 1        Redis with appendfsync always, and two replicas
               client, and 50 with pipelines of 1 and 16               that it does not wait for
    get        the same with 50, also with the lease of the leader     the same
    distant    1 client's GET at the leader and at a follower, with a  only TRIUNE_OLD, which it needs
               round trip of 1 ms between members
    large      50 clients GET 50 values of 1 MiB                       the same
    keys       1 client's KEYS matches none of 50,000 values of 2 kB   the same
    follower   50 clients SET and GET at a follower                    the leader of the same cluster
    order      1, 16 and 64 clients commit a compare, a new key, a     PostgreSQL with two standbys, of which one must
               cache entry and a record, of 256 B each                 sync: a row and an outbox row in one statement
    produce    1 KiB, as in the row `large` of `kafka`                 three warm Kafka brokers that do not sync
    put        64 clients put 256 B, as in `etcd`                      three etcd members
    archive    put, SET and produce as above, with --archive in a      Triune without an archive
               directory; then the time of a restore
    setbit     bytes written under 200 SETBIT a second on 50 bitmaps of 1 MiB, in one run without a pause
    footprint  memory and disk of a member with KEYS values of 100 B, and its recovery from kill -9

Without arguments it runs all rows. It prints Markdown tables, and leaves the single runs (runs.jsonl) and the plots in
OUT. Rows that an earlier command left there are kept, and the argument `report` only prints and draws them again.

Each side is three processes on this machine. Triune has its default settings, except for one data group for each
member in `produce` and `archive`. Its etcd clients share one connection to each member, and a single client uses the
leader. The servers of a row stay up and take turns (A-B-B-A). A run lasts until its servers are idle again, so work
that they defer counts as theirs and does not slow the other side. Use a quiet machine, and a TMPDIR on the disk that
you want to measure.

    ROUNDS          runs of each side (5)          TRIUNE      the binary (a release build)
    SECONDS_EACH    the length of a run (5)        TRIUNE_OLD  a second binary, as a further baseline
    STEADY_SECONDS  as in `kafka` (60)             PEERS       0 compares only with TRIUNE_OLD (1)
    KEYS            for `footprint` (1000000)      OUT         the directory for the results (a new one)
    SETBIT_SECONDS  for `setbit` (60)              ARCHIVE_DIR for `archive` (the members' disk)

It installs the baselines on first use, which needs micromamba, mvn, Go and, for Debian's packages, root.
It needs cc, java and 15 GB of disk, and takes about 20 minutes.
"""

import itertools
import json
import os
import random
import re
import socket
import sys
import tempfile
import time
from collections import namedtuple
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path
from urllib.request import ProxyHandler, build_opener

from bench import durable_report
from bench.etcd_load import etcd_load
from support import HOST, install
from support.binary import triune_binary
from support.brokers import LARGE, Brokers, Topic, install_load, kafka_broker, warm_up
from support.cloud import DistantCluster
from support.cluster import MEMBERS, Cluster
from support.postgres import Postgres
from support.processes import in_turn, log, output, proc_field, stored_bytes, until, usage
from support.servers import etcd_leader, fill_cache, pids_of, redis_benchmark, settle, start_etcd, start_redis

ROUNDS, SECONDS = int(os.getenv("ROUNDS", 5)), int(os.getenv("SECONDS_EACH", 5))
STEADY_SECONDS, KEYS = int(os.getenv("STEADY_SECONDS", 60)), int(os.getenv("KEYS", 1_000_000))
SETBIT_SECONDS = int(os.getenv("SETBIT_SECONDS", 60))
ORDER_TABLES = """CREATE TABLE orders (id bigserial PRIMARY KEY, body text);
    CREATE TABLE outbox (id bigserial PRIMARY KEY, order_id bigint, payload text)"""
ORDER = """WITH placed AS (INSERT INTO orders (body) VALUES (:value) RETURNING id)
    INSERT INTO outbox (order_id, payload) SELECT id, :value FROM placed"""

# `label` names a side in the results. `load(argument, seconds)` returns a Run, and `tidy()` follows its measurement.
Side = namedtuple("Side", "label pids load tidy", defaults=[lambda: None])
# `operations` counts all that the servers did, including any that the load generator leaves out of the other stats.
Run = namedtuple("Run", "operations rate p50_ms p99_ms")
# What a Redis server is filled with.
Values = namedtuple("Values", "keys value_bytes")
SMALL_VALUES, LARGE_VALUES = Values(200_000, 64), Values(50, 2**20)
# A load of redis-benchmark. `rate_guess` only sets the length of the warm-up. `words` is the whole command, if
# redis-benchmark has no test for it.
Commands = namedtuple("Commands", "name clients pipeline rate_guess words", defaults=[()])


def pipelines(name):
    works = Commands(name, 50, 1, 10_000), Commands(name, 50, 16, 80_000)
    return {f"{name}, pipeline {work.pipeline}": work for work in works}


def row_set():
    sides = [*triunes(triune_cache), *peer(redis)]
    return compare(sides, {"SET, 1 client": Commands("SET", 1, 1, 1000)} | pipelines("SET"))


def row_get():
    with_lease = triunes(triune_cache, "--consensus-read=cache-lease", variant="lease")[0]
    return compare([*triunes(triune_cache, "--consensus-read=read-index"), with_lease, *peer(redis)], pipelines("GET"))


def row_distant():
    if not os.getenv("TRIUNE_OLD"):
        return []
    with ExitStack() as stack:
        starts = triunes(leader_and_follower, round_trip_ms=1)
        clusters = [stack.enter_context(start) for start in starts]
        # The first side has the leader's label, and the second that of its binary.
        leaders = [leader._replace(label=follower.label) for leader, follower in clusters]
        followers = [follower for _, follower in clusters]
        work = Commands("GET", 1, 1, 1000)
        records = take_turns(leaders, {"distant GET at the leader": work})
        return records + take_turns(followers, {"distant GET at a follower": work})


def row_large():
    sides = [*triunes(partial(triune_cache, values=LARGE_VALUES)), *peer(partial(redis, values=LARGE_VALUES))]
    return compare(sides, {"GET of 1 MiB": Commands("GET", 50, 1, 500)})


def row_keys():
    values = Values(50_000, 2_000)
    sides = [*triunes(partial(triune_cache, values=values)), *peer(partial(redis, values=values))]
    return compare(sides, {"KEYS without a match": Commands("KEYS", 1, 1, 200, ("KEYS", "absent:*"))})


def row_follower():
    with triunes(leader_and_follower)[0] as sides:
        return take_turns(sides, {f"{name} at a follower": Commands(name, 50, 1, 10_000) for name in ("SET", "GET")})


def row_order():
    sides = [*triunes(triune_orders), *peer(postgres)]
    return compare(sides, {"order, 1 client": 1, "order, 16 clients": 16, "order, 64 clients": 64})


def row_produce():
    install_load()
    sides = [*peer(kafka), *triunes(triune_queue, data_groups=len(MEMBERS))]
    return compare(sides, {"produce 1 KiB": 1024})


def row_put():
    return compare([*triunes(triune_puts), *peer(etcd)], {"put, 64 clients": 64})


def row_archive():
    install_load()
    loads = {
        "put": (triune_puts, 64),
        "SET": (triune_cache, Commands("SET", 50, 1, 10_000)),
        "produce": (triune_queue, 1024),
    }
    records = []
    for name, (prepare, argument) in loads.items():
        with tempfile.TemporaryDirectory(dir=os.getenv("ARCHIVE_DIR")) as archive:
            plain = triunes(
                lambda cluster, label: prepare(cluster, label | {"server": "Triune without an archive"}),
                data_groups=len(MEMBERS),
            )
            archiving = triunes(prepare, f"--archive={archive}", data_groups=len(MEMBERS))
            runs = compare([archiving[0], plain[0]], {f"{name} with an archive": argument})
            # The archive also has the warm-up, which this leaves out in favour of the load.
            load_seconds = sum(
                run["operations"] / run["rate"] for run in runs if run["server"] == durable_report.SUBJECT
            )
            with tempfile.TemporaryDirectory() as restored:
                began = time.monotonic()
                output(triune_binary(), "restore", archive, f"--data-dir={restored}")
                log(f"{name}: {load_seconds:.1f} s of load are restored in {time.monotonic() - began:.1f} s")
        records += runs
    return records


def row_setbit():
    records = []
    for start in triunes(setbit_windows):
        with start as windows:
            records += windows
    return records


def row_footprint():
    with ExitStack() as stack:
        members = [stack.enter_context(start) for start in triunes(Footprint)]
        return [member.crash() for _, member in in_turn(members, ROUNDS)]


def compare(starts, works):
    with ExitStack() as stack:
        return take_turns([stack.enter_context(start) for start in starts], works)


def take_turns(sides, works):
    """Returns a record of each run. `works` maps a title to the argument of the sides' loads."""
    records = []
    for work, argument in works.items():
        for side in sides:
            measure(side, argument, seconds=1)
        for _, side in in_turn(sides, ROUNDS):
            records.append({"work": work} | side.label | measure(side, argument, SECONDS))
            log(f"{work}, {durable_report.name(side.label)}: {records[-1]['rate']:,.0f} a second")
    return records


def measure(side, argument, seconds):
    before, device_before = usage(side.pids), device_bytes()
    stats = side.load(argument, seconds)
    after = settle(side.pids)
    used = {name: round(end - start, 2) for name, start, end in zip(after._fields, before, after)}
    used["device_bytes"] = device_bytes() - device_before
    side.tidy()
    return stats._asdict() | used


def device_bytes():
    """What anyone has written to the servers' disk, or 0 if their file system has no single device.

    It checks the metric of /proc/PID/io, which counts a whole folio of the page cache when one of its bytes changes.
    """
    device = os.stat(tempfile.gettempdir()).st_dev
    stat = Path(f"/sys/dev/block/{os.major(device)}:{os.minor(device)}/stat")
    return int(stat.read_text().split()[6]) * 512 if stat.exists() else 0


# Triune. Each function turns a running cluster into a side.


def triunes(prepare, *flags, data_groups=0, variant="", round_trip_ms=0):
    @contextmanager
    def start(server, binary):
        with DistantCluster(round_trip_ms, flags) if round_trip_ms else Cluster(flags, proxied=False) as cluster:
            cluster.binary = binary
            cluster.start_all(data_groups)
            yield prepare(cluster, {"server": server, "variant": variant, "sync": "a quorum"})

    binaries = {durable_report.SUBJECT: triune_binary(), "old Triune": os.getenv("TRIUNE_OLD")}
    return [start(server, binary) for server, binary in binaries.items() if binary]


def leader_port(cluster):
    return cluster.ports[cluster.leader()]["redis"]


def follower_port(cluster):
    return cluster.ports[(cluster.leader() + 1) % len(MEMBERS)]["redis"]


def leader_first(cluster, leader=Cluster.leader):
    addresses, first = cluster.addresses("etcd"), leader(cluster)
    return addresses[first:] + addresses[:first]


def triune_cache(cluster, label, values=SMALL_VALUES):
    return cache_side(label, pids_of(cluster), partial(leader_port, cluster), values)


def leader_and_follower(cluster, label):
    leader = triune_cache(cluster, label | {"server": "Triune's leader"})
    return leader, Side(label, leader.pids, cache_load(partial(follower_port, cluster), SMALL_VALUES))


def triune_orders(cluster, label):
    output(cluster.binary, "topic", "create", "bench", "--partitions=1", f"--brokers={cluster.addresses('kafka')[0]}")
    # Among so many keys, nearly every random one is new.
    return etcd_side(label, pids_of(cluster), partial(leader_first, cluster), "--workload=commit", "--keys=100000000")


def triune_queue(cluster, label):
    # The log then has its full size and reuses its segments, as on any member that has run for a while.
    return queue_side(label, Brokers(cluster.addresses("kafka"), pids_of(cluster), cluster.directory), SECONDS)


def triune_puts(cluster, label):
    return etcd_side(label, pids_of(cluster), partial(leader_first, cluster), "--workload=put")


def setbit_windows(cluster, label):
    """Returns a record for each window of one long run.

    Pauses would hide the flushes and merges that fall into them.
    """
    port, pids = leader_port(cluster), pids_of(cluster)
    fill_cache(port, *LARGE_VALUES)
    settle(pids)
    with socket.create_connection((HOST, port)) as connection:

        def window():
            began, before, device_before = time.monotonic(), usage(pids), device_bytes()
            operations = set_bits(connection, SECONDS)
            written = {"written_bytes": usage(pids).written_bytes - before.written_bytes}
            written["device_bytes"] = device_bytes() - device_before
            seconds = round(time.monotonic() - began, 3)
            log(f"setbit, {label['server']}: {written['written_bytes'] / seconds / 1e6:.2f} MB/s")
            return label | written | {"operations": operations, "window_seconds": seconds}

        # The first change of a bitmap saves all of it.
        set_bits(connection, 3)
        return [window() for _ in range(max(1, SETBIT_SECONDS // SECONDS))]


class Footprint:
    """A cluster with KEYS values. Sizes are those of its largest member."""

    def __init__(self, cluster, label):
        self.cluster, self.label = cluster, label
        fill_cache(leader_port(cluster), KEYS, 100)
        settle(pids_of(cluster))
        # The last flush follows within a second, and the allocator returns free memory within two more.
        time.sleep(3)
        self.filled = self.sizes("filled")

    def sizes(self, when):
        memory = max(proc_field(self.cluster.processes[f"m{n}"].pid, "status", "VmRSS") for n in MEMBERS) * 1024
        disk = max(stored_bytes(self.cluster.directory / f"m{n}") for n in MEMBERS)
        return {f"{when}_memory_bytes": memory, f"{when}_disk_bytes": disk}

    def crash(self):
        """Kills a follower while all keys are being overwritten. A leader's recovery would hide behind an election."""
        cluster = self.cluster
        victim = (cluster.leader() + 1) % len(MEMBERS)
        command = redis_benchmark(leader_port(cluster), "set", KEYS, 100, pipeline=16)
        load = cluster.spawn("load", [*command, "-n", "2000000000"])
        time.sleep(SECONDS)
        loaded = self.sizes("loaded")
        assert load.poll() is None, f"the load has ended:\n{cluster.log('load')}"
        # The load ends too. Otherwise a faster server would have more to catch up on.
        cluster.stop(f"m{victim}", "load")
        began = time.monotonic()
        cluster.start(victim)
        until("the member is ready", lambda: is_ready(cluster.addresses("etcd")[victim]), interval_seconds=0.01)
        ready_seconds = round(time.monotonic() - began, 3)
        log(f"footprint, {self.label['server']}: ready after {ready_seconds} s")
        settle(pids_of(cluster))
        return self.label | {"keys": KEYS} | self.filled | loaded | {"ready_seconds": ready_seconds}


def is_ready(address):
    try:
        with build_opener(ProxyHandler({})).open(f"http://{address}/readyz", timeout=10):
            return True
    except OSError:
        return False


# The peers. A Cluster without members gives them a directory and ports, and ends their processes.


def peer(start):
    @contextmanager
    def hosted():
        with Cluster(proxied=False) as host, contextmanager(start)(host) as side:
            yield side

    return [hosted()] if os.getenv("PEERS") != "0" else []


def label_of(product, version_text, sync):
    version = re.search(r"\d+(\.\d+)+", version_text)[0]
    return {"server": f"{product} {version}", "variant": "", "sync": sync}


def redis(host, values=SMALL_VALUES):
    port = start_redis(host)
    label = label_of("Redis", output(install.redis() / "redis-server", "--version"), "the primary")
    yield cache_side(label, pids_of(host), lambda: port, values)


def postgres(host):
    with Postgres([next(host.free_ports) for _ in MEMBERS], ["synchronous_standby_names = 'ANY 1 (*)'"]) as servers:
        standbys = "SELECT 1 FROM pg_stat_replication WHERE sync_state = 'quorum'"
        until("both standbys follow", lambda: len(servers.sql(standbys)) == 2)
        servers.sql(ORDER_TABLES)
        label = label_of("PostgreSQL", servers.run("postgres", "--version"), "the primary and a standby")
        yield Side(label, servers.pids(), partial(pgbench, servers))


def kafka(host):
    ports = [(ports["kafka"], ports["peer"]) for ports in host.ports]
    for number in MEMBERS:
        host.spawn(f"kafka{number}", kafka_broker(host.directory, number, ports))
    brokers = Brokers(host.addresses("kafka"), pids_of(host), host.directory)
    [jar] = install.kafka().glob("kafka-clients-*.jar")
    yield queue_side(label_of("Kafka", jar.name, "none"), brokers, STEADY_SECONDS)


def etcd(host):
    for member in MEMBERS:
        start_etcd(host, member)
    host.until("all members serve", lambda: all(map(is_ready, host.addresses("etcd"))))
    label = label_of("etcd", output(install.etcd() / "etcd", "--version"), "a quorum")
    yield etcd_side(label, pids_of(host), partial(leader_first, host, etcd_leader), "--workload=put")


# The loads.


def cache_side(label, pids, port, values):
    fill_cache(port(), *values)
    settle(pids)
    return Side(label, pids, cache_load(port, values))


def cache_load(port, values):
    rates = {}

    def load(work, seconds):
        # redis-benchmark has no time limit, so the previous run's rate gives the number of requests.
        batch = work.clients * work.pipeline
        requests = batch * max(1, round(rates.get(work, work.rate_guess) * seconds / batch))
        command = redis_benchmark(port(), work.name, *values, work.clients, work.pipeline)
        report = output(*command, "-n", requests, *work.words)
        stats = dict(zip(*(json.loads(f"[{line}]") for line in report.splitlines()[-2:])))
        rates[work] = float(stats["rps"])
        return Run(requests, rates[work], float(stats["p50_latency_ms"]), float(stats["p99_latency_ms"]))

    return load


def set_bits(connection, seconds):
    """Sends 200 SETBIT a second to the large values in turn, and returns their number."""
    began, count = time.monotonic(), 200 * seconds
    for number in range(count):
        # The values are ASCII, so setting the first bit of a byte changes it.
        offset = 8 * random.randrange(LARGE_VALUES.value_bytes)
        connection.sendall(b"SETBIT key:%012d %d 1\r\n" % (number % LARGE_VALUES.keys, offset))
        assert (reply := connection.recv(256)).startswith(b":"), reply
        time.sleep(max(0, began + (number + 1) / 200 - time.monotonic()))
    return count


def etcd_side(label, pids, endpoints, *flags):
    # With the same seed, each run would overwrite the keys of the one before.
    seeds = itertools.count(1)

    def load(clients, seconds):
        run_flags = [f"--clients={clients}", f"--duration={seconds}s", "--warmup=0", f"--seed={next(seeds)}"]
        report = etcd_load(endpoints(), *run_flags, *flags)
        assert not report["errors"], f"requests to {label['server']} failed: {report['errors']}"
        latency_us = report["latency_us"]
        return Run(report["ops"], round(report["ops_per_second"]), latency_us["p50"] / 1e3, latency_us["p99"] / 1e3)

    return Side(label, pids, load)


def pgbench(servers, clients, seconds):
    flags = ["-n", "-Mprepared", f"-c{clients}", f"-j{min(clients, 2)}", f"-T{seconds}", "--log", "-f-"]
    report = servers.run("pgbench", *flags, f"-Dvalue={random.randbytes(128).hex()}", servers.url, input=ORDER)
    latencies_ms = []
    for file in servers.directory.glob("pgbench_log.*"):
        latencies_ms += (int(line.split()[2]) / 1e3 for line in file.read_text().splitlines())
        file.unlink()
    latencies_ms.sort()
    count, rate = len(latencies_ms), float(re.search(r"tps = ([\d.]+)", report)[1])
    return Run(count, round(rate), latencies_ms[count // 2], latencies_ms[count * 99 // 100])


def queue_side(label, brokers, steady_seconds):
    topic = Topic(brokers)

    def load(size, seconds):
        report = topic.produce(LARGE, size, seconds)
        return Run(report["acknowledged"], report["rate"], report["p50"], report["p99"])

    def produce_and_replace():
        report = topic.produce(LARGE, 1024, 5)
        topic.replace()
        return report

    warm_up({label["server"]: produce_and_replace}, steady_seconds)
    return Side(label, brokers.pids, load, topic.replace)


def describe_machine():
    file_system = output("findmnt", "-no", "FSTYPE", "--target", tempfile.gettempdir()).split()[-1]
    if file_system == "tmpfs":
        sys.exit(f"{tempfile.gettempdir()} is in memory, where a sync costs nothing; set TMPDIR to a disk")
    return f"{len(os.sched_getaffinity(0))} cores, {file_system}, {time.strftime('%F')}, runs of {SECONDS} s"


def main(arguments):
    rows = dict(set=row_set, get=row_get, distant=row_distant, large=row_large, keys=row_keys, follower=row_follower)
    rows |= dict(order=row_order, produce=row_produce, put=row_put, archive=row_archive)
    rows |= dict(setbit=row_setbit, footprint=row_footprint)
    if set(arguments) - {*rows, "report"}:
        sys.exit(__doc__)
    if "distant" in arguments and not os.getenv("TRIUNE_OLD"):
        sys.exit("the row `distant` has nothing to compare with; set TRIUNE_OLD to a second binary")
    if os.getenv("PEERS") == "0" and not os.getenv("TRIUNE_OLD"):
        sys.exit("PEERS=0 leaves nothing to compare with; set TRIUNE_OLD to a second binary")
    out = Path(os.getenv("OUT") or tempfile.mkdtemp(prefix="triune-bench."))
    out.mkdir(parents=True, exist_ok=True)
    file = out / "runs.jsonl"
    records = list(map(json.loads, file.read_text().splitlines())) if file.exists() else []
    try:
        for row in filter(rows.get, arguments or rows):
            context = {"row": row, "machine": describe_machine()}
            records = [old for old in records if old["row"] != row] + [context | new for new in rows[row]()]
            records.sort(key=lambda record: list(rows).index(record["row"]))
            file.write_text("".join(json.dumps(record) + "\n" for record in records))
    finally:
        # A run that fails or is interrupted still reports the rows that it has finished.
        durable_report.report(records, out)
        log(f"the runs and the plots are in {out}")


if __name__ == "__main__":
    main(sys.argv[1:])
