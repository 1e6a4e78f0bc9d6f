"""The application: records each order as a row, a cache entry and an event. Prints the number of each new order."""

import argparse
import asyncio
import itertools
import os
import signal
import time

import aetcd
import kafka
import redis

HOST = "127.0.0.1"
TOPIC = "orders"


class OneTransaction:
    """Triune: the three writes are one request."""

    def __init__(self, options):
        self.etcd = Etcd(options.etcd)

    async def place(self, key, value, after_first_write):
        writes = [key, f".triune/cache/0/{key}", f".triune/mq/{TOPIC}//{key}"]
        is_new = await self.etcd.put_unless_exists(key, writes, value)
        after_first_write()
        return is_new


class ThreeWrites:
    """etcd, Redis and Kafka: one request to each."""

    def __init__(self, options):
        self.etcd = Etcd(options.etcd)
        self.cache = connect_cache(options.redis)
        self.events = kafka.KafkaProducer(bootstrap_servers=brokers(options.kafka))

    async def place(self, key, value, after_first_write):
        is_new = await self.etcd.put_unless_exists(key, [key], value)
        after_first_write()
        if is_new:
            self.cache.set(key, value)
            self.events.send(TOPIC, key=key.encode(), value=value).get()
        return is_new


class Etcd:
    """An etcd client that retries on the next member when a call fails."""

    def __init__(self, ports):
        self.clients = itertools.cycle([aetcd.Client(HOST, port, timeout=10) for port in ports])
        self.client = next(self.clients)

    async def put_unless_exists(self, guard, keys, value):
        """The compare makes a retry safe: if the first attempt was applied, the second does nothing."""
        ops = self.client.transactions
        compares = [ops.create(guard.encode()) == 0]
        puts = [ops.put(key.encode(), value) for key in keys]
        succeeded, _ = await self.call(lambda client: client.transaction(compares, puts, []))
        return succeeded

    async def call(self, request):
        deadline = time.monotonic() + 60
        while True:
            try:
                return await request(self.client)
            except (aetcd.ConnectionFailedError, aetcd.ConnectionTimeoutError):
                if time.monotonic() > deadline:
                    raise
                self.client = next(self.clients)
                await asyncio.sleep(0.1)


def connect_cache(ports):
    """A Redis client takes one address, so try the members in turn."""
    for port in ports:
        client = redis.Redis(HOST, port, retry=None)
        try:
            client.ping()
            return client
        except redis.ConnectionError:
            continue
    raise ConnectionError(f"no Redis server answers on the ports {ports}")


def brokers(ports):
    return [f"{HOST}:{port}" for port in ports]


async def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("variant", choices=["triune", "separate"])
    parser.add_argument("--orders", type=int, default=100)
    parser.add_argument("--crash-at", type=int, metavar="ORDER", help="kill -9 after this order's first write")
    parser.add_argument("--etcd", type=int, nargs="+", metavar="PORT", default=[2379, 2479, 2579])
    parser.add_argument("--redis", type=int, nargs="+", metavar="PORT", default=[6379])
    parser.add_argument("--kafka", type=int, nargs="+", metavar="PORT", default=[9092])
    options = parser.parse_args()

    def crash_if_requested():
        if number == options.crash_at:
            os.kill(os.getpid(), signal.SIGKILL)

    shop = OneTransaction(options) if options.variant == "triune" else ThreeWrites(options)
    for number in range(1, options.orders + 1):
        if await shop.place(f"order/{number}", f"paid {number} EUR".encode(), crash_if_requested):
            print(number, flush=True)


if __name__ == "__main__":
    asyncio.run(main())
