"""Measures how the cache scales with the members: python -m bench scale [MEMBERS...]

The reference is a default cluster of three, with all slots in group 0. The others have their slots spread over 24 data
groups, and have 3, 6 and 9 members unless the arguments say otherwise. One machine cannot show a higher total rate, so
this measures what limits it:

    memory  the resident memory that the keys add to the fullest member. Keys have 16 B, and values 64 B
    CPU     the CPU time of the busiest member for each SET in the whole cluster. 48 connections send pipelines of 16
            to the leaders' cluster ports. The keys of a pipeline are in one slot, as with `redis-benchmark --cluster`,
            or in any slots of that member, as with an application's cluster client

    KEYS          the number of keys (1000000)    TRIUNE  the binary (a release build)
    SECONDS_EACH  the length of a run (8)

It prints a Markdown table, and takes about 4 minutes. Use a quiet machine.
"""

import binascii
import itertools
import json
import math
import os
import random
import selectors
import socket
import sys
import time
from collections import Counter, defaultdict, namedtuple
from contextlib import ExitStack

from support import HOST
from support.cluster import SIZE, Cluster
from support.processes import log, output, proc_field, usage
from support.servers import pids_of, redis_cli, settle

KEYS, SECONDS = int(os.getenv("KEYS", 1_000_000)), int(os.getenv("SECONDS_EACH", 8))
DATA_GROUPS, SLOTS = 24, 16_384
CONNECTIONS, PIPELINE = 48, 16
# Each connection repeats these. Together they cover most of the keys.
PIPELINES_PER_CONNECTION = 1000
# The cache's flush is deferred by up to 5 s, and the allocator then returns free memory.
FLUSH_SECONDS = 7
OK = b"+OK\r\n"

# A range of slots, and the number of the member that owns it.
Range = namedtuple("Range", "slots member")
Result = namedtuple("Result", "memory_bytes one_slot_us any_slots_us")


def commands_by_slot():
    commands = defaultdict(list)
    for number in range(KEYS):
        key, value = b"key:%012d" % number, random.randbytes(32).hex().encode()
        commands[binascii.crc_hqx(key, 0) % SLOTS].append(
            b"*3\r\n$3\r\nSET\r\n$16\r\n%s\r\n$64\r\n%s\r\n" % (key, value)
        )
    return commands


def grow_and_spread(cluster, size):
    new = [cluster.reserve_member() for _ in range(size - SIZE)]
    output(cluster.binary, "member", "set", cluster.peers(range(size)), f"--endpoints={cluster.addresses('etcd')[0]}")
    for member in new:
        cluster.join(member)
    cluster.await_ready()
    cluster.spread_slots()

    def is_balanced():
        found = cluster.placement()
        # The planner does not count group 0 when it spreads the leaders.
        leaders = Counter(group["leader"] for group in found["groups"] if group["group"] != 0)
        are_even = len(leaders) == size and max(leaders.values()) <= math.ceil(DATA_GROUPS / size)
        return found["is_balanced"] and None not in leaders and are_even

    cluster.until("the groups and their leaders are balanced", is_balanced)


def ranges_of(cluster):
    ranges = []
    for it in json.loads(cluster.admin("slots", "list", "--json"))["ranges"]:
        first, last = map(int, it["slots"].split("-"))
        ranges.append(Range(range(first, last + 1), int(it["leader"].removeprefix("m"))))
    return ranges


def resident_bytes(cluster):
    settle(pids_of(cluster))
    return [proc_field(pid, "status", "VmRSS") * 1024 for pid in pids_of(cluster)]


def measure_memory(cluster, commands):
    empty = resident_bytes(cluster)
    for slots, member in ranges_of(cluster):
        text = b"".join(command for slot in slots for command in commands[slot]).decode()
        redis_cli(cluster.ports[member]["redis"], "--pipe", input=text)
    assert redis_cli(cluster.ports[0]["redis"], "dbsize") == str(KEYS), "keys are missing after the fill"
    time.sleep(FLUSH_SECONDS)
    return max(after - before for before, after in zip(empty, resident_bytes(cluster)))


