"""Three processes of `examples/axum`, each with an embedded member, are killed in turn while they take orders.

etcdctl, redis-cli and kcat then read the stores. TRIUNE_ORDERS names the example's binary; without it, the test builds
one.
"""

import itertools
import json
import os
import random
import signal
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from http.client import HTTPConnection, HTTPException
from threading import Event

import pytest

from support import HOST, ROOT, install
from support.cluster import MEMBERS
from support.processes import output

CUSTOMERS = 4
ORDERS_PER_PHASE = 100


class Shop:
    def __init__(self, cluster, binary):
        self.cluster = cluster
        self.binary = binary
        self.http_ports = [next(cluster.free_ports) for _ in MEMBERS]
        self.numbers = itertools.count(1)
        self.acknowledged = set()
        self.is_closed = Event()

    def start(self, member):
        cluster = self.cluster
        settings = {
            "node.name": f"m{member}",
            "node.data_dir": cluster.data_dir(member),
            "node.initial_cluster": ",".join(f"m{n}={addr}" for n, addr in enumerate(cluster.addresses("peer"))),
            # A kill also loses what was not synced.
            "storage.disk": "lossy",
        }
        settings |= {f"{port}.addr": cluster.addresses(port)[member] for port in ("etcd", "redis", "kafka")}
        config = cluster.directory / f"m{member}.toml"
        config.write_text("".join(f'{key} = "{value}"\n' for key, value in settings.items()))
        cluster.spawn(f"m{member}", [self.binary, config, f"{HOST}:{self.http_ports[member]}"])

    def status(self, member, method, path, body=None):
        """Returns the HTTP status, or None without a response."""
        with suppress(OSError, HTTPException), closing(HTTPConnection(HOST, self.http_ports[member], 30)) as http:
            http.request(method, path, body and json.dumps(body), {"content-type": "application/json"})
            return http.getresponse().status

    def await_ready(self):
        self.cluster.until("all serve", lambda: all(self.status(n, "GET", "/triune/readyz") == 200 for n in MEMBERS))

    def order_until_closed(self):
        """Sends each order twice. The reads race with its transaction and its job, and fill the cache."""
        while not self.is_closed.is_set():
            number = next(self.numbers)
            path = f"/orders/{number}"
            self.status(random.choice(MEMBERS), "GET", f"/orders/{number + 1}")
            for member in random.sample(MEMBERS, 2):
                status = self.status(member, "PUT", path, {"cents": number})
                assert status in (201, 503, 504, None), f"PUT {path}: {status}"
                if status == 201:
                    self.acknowledged.add(number)
                    assert self.status(random.choice(MEMBERS), "GET", path) in (200, 503, None), f"GET {path}"
            time.sleep(0.02)

    def await_orders(self):
        goal = len(self.acknowledged) + ORDERS_PER_PHASE
        self.cluster.until("orders are acknowledged", lambda: len(self.acknowledged) >= goal)

    def read(self, prefix, member=0):
        endpoint = self.cluster.addresses("etcd")[member]
        lines = output(install.etcd() / "etcdctl", f"--endpoints={endpoint}", "get", "--prefix", prefix).splitlines()
        return {key.removeprefix(prefix): json.loads(value) for key, value in zip(lines[::2], lines[1::2])}

    def await_accounting(self, member):
        """Waits until a leader counts more orders."""
        before = self.read("total/", member)
        self.cluster.until("the revenue grows", lambda: self.read("total/", member) != before)


def check_stores(shop):
    cluster = shop.cluster
    cluster.until("all orders are shipped", lambda: all(order["shipped"] for order in shop.read("order/").values()))
    rows = {int(number): order for number, order in shop.read("order/").items()}
    assert shop.acknowledged <= rows.keys()

    events = output("kcat", "-b", cluster.addresses("kafka")[1], "-t", "orders", "-C", "-e", "-q").splitlines()
    assert sorted(json.loads(event)["id"] for event in events) == sorted(rows)

    numbers = range(1, next(shop.numbers) + 1)
    # The repeated PING keeps the empty lines of missing keys from being stripped.
    commands = "\n".join(["PING", *(f"GET order:{number}" for number in numbers), "PING"])
    lines = output("redis-cli", "-p", cluster.ports[2]["redis"], input=commands).splitlines()[1:-1]
    cached = {number: json.loads(line) for number, line in zip(numbers, lines, strict=True) if line}
    assert any(cached.values())
    assert cached == {number: rows.get(number) for number in cached}

    # An order costs as many cents as its number.
    cluster.until("all orders are counted", lambda: shop.read("total/")["revenue"] >= sum(rows))
    assert shop.read("total/") == {"revenue": sum(rows)}
    print(f"{len(shop.acknowledged)} acknowledged; {len(rows)} rows, {len(events)} events, {len(cached)} cache entries")


@pytest.fixture
def orders_binary():
    install.programs("kcat", "redis-cli")
    if binary := os.getenv("TRIUNE_ORDERS"):
        return binary
    output("cargo", "build", "--quiet", "--package=orders", cwd=ROOT)
    return ROOT / os.getenv("CARGO_TARGET_DIR", "target") / "debug/orders"


@pytest.mark.case("long", faults=6)
def test_each_acknowledged_order_has_one_event(cluster, orders_binary, faults):
    shop = Shop(cluster, orders_binary)
    for member in MEMBERS:
        shop.start(member)
    shop.await_ready()
    with ThreadPoolExecutor(CUSTOMERS) as pool:
        customers = [pool.submit(shop.order_until_closed) for _ in range(CUSTOMERS)]
        try:
            for victim in itertools.islice(itertools.cycle(MEMBERS), faults):
                shop.await_orders()
                cluster.stop(f"m{victim}")
                shop.await_orders()
                shop.await_accounting((victim + 1) % len(MEMBERS))
                shop.start(victim)
                shop.await_ready()
        finally:
            shop.is_closed.set()
            for customer in customers:
                customer.result()
    check_stores(shop)

    for process in cluster.processes.values():
        process.send_signal(signal.SIGINT)
    cluster.until("all have shut down", lambda: all(it.poll() == 0 for it in cluster.processes.values()))
