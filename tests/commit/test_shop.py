"""A shop bills each order exactly once, and none of its programs handles a duplicate.

redis-py, go-redis and ioredis place three quarters of the orders, with their default retries, through a proxy that
loses one reply in twenty. After an error, a program sends the same transaction again: go-redis and ioredis do not
repeat a MULTI whose last reply is lost. The other orders are SQL transactions. Meanwhile members and consumers are
killed, and PostgreSQL fails over after cancelled commits.

1. Each order of a Redis client gets the position of its event as its reply, and has one key and one parcel.
2. Each order that exists has one event, and no other event exists.
3. Each order that exists has one invoice in Triune and one in PostgreSQL, and no other invoice exists.
"""

import itertools
import queue
import sys
import time
from collections import Counter
from contextlib import suppress
from pathlib import Path

import psycopg
import pytest

from clients.redis.programs import IOREDIS
from commit.lossy_proxy import LossyProxy
from commit.stores import FLAGS, Stores, cancel_hanging_commits, connect_application
from support import install
from support.cluster import MEMBERS, background
from support.processes import output

PROGRAMS = Path(__file__).with_name("shop")
PARTITIONS = 4
SQL_CONNECTIONS = 4
ROUND_SECONDS = 4
SCHEMA = """
    CREATE TABLE orders (id text PRIMARY KEY);
    CREATE TABLE inbox (id uuid PRIMARY KEY);
    CREATE TABLE invoices (order_id text);
"""


@pytest.fixture
def clients():
    """The command of each program that places orders."""
    go_redis = install.once(
        f"redis-clients/go-redis-{install.GO_REDIS_VERSION}", lambda it: install.go_get(it, install.GO_REDIS)
    )
    modules = install.once(f"redis-clients/{IOREDIS.replace('@', '-')}", lambda it: install.npm(it, IOREDIS))
    return {
        "redis-py": (sys.executable, PROGRAMS / "orders.py"),
        "go-redis": install.go_program(go_redis, PROGRAMS / "orders.go"),
        "ioredis": install.node_program(modules, PROGRAMS / "orders.js"),
    }