def measure_cpu(cluster, commands, is_one_slot):
    """Each member gets a share of the connections that equals its share of the slots."""
    leaders = {slot: member for slots, member in ranges_of(cluster) for slot in slots}
    loads = []
    for number in range(CONNECTIONS):
        member = leaders[(2 * number + 1) * SLOTS // (2 * CONNECTIONS)]
        slots = [slot for slot, leader in leaders.items() if leader == member and commands[slot]]
        pipelines = []
        for _ in range(PIPELINES_PER_CONNECTION):
            chosen = [random.choice(slots)] * PIPELINE if is_one_slot else random.choices(slots, k=PIPELINE)
            pipelines.append(b"".join(random.choice(commands[slot]) for slot in chosen))
        loads.append((cluster.ports[member]["redis-cluster"], itertools.cycle(pipelines)))

    pids = pids_of(cluster)
    before = [usage([pid]).cpu_seconds for pid in pids]
    count = send(loads)
    settle(pids)
    used = [usage([pid]).cpu_seconds - start for pid, start in zip(pids, before)]
    log(f"{count / SECONDS:,.0f} SET a second; µs for each, by member: {[round(it / count * 1e6, 2) for it in used]}")
    return max(used) / count * 1e6


def send(loads):
    """Each connection has one pipeline in flight. Returns the number of commands."""
    count, end = 0, time.monotonic() + SECONDS
    with ExitStack() as stack:
        selector = stack.enter_context(selectors.DefaultSelector())
        for port, pipelines in loads:
            connection = stack.enter_context(socket.create_connection((HOST, port)))
            connection.sendall(next(pipelines))
            selector.register(connection, selectors.EVENT_READ, (pipelines, bytearray()))
        while selector.get_map():
            for (connection, _, _, (pipelines, replies)), _ in selector.select():
                received = connection.recv(4096)
                replies += received
                assert received, "a member has closed a connection"
                assert (OK * PIPELINE).startswith(replies), replies
                if len(replies) < len(OK) * PIPELINE:
                    continue
                count += PIPELINE
                replies.clear()
                if time.monotonic() < end:
                    connection.sendall(next(pipelines))
                else:
                    selector.unregister(connection)
    return count


def measure(commands, size, data_groups):
    log(f"{size} members, {data_groups} data groups")
    with Cluster(proxied=False) as cluster:
        cluster.start_all(data_groups)
        if data_groups:
            grow_and_spread(cluster, size)
        memory_bytes = measure_memory(cluster, commands)
        return Result(memory_bytes, measure_cpu(cluster, commands, True), measure_cpu(cluster, commands, False))


def print_line(size, data_groups, result, reference):
    figures = f"{result.memory_bytes / 2**20:.0f} MiB", f"{result.one_slot_us:.2f} µs", f"{result.any_slots_us:.2f} µs"
    cells = [f"{figure}, {ours / theirs:.2f} ×" for figure, ours, theirs in zip(figures, result, reference)]
    print(f"| {size} | {data_groups} | {' | '.join(cells)} |", flush=True)


def main(arguments):
    if not all(word.isdigit() and int(word) >= SIZE for word in arguments):
        sys.exit(__doc__)
    commands = commands_by_slot()
    reference = measure(commands, SIZE, 0)
    print("| members | data groups | memory for keys | CPU for a `SET`, one slot | CPU for a `SET`, any slots |")
    print("|--:|--:|--:|--:|--:|")
    print_line(SIZE, 0, reference, reference)
    for size in map(int, arguments or (3, 6, 9)):
        print_line(size, DATA_GROUPS, measure(commands, size, DATA_GROUPS), reference)


if __name__ == "__main__":
    main(sys.argv[1:])
