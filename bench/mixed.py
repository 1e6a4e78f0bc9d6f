"""Measures how much a Kafka producer delays the small writes of the other two stores: python -m bench mixed [ROW...]

    row    records
    idle   none
    paced  20 MB/s
    full   as many as the cluster takes, with 4 MiB in flight
    deep   the same with 16 MiB in flight

Triune is three members with default settings, which sync on a quorum. The records have 1 KiB, and come from the four
producers of `kafka`. Meanwhile, 100 SET and 100 puts a second arrive at a steady rate, however long the earlier
ones take. All load goes to the leader. With two binaries, the clusters take turns (A-B-B-A).

    ROUNDS        runs of each side (5)      TRIUNE      the binary (a release build)
    SECONDS_EACH  the length of a run (5)    TRIUNE_OLD  a second binary to compare with
    FOLLOWER      1 sends SET and put to a follower (0)
    CLOUD         1 gives each member a cloud's disk, and adds 1 ms to the round trip between members (0)

It prints a Markdown table. It needs cc, kcat, librdkafka-dev, 20 GB of disk for each binary, and a quiet machine with
TMPDIR on the disk that you want to measure.
"""

import asyncio
import json
import os
import sys
import time
from collections import namedtuple
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from statistics import median, quantiles

from support import HOST
from support.binary import triune_binary
from support.brokers import LARGE, Brokers, Load, Topic, install_load
from support.cloud import benchmark_cluster
from support.cluster import MEMBERS
from support.processes import in_turn, log, output, stored_bytes
from support.servers import pids_of, settle

ROUNDS, SECONDS = int(os.getenv("ROUNDS", 5)), int(os.getenv("SECONDS_EACH", 5))
WRITES_PER_SECOND, RECORD_BYTES = 100, 1024
# The producers connect and warm up in this time, and run for as long again after the small writes.
LEAD_SECONDS = 1
STORED_BYTES_MAX = 16 * 10**9

Records = namedtuple("Records", "load options")
ROWS = {
    "idle": None,
    "paced": Records(LARGE, [f"-p{20_000_000 // RECORD_BYTES}"]),
    "full": Records(LARGE, []),
    "deep": Records(Load(4 * LARGE.in_flight, LARGE.linger_ms), []),
}
Run = namedtuple("Run", "set_p50 set_p99 put_p50 put_p99 mb_per_second cpu_us")


class Side:
    def __init__(self, cluster):
        self.cluster = cluster
        self.brokers = Brokers(cluster.addresses("kafka"), pids_of(cluster), cluster.directory)
        self.topic = Topic(self.brokers)
        # The log then has its full size and reuses its segments, as on any member that has run for a while.
        self.topic.produce(LARGE, RECORD_BYTES, 0, "-n800000")

    def measure(self, records):
        # Freeing much space stalls some disks for seconds, so it is rare.
        if stored_bytes(self.cluster.directory) > STORED_BYTES_MAX:
            self.topic.delete()
            self.topic.create()
        settle(self.brokers.pids)
        member = (self.cluster.leader() + (os.getenv("FOLLOWER") == "1")) % len(MEMBERS)
        with ThreadPoolExecutor() as pool:
            producers = pool.submit(self.produce, records)
            time.sleep(LEAD_SECONDS)
            puts = pool.submit(put_latencies_ms, self.cluster.addresses("etcd")[member])
            sets = asyncio.run(set_latencies_ms(self.cluster.ports[member]["redis"]))
            return Run(*sets, *puts.result(), *producers.result())

    def produce(self, records):
        """Returns the MB a second, and the servers' CPU time for a record."""
        if not records:
            return 0, 0
        report = self.topic.produce(records.load, RECORD_BYTES, SECONDS + LEAD_SECONDS, *records.options)
        return report["rate"] * RECORD_BYTES / 1e6, report["server_us"]


def put_latencies_ms(address):
    """Returns the median and the 99th percentile."""
    flags = [f"--endpoints={address}", f"--rate={WRITES_PER_SECOND}", f"--duration={SECONDS}s", "--warmup=0", "--json"]
    report = json.loads(output(triune_binary(), "bench", "etcd", *flags))
    assert not report["errors"], f"puts failed: {report['errors']}"
    return report["latency_us"]["p50"] / 1e3, report["latency_us"]["p99"] / 1e3


async def set_latencies_ms(port):
    """Returns the median and the 99th percentile. Each SET takes an idle connection, or opens one."""
    idle, began = [], time.monotonic()

    async def timed_set(number):
        await asyncio.sleep(began + number / WRITES_PER_SECOND - time.monotonic())
        reader, writer = idle.pop() if idle else await asyncio.open_connection(HOST, port)
        sent_at = time.monotonic()
        writer.write(b"SET key:%d %s\r\n" % (number, 64 * b"v"))
        reply = await reader.readline()
        assert reply == b"+OK\r\n", reply
        idle.append((reader, writer))
        return 1000 * (time.monotonic() - sent_at)

    latencies = await asyncio.gather(*map(timed_set, range(SECONDS * WRITES_PER_SECOND)))
    for _, writer in idle:
        writer.close()
    return median(latencies), quantiles(latencies, n=100, method="inclusive")[-1]


def print_line(row, name, runs):
    middle = Run(*map(median, zip(*runs)))
    cells = [row, name, f"{middle.set_p50:.1f} / {middle.set_p99:.1f}", f"{middle.put_p50:.1f} / {middle.put_p99:.1f}"]
    cells += [f"{middle.mb_per_second:.0f}", f"{middle.cpu_us:.1f}"] if ROWS[row] else ["", ""]
    print(f"| {' | '.join(cells)} |", flush=True)


def main(rows):
    if set(rows) - set(ROWS):
        sys.exit(__doc__)
    install_load()
    binaries = {"Triune": triune_binary(), "old Triune": os.getenv("TRIUNE_OLD")}
    with ExitStack() as stack:
        sides = {}
        for name in filter(binaries.get, binaries):
            cluster = stack.enter_context(benchmark_cluster())
            cluster.binary = binaries[name]
            cluster.start_all()
            sides[name] = Side(cluster)

        print("| records | server | `SET` p50 / p99 in ms | put p50 / p99 in ms | MB/s | CPU for a record in µs |")
        print("|--|--|--:|--:|--:|--:|")
        for row in rows or ROWS:
            runs = {name: [] for name in sides}
            for _, name in in_turn(sides, ROUNDS):
                runs[name].append(sides[name].measure(ROWS[row]))
                log(f"{row}, {name}: " + ", ".join(f"{k} {v:.1f}" for k, v in runs[name][-1]._asdict().items()))
            for name in sides:
                print_line(row, name, runs[name])


if __name__ == "__main__":
    main(sys.argv[1:])