class Shop:
    def __init__(self, cluster, postgres, proxy, clients):
        self.cluster, self.postgres, self.proxy, self.clients = cluster, postgres, proxy, list(clients)
        self.stores = Stores(cluster, postgres)
        self.stores.create_topic("orders", PARTITIONS)
        self.turns = enumerate(itertools.cycle([*clients, "sql"]))
        self.sent_to_redis, self.for_sql = [], queue.Queue()
        # The SQL orders whose commit has succeeded, with and without the standby.
        self.acknowledged, self.cancelled = set(), set()
        for name, command in clients.items():
            cluster.spawn(name, [*command, str(proxy.port)])
        for _ in range(SQL_CONNECTIONS):
            background(self.place_sql_orders)
        self.start_billing()

    def start_billing(self):
        brokers = ",".join(self.cluster.addresses("kafka"))
        for group, address in ("triune", str(self.proxy.port)), ("postgres", self.postgres.url):
            command = sys.executable, PROGRAMS / "billing.py", group, brokers, str(PARTITIONS), address
            self.cluster.spawn(f"billing-{group}", command)

    def place_sql_orders(self):
        """An order whose connection breaks is not repeated. Only the table says whether it exists."""
        sql, warnings = None, []
        for order in iter(self.for_sql.get, None):
            while not sql or sql.closed:
                try:
                    sql = connect_application(self.postgres)
                    sql.add_notice_handler(warnings.append)
                except psycopg.OperationalError:
                    time.sleep(0.1)
            warnings.clear()
            with suppress(psycopg.OperationalError):
                with sql.transaction():
                    sql.execute("INSERT INTO orders VALUES (%s)", [order])
                    sql.execute("SELECT triune.publish('orders', %s, %s)", [order, order])
                (self.cancelled if warnings else self.acknowledged).add(order)
            self.for_sql.task_done()

    def send(self, count):
        """Deals orders to the clients at an even pace."""
        began = time.monotonic()
        for sent, (number, client) in enumerate(itertools.islice(self.turns, count)):
            time.sleep(max(0, began + ROUND_SECONDS * sent / count - time.monotonic()))
            order = f"{client}-{number}"
            if client == "sql":
                self.for_sql.put(order)
            else:
                self.sent_to_redis.append(order)
                self.cluster.processes[client].stdin.write(f"{order}\n".encode())

    def replies(self):
        return "".join((self.cluster.directory / f"{name}.out").read_text() for name in self.clients).splitlines()

    def run_round(self, count, fault):
        print(f"{count} orders, and {fault.__name__}", flush=True)
        sender = background(self.send, count)
        time.sleep(ROUND_SECONDS / 4)
        fault()
        sender.join()
        self.cluster.await_ready()
        self.cluster.until("the Redis clients are served", lambda: len(self.replies()) >= len(self.sent_to_redis))
        self.cluster.until("the SQL clients are served", lambda: not self.for_sql.unfinished_tasks)

    def kill_the_leader(self):
        self.cluster.inject("kill", [self.cluster.leader()], 2)

    def kill_the_leader_of_a_data_group(self):
        self.cluster.inject("kill", [self.cluster.leader(self.cluster.random.choice(self.cluster.data_group_ids))], 2)

    def kill_all_members(self):
        self.cluster.inject("kill", list(MEMBERS), 0.3)

    def kill_the_consumers_and_replay_into_the_inbox(self):
        self.cluster.stop("billing-triune", "billing-postgres")
        self.stores.triune("consumer-group reset postgres orders --to=earliest")
        self.start_billing()

    def fail_over_after_cancelled_commits(self):
        earlier = len(self.cancelled)
        self.postgres.kill(self.postgres.ports[1])

        def cancel():
            cancel_hanging_commits(self.postgres)
            return len(self.cancelled) >= earlier + SQL_CONNECTIONS

        self.cluster.until("some commits are cancelled", cancel)
        # The source gets the time to read them.
        time.sleep(0.5)
        self.postgres.fail_over(is_standby_down=True)

    def check(self):
        stores = self.stores
        stores.redis.connection_pool.disconnect()
        stores.catch_up()
        assert self.postgres.sql("SELECT reason FROM triune.rejected") == []
        rows = {order for [order] in self.postgres.sql("SELECT id FROM orders")}
        assert self.acknowledged <= rows
        assert self.cancelled - rows, "no failover has lost a cancelled commit"
        keys = stores.etcdctl("get", "order/", "--prefix", "--keys-only").split()
        assert_once("keys", [key.removeprefix("order/") for key in keys], self.sent_to_redis)
        assert set(stores.redis.mget(f"parcels:{order}" for order in self.sent_to_redis)) == {b"1"}

        orders = [*self.sent_to_redis, *rows]
        events = output("kcat", "-Ceq", "-b", stores.kafka(), "-t", "orders", "-f", "%s %p %o\n").splitlines()
        assert_once("events", [event.split()[0] for event in events], orders)
        assert_once("replies", self.replies(), [it for it in events if not it.startswith("sql")])

        def has_no_lag(group):
            offsets = (stores.redis.execute_command("MQ.OFFSET", group, "orders", it) for it in range(PARTITIONS))
            return sum(offsets) == len(events)

        self.cluster.until("all events are billed", lambda: has_no_lag("triune") and has_no_lag("postgres"))
        in_triune = Counter({order.decode(): int(count) for order, count in stores.redis.hgetall("invoices").items()})
        assert_once("invoices in Triune", in_triune.elements(), orders)
        assert_once("invoices in PostgreSQL", [order for [order] in self.postgres.sql("TABLE invoices")], orders)

        repeated = {name: self.cluster.log(name).count("sent again") for name in self.clients}
        print(f"{len(orders)} orders were billed once; {len(self.cancelled - rows)} cancelled commits were lost")
        print(f"{self.proxy.dropped} of {self.proxy.replies} replies were lost; the libraries gave up: {repeated}")


def assert_once(what, found, expected):
    found, expected = Counter(found), Counter(expected)
    missing, surplus = list(expected - found), list(found - expected)
    assert not missing + surplus, f"{what}: {missing[:10]} are missing, and {surplus[:10]} are surplus"


@pytest.mark.case("long", txns=10_000)
def test_each_order_is_billed_once(new_cluster, new_postgres, enter, clients, txns):
    postgres = new_postgres("fsync = off", standbys=1)
    cluster = new_cluster(FLAGS, proxied=False)
    postgres.sql(SCHEMA)
    cluster.add_source(postgres)
    cluster.start_all(data_groups=2)
    cluster.spread_slots()
    shop = Shop(cluster, postgres, enter(LossyProxy(cluster, drops=lambda number: number % 20 == 19)), clients)
    faults = [
        shop.kill_the_leader,
        shop.fail_over_after_cancelled_commits,
        shop.kill_the_leader_of_a_data_group,
        shop.kill_the_consumers_and_replay_into_the_inbox,
        shop.kill_all_members,
        shop.fail_over_after_cancelled_commits,
        shop.kill_the_leader,
        shop.kill_the_leader_of_a_data_group,
    ]
    for fault in faults:
        shop.run_round(txns // len(faults), fault)
    shop.check()
