"""Measures how the cache scales with the members: python -m bench scale [MEMBERS...]

The reference is a default cluster of three, with all slots in group 0. The others spread their slots on three members,
grow, and spread them again. They have 3, 5 and 6 members unless the arguments say otherwise. One machine cannot show a
higher total rate, so this measures what limits it:

    memory  the resident memory that the keys add to the fullest member. Keys have 16 B, and values 64 B
    CPU     the CPU time of the busiest member for each SET in the whole cluster. 48 connections send pipelines of 16
            to the leaders' cluster ports. The keys of a pipeline are in one slot, as with `redis-benchmark --cluster`,
            or in any slots of that member, as with an application's cluster client
    rate    the SETs per second of that load, with keys in any slots
    plain   the CPU time of all members for a pipeline of 100 SETs in any slots, from one client on port 6379

    KEYS          the number of keys (1000000)    TRIUNE  the binary (a release build)
    SECONDS_EACH  the length of a run (5)         ROUNDS  new clusters of each size, in turn (5)

It prints a Markdown table of the medians. Each cluster takes about a minute. Use a quiet machine.
"""

import binascii
import itertools
import json
import os
import random
import selectors
import socket
import sys
import time
from collections import defaultdict, namedtuple
from contextlib import ExitStack
from statistics import median

from support import HOST
from support.cluster import SIZE, Cluster
from support.processes import in_turn, log, output, proc_field, usage
from support.servers import pids_of, redis_cli, settle

KEYS, SECONDS = int(os.getenv("KEYS", 1_000_000)), int(os.getenv("SECONDS_EACH", 5))
ROUNDS = int(os.getenv("ROUNDS", 5))
SLOTS = 16_384
CONNECTIONS, PIPELINE, PLAIN_PIPELINE = 48, 16, 100
# Each connection repeats these. Together they cover most of the keys.
PIPELINES_PER_CONNECTION = 1000
# The cache's flush is deferred by up to 5 s, and the allocator then returns free memory.
FLUSH_SECONDS = 7
OK = b"+OK\r\n"

# A range of slots, and the number of the member that owns it.
Range = namedtuple("Range", "slots member")
Layout = namedtuple("Layout", "size is_spread")
Result = namedtuple("Result", "memory_mib one_slot_us any_slots_us rate plain_ms")


def commands_by_slot():
    commands = defaultdict(list)
    for number in range(KEYS):
        key, value = b"key:%012d" % number, random.randbytes(32).hex().encode()
        commands[binascii.crc_hqx(key, 0) % SLOTS].append(
            b"*3\r\n$3\r\nSET\r\n$16\r\n%s\r\n$64\r\n%s\r\n" % (key, value)
        )
    return commands


def spread(cluster):
    cluster.admin("slots", "spread", *cluster.sharding_flags())
    await_balance(cluster)


def grow(cluster, size):
    new = [cluster.reserve_member() for _ in range(size - SIZE)]
    output(cluster.binary, "member", "set", cluster.peers(range(size)), f"--endpoints={cluster.addresses('etcd')[0]}")
    for member in new:
        cluster.join(member)
    cluster.await_ready()
    await_balance(cluster)


def await_balance(cluster):
    def is_balanced():
        found = cluster.placement()
        have_leaders = all(it["leader"] == it["voters"][0] for it in found["groups"] if it["is_data"])
        return found["is_balanced"] and have_leaders and all(it["data_groups"] for it in found["members"])

    cluster.until("the groups and their leaders are balanced", is_balanced)


def ranges_of(cluster):
    leaders = {it["group"]: it["leader"] for it in cluster.placement()["groups"]}
    ranges = []
    for it in json.loads(cluster.admin("slots", "list", "--json"))["ranges"]:
        first, last = map(int, it["slots"].split("-"))
        ranges.append(Range(range(first, last + 1), int(leaders[it["group"]].removeprefix("m"))))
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


