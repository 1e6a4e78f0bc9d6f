"""Places orders while processes are killed, then compares the three stores. Exits with 1 if they disagree."""

import argparse
import asyncio
import os
import signal
import subprocess
import sys
from pathlib import Path

import kafka

from servers import REPOSITORY, Servers
from shop import TOPIC, Etcd, brokers, connect_cache

HERE = Path(__file__).resolve().parent
ORDERS = 1000
CRASH_AT = 100
KILL_LEADER_AT = 200


def start_shop(variant, servers, *extra):
    command = [sys.executable, HERE / "shop.py", variant, f"--orders={ORDERS}", *extra]
    for store, ports in servers.ports.items():
        command += [f"--{store}", *map(str, ports)]
    return subprocess.Popen(command, stdout=subprocess.PIPE, text=True)


async def place_orders(variant, servers):
    print(f"placing {ORDERS} orders")
    with start_shop(variant, servers, f"--crash-at={CRASH_AT}") as shop:
        shop.communicate()
    if shop.returncode != -signal.SIGKILL:
        sys.exit("the application failed before its planned crash")
    print(f"killed the application after its first write for order {CRASH_AT}; restarting it")

    with start_shop(variant, servers) as shop:
        if variant == "triune":
            next((line for line in shop.stdout if int(line) >= KILL_LEADER_AT), None)
            await kill_leader(servers)
        shop.communicate()
    if shop.returncode != 0:
        sys.exit("the application failed")


async def kill_leader(servers):
    etcd = Etcd(servers.ports["etcd"])
    while not (leader := (await etcd.call(lambda client: client.status())).leader):
        await asyncio.sleep(0.1)
    servers.kill(leader.name)
    print(f"killed the leader, {leader.name}, while orders were arriving")


async def read_rows(ports):
    rows = await Etcd(ports).call(lambda client: client.get_prefix(b"order/"))
    return [(row.key, row.value) for row in rows]


def read_cache(ports):
    cache = connect_cache(ports)
    keys = cache.keys("order/*")
    return list(zip(keys, cache.mget(keys)))


def read_events(ports):
    consumer = kafka.KafkaConsumer(bootstrap_servers=brokers(ports), auto_offset_reset="earliest")
    partition = kafka.TopicPartition(TOPIC, 0)
    consumer.assign([partition])
    end = consumer.end_offsets([partition])[partition]
    events = []
    while consumer.position(partition) < end:
        events += consumer.poll(timeout_ms=1000).get(partition, [])
    consumer.close()
    return [(event.key, event.value) for event in events]


async def audit(ports):
    """Reads each store with its own client. Returns whether every order is in each of them exactly once."""
    stores = {
        "rows": await read_rows(ports["etcd"]),
        "cache entries": read_cache(ports["redis"]),
        "events": read_events(ports["kafka"]),
    }
    print(", ".join(f"{len(records)} {name}" for name, records in stores.items()))
    orders = set().union(*stores.values())
    agree = len(orders) == ORDERS
    for order in sorted(orders):
        counts = {name: records.count(order) for name, records in stores.items()}
        if set(counts.values()) != {1}:
            agree = False
            print(f"{order[0].decode()}: {counts}")
    print("the three stores agree" if agree else "the three stores DISAGREE")
    return agree


async def main():
    parser = argparse.ArgumentParser(prog="examples/order/run", description=__doc__)
    parser.add_argument("variant", choices=["triune", "separate"])
    built = [REPOSITORY / "target" / profile / "triune" for profile in ("release", "debug")]
    parser.add_argument("--binary", type=Path, default=next(filter(Path.exists, built), built[0]))
    parser.add_argument("--port-offset", type=int, default=20000, help="added to the usual ports (default: 20000)")
    options = parser.parse_args()
    with Servers(options.port_offset) as servers:
        if options.variant == "triune":
            servers.start_triune(options.binary)
        else:
            servers.start_separate()
        await place_orders(options.variant, servers)
        return 0 if await audit(servers.ports) else 1


if __name__ == "__main__":
    # gRPC would otherwise send loopback traffic to a configured HTTP proxy.
    os.environ["no_grpc_proxy"] = "127.0.0.1"
    sys.exit(asyncio.run(main()))
