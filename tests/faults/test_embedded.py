"""Three processes of `examples/axum`, each with an embedded member, are killed or deployed while they take orders.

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
from contextlib import closing, contextmanager, suppress
from http.client import HTTPConnection, HTTPException
from threading import Event

import pytest

from support import HOST, ROOT, install
from support.cluster import MEMBERS
from support.processes import output

CUSTOMERS = 4
ORDERS_PER_PHASE = 100
ORDERS_PER_RESTART = 15
# Version 2 of the example's store vetoes an order that costs more.
CENTS_MAX = 100_000


def cents_of(number):
    return number + CENTS_MAX if number % 4 == 0 else number


class Shop:
    def __init__(self, cluster, binary):
        self.cluster = cluster
        self.binary = binary
        self.http_ports = [next(cluster.free_ports) for _ in MEMBERS]
        self.numbers = itertools.count(1)
        self.acknowledged = set()
        self.vetoed = set()
        self.is_closed = Event()

    def start(self, member, version=1):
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
        env = os.environ | {"ORDERS_VERSION": str(version)}
        cluster.spawn(f"m{member}", [self.binary, config, f"{HOST}:{self.http_ports[member]}"], env=env)

    def terminate(self, member):
        process = self.cluster.processes[f"m{member}"]
        process.terminate()
        self.cluster.until(f"m{member} has shut down", lambda: process.poll() == 0)

    def get(self, member, path):
        with closing(HTTPConnection(HOST, self.http_ports[member], 30)) as http:
            http.request("GET", path)
            response = http.getresponse()
            assert response.status == 200, f"GET {path}: {response.status}"
            return response.read().decode()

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
                status = self.status(member, "PUT", path, {"cents": cents_of(number)})
                assert status in (201, 409, 503, 504, None), f"PUT {path}: {status}"
                if status == 409:
                    assert cents_of(number) > CENTS_MAX, f"PUT {path}: 409"
                    # A repeat succeeds even where the store would veto it.
                    assert number not in self.acknowledged, f"PUT {path}: 409"
                    self.vetoed.add(number)
                if status == 201:
                    self.acknowledged.add(number)
                    assert self.status(random.choice(MEMBERS), "GET", path) in (200, 503, None), f"GET {path}"
            time.sleep(0.02)

    @contextmanager
    def under_load(self):
        with ThreadPoolExecutor(CUSTOMERS) as pool:
            customers = [pool.submit(self.order_until_closed) for _ in range(CUSTOMERS)]
            try:
                yield
            finally:
                self.is_closed.set()
                for customer in customers:
                    customer.result()

    def await_orders(self, count=ORDERS_PER_PHASE):
        goal = len(self.acknowledged) + count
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

    # Each member serves these reads from its own replica.
    invoices = json.loads(shop.get(0, "/invoices"))
    assert [invoice["number"] for invoice in invoices] == list(range(1, len(rows) + 1))
    assert sorted(invoice["order"] for invoice in invoices) == sorted(rows)
    for member in MEMBERS:
        assert json.loads(shop.get(member, "/invoices")) == invoices
        assert sorted(map(int, shop.read("order/", member))) == sorted(rows)

    numbers = range(1, next(shop.numbers) + 1)
    # The repeated PING keeps the empty lines of missing keys from being stripped.
    commands = "\n".join(["PING", *(f"GET order:{number}" for number in numbers), "PING"])
    lines = output("redis-cli", "-p", cluster.ports[2]["redis"], input=commands).splitlines()[1:-1]
    cached = {number: json.loads(line) for number, line in zip(numbers, lines, strict=True) if line}
    assert any(cached.values())
    assert cached == {number: rows.get(number) for number in cached}

    revenue = sum(map(cents_of, rows))
    cluster.until("all orders are counted", lambda: shop.read("total/")["revenue"] >= revenue)
    assert shop.read("total/") == {"revenue": revenue}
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
    with shop.under_load():
        for victim in itertools.islice(itertools.cycle(MEMBERS), faults):
            shop.await_orders()
            cluster.stop(f"m{victim}")
            shop.await_orders()
            shop.await_accounting((victim + 1) % len(MEMBERS))
            shop.start(victim)
            shop.await_ready()
    check_stores(shop)
    assert not shop.vetoed

    for process in cluster.processes.values():
        process.send_signal(signal.SIGINT)
    cluster.until("all have shut down", lambda: all(it.poll() == 0 for it in cluster.processes.values()))


@pytest.mark.case("long", faults=10)
def test_rolling_deployments_lose_no_order_and_no_job(cluster, orders_binary, faults):
    """Each fault is a deployment of the other version to all processes in turn, by SIGTERM and SIGKILL alternately."""
    shop = Shop(cluster, orders_binary)
    for member in MEMBERS:
        shop.start(member)
    shop.await_ready()
    with shop.under_load():
        for deployment, member in itertools.product(range(faults), MEMBERS):
            shop.await_orders(ORDERS_PER_RESTART)
            # Four deployments give each process both signals in both versions.
            if (deployment // 2 + member) % 2:
                cluster.stop(f"m{member}")
            else:
                shop.terminate(member)
            shop.start(member, version=2 - deployment % 2)
            shop.await_ready()
        shop.await_orders(ORDERS_PER_RESTART)
    check_stores(shop)

    # Both versions have taken and shipped orders, and have disagreed about some.
    assert {invoice["issued_at"] is None for invoice in json.loads(shop.get(0, "/invoices"))} == {False, True}
    assert {"tracking_code" in order for order in shop.read("order/").values()} == {False, True}
    assert shop.vetoed & shop.acknowledged

    for member in MEMBERS:
        assert "discarded records" not in (cluster.directory / f"m{member}.out").read_text()
    broker = cluster.addresses("kafka")[0]
    topics = {topic["topic"] for topic in json.loads(output("kcat", "-b", broker, "-L", "-J"))["topics"]}
    if "dlq.shipping" in topics:
        assert not output("kcat", "-b", broker, "-t", "dlq.shipping", "-C", "-e", "-q")