def measure_cluster_clients(cluster, commands, is_one_slot):
    """Returns the busiest member's µs for a SET, and the rate. A member's share of the clients is that of the slots."""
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

    used_us, rate = measure_load(cluster, loads, PIPELINE)
    return max(used_us), rate


def measure_plain_client(cluster, commands):
    """Returns the ms that all members together take for one pipeline."""
    every = [command for in_slot in commands.values() for command in in_slot]
    pipelines = [b"".join(random.choices(every, k=PLAIN_PIPELINE)) for _ in range(PIPELINES_PER_CONNECTION)]
    used_us, _ = measure_load(cluster, [(cluster.ports[0]["redis"], itertools.cycle(pipelines))], PLAIN_PIPELINE)
    return sum(used_us) * PLAIN_PIPELINE / 1000


def measure_load(cluster, loads, depth):
    """Returns each member's CPU time for a SET in µs, and the SETs per second."""
    pids = pids_of(cluster)
    before, began = [usage([pid]).cpu_seconds for pid in pids], time.monotonic()
    count = send(loads, depth)
    rate = count / (time.monotonic() - began)
    settle(pids)
    used_us = [(usage([pid]).cpu_seconds - start) / count * 1e6 for pid, start in zip(pids, before)]
    log(f"{rate:,.0f} SET a second; µs for each, by member: {[round(it, 2) for it in used_us]}")
    return used_us, rate


def send(loads, depth):
    """Each connection has one pipeline of `depth` commands in flight. Returns the number of commands."""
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
                assert (OK * depth).startswith(replies), replies
                if len(replies) < len(OK) * depth:
                    continue
                count += depth
                replies.clear()
                if time.monotonic() < end:
                    connection.sendall(next(pipelines))
                else:
                    selector.unregister(connection)
    return count


def measure(commands, size, is_spread):
    """Returns the number of groups that have slots, and the `Result`."""
    log(f"{size} members, {'spread' if is_spread else 'not spread'}")
    with Cluster(proxied=False) as cluster:
        cluster.start_all()
        if is_spread:
            spread(cluster)
        if size > SIZE:
            grow(cluster, size)
            spread(cluster)
        groups = {it["group"] for it in json.loads(cluster.admin("slots", "list", "--json"))["ranges"]}
        memory_mib = measure_memory(cluster, commands) / 2**20
        one_slot_us, _ = measure_cluster_clients(cluster, commands, True)
        any_slots_us, rate = measure_cluster_clients(cluster, commands, False)
        return len(groups), Result(memory_mib, one_slot_us, any_slots_us, rate, measure_plain_client(cluster, commands))


def print_line(size, groups, result, reference):
    forms = "{:.0f} MiB", "{:.2f} µs", "{:.2f} µs", "{:,.0f}", "{:.1f} ms"
    cells = [f"{form.format(ours)}, {ours / theirs:.2f} ×" for form, ours, theirs in zip(forms, result, reference)]
    print(f"| {size} | {groups} | {' | '.join(cells)} |", flush=True)


def main(arguments):
    if not all(word.isdigit() and int(word) >= SIZE for word in arguments):
        sys.exit(__doc__)
    commands = commands_by_slot()
    layouts = [Layout(SIZE, False), *(Layout(int(size), True) for size in arguments or (3, 5, 6))]
    groups, runs = {}, defaultdict(list)
    for _, layout in in_turn(layouts, ROUNDS):
        groups[layout], result = measure(commands, *layout)
        runs[layout].append(result)
        log(", ".join(f"{name} {value:.1f}" for name, value in result._asdict().items()))
    medians = {layout: Result(*map(median, zip(*runs[layout]))) for layout in layouts}

    figures = "memory for keys | CPU for a `SET`, one slot | CPU for a `SET`, any slots | per second, any slots"
    print(f"| members | groups | {figures} | CPU for a plain pipeline of 100 |")
    print("|--:|--:|--:|--:|--:|--:|--:|")
    for layout in layouts:
        print_line(layout.size, groups[layout], medians[layout], medians[layouts[0]])


if __name__ == "__main__":
    main(sys.argv[1:])
