"""Black-box tests of the recipes in docs/recipes, with the servers of examples/shop.

All recipes are the same shop: GET /orders/ID reads through the cache, and POST /orders/ID/pay commits the row, the
invalidation, the job and the event, or rolls them back above a limit. The job sets `shipped`. The consumer group
`billing` adds each event's amount to the key `revenue`.

The commands come from the page's section "Install and start". Its first block installs, and each line of its second is
a process. At the end the processes start again, as the users of the section "Before production". The section "Test it"
runs each recipe's own tests.

The recipe for Rust is another shop, without PostgreSQL. Only its excerpts are checked here: see test_rust_recipe.py.
"""

import os
import re
import shutil
import subprocess
import sys
import textwrap
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from urllib.error import HTTPError
from urllib.request import Request

import psycopg
import pytest
import redis
from servers import HOST, HTTP, MEMBERS, REPOSITORY, Servers, is_listening, wait_until

pytestmark = pytest.mark.long


@dataclass
class Recipe:
    cache_database: int
    cache_key: str
    topics: tuple = ("orders",)


RECIPES = {
    "django": Recipe(8, ":1:order:{}"),
    "spring": Recipe(0, "order::{}", topics=("orders", "shipping")),
    "go": Recipe(8, "order:{}"),
    "node": Recipe(8, "order:{}"),
}
CARD_LIMIT = 1000
# Every tenth order is above the limit.
AMOUNTS = {order: order + (CARD_LIMIT if order % 10 == 5 else 0) for order in range(1, 91)}
PAID = [order for order, amount in AMOUNTS.items() if amount <= CARD_LIMIT]
# Triggers in the application's database. They see what no client can: whether the calls are in the row's own
# transaction.
PROBES = """
CREATE FUNCTION check_calls() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
    ASSERT (SELECT count(*) FROM triune.pending) = 3, 'a payment commits with three calls';
    RETURN NULL;
END $$;
CREATE CONSTRAINT TRIGGER check_calls AFTER UPDATE ON orders INITIALLY DEFERRED
    FOR EACH ROW WHEN (NEW.paid AND NOT OLD.paid) EXECUTE FUNCTION check_calls();

-- A rollback does not undo a sequence.
CREATE SEQUENCE attempts;
CREATE FUNCTION fail_once() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
    ASSERT nextval('attempts') > 1, 'the first job fails, and must run again';
    RETURN NULL;
END $$;
CREATE TRIGGER fail_once AFTER UPDATE ON orders FOR EACH ROW WHEN (NEW.shipped) EXECUTE FUNCTION fail_once();
"""
# Delays a plain read of an order after it has taken its snapshot, so that a payment can overtake it.
SLOW_READS = """
CREATE FUNCTION delay_read() RETURNS boolean LANGUAGE plpgsql AS $$ BEGIN
    PERFORM pg_sleep(random()) WHERE current_query() NOT LIKE '%UPDATE%';
    RETURN true;
END $$;
ALTER TABLE orders RENAME TO order_rows;
CREATE VIEW orders AS SELECT * FROM order_rows WHERE (SELECT delay_read());
"""
# The start of an application's test file.
SUITE = """
import os
from kafka import KafkaProducer
from redis import Redis

def use(addresses):
    assert Redis.from_url(addresses["REDIS_URL"]).incr("runs") == 1
    producer = KafkaProducer(bootstrap_servers=addresses["KAFKA_BOOTSTRAP_SERVERS"])
    assert producer.send("runs", b"one").get(30).offset == 0

"""
RACED_ORDERS = range(1, 121)
INVALIDATION_WINDOW_SECONDS = 10


@pytest.mark.parametrize("name", [*RECIPES, "rust"])
def test_excerpts(name):
    """Each block that is not for a shell must be a verbatim part of the file that the page has linked last."""
    page, example = (REPOSITORY / f"docs/recipes/{name}.md").read_text(), REPOSITORY / "examples" / name
    excerpts = 0
    for block in re.finditer(r"^```(\w+)\n(.*?)^```$", page, re.M | re.S):
        if block[1] in ("sh", "console"):
            continue
        path = re.findall(rf"\]\(\.\./\.\./examples/{example.name}/(.*?)\)", page[: block.start()])[-1]
        source = (example / path).read_text()
        indented = (textwrap.indent(block[2], indent * depth) for indent in ("  ", "\t") for depth in range(7))
        assert any(excerpt in source for excerpt in indented), f"{path} does not contain:\n{block[2]}"
        excerpts += 1
    assert excerpts, "the page shows no code"


def expect(what, expected, found):
    assert found == expected, f"{what}: expected {expected}, found {found}"


class Run:
    def __init__(self, servers, recipe, example):
        self.servers = servers
        self.recipe = recipe
        self.example = example
        self.port = 8000 + servers.offset
        self.database = psycopg.connect(autocommit=True)
        self.state = servers.redis()
        self.cache = servers.redis(recipe.cache_database)

        (servers.dir / "bin").mkdir()
        (servers.dir / "bin/triune").symlink_to(servers.binary)
        os.environ["PATH"] = f"{servers.dir}/bin:{os.environ['PATH']}"
        redis_url = f"redis://{HOST}:{servers.ports('redis')[0]}"
        os.environ.update(PORT=str(self.port), REDIS_URL=redis_url, KAFKA_BOOTSTRAP_SERVERS=servers.brokers())

    def check(self, install, commands):
        self.install(install)
        for number in range(len(commands)):
            self.start(commands, number)
        self.database.execute(PROBES)
        for order, amount in AMOUNTS.items():
            self.database.execute("INSERT INTO orders (id, amount) VALUES (%s, %s)", [order, amount])
            expect(f"order {order}", (200, "new"), self.call("GET", f"/orders/{order}"))
        wait_until("all orders are cached", lambda: self.cached() == list(AMOUNTS))

        self.pay(range(1, 31))
        wait_until("the consumer has begun", self.revenue)
        self.pay(range(31, 61))
        # The page starts the consumer last.
        consumer = len(commands) - 1
        self.servers.kill(f"process-{consumer}")
        print(f"killed the consumer at a revenue of {self.revenue()}")
        self.start(commands, consumer)
        self.pay(range(61, 71))
        billed = sum(AMOUNTS[order] for order in PAID if order < 71)
        wait_until("the consumer has caught up", lambda: self.revenue() >= billed)
        expect("revenue", billed, self.revenue())
        # A kill rarely hits the moment that redelivers an event. But only its guard tells a running consumer of this
        # reset, so a recipe without one fails.
        reset = self.state.pipeline().delete("revenue")
        for partition in range(3):
            reset.execute_command("MQ.COMMIT", "billing", "orders", partition, 0)
        reset.execute()
        self.pay(range(71, 91))
        self.audit()

    def audit(self):
        self.state.execute_command("SOURCE.WAIT", "shop", 20_000)
        expect("rejected calls", [], self.column("SELECT reason FROM triune.rejected"))
        expect("paid rows", PAID, self.column("SELECT id FROM orders WHERE paid ORDER BY id"))
        expect("cache entries", [order for order in AMOUNTS if order not in PAID], self.cached())
        expect("order 1", (200, "paid"), self.call("GET", "/orders/1"))
        expect("events", len(PAID), len(self.triune("consume", "orders").splitlines()))
        wait_until("the jobs have run", lambda: set(PAID) <= set(self.shipped()))
        wait_until("the consumer has passed all events", lambda: self.consumed() == len(PAID))
        expect("shipped rows", PAID, self.shipped())
        expect("revenue", sum(AMOUNTS[order] for order in PAID), self.revenue())
        print(f"{len(PAID)} rows, invalidations, jobs and events; revenue {self.revenue()}")
        print(f"{len(AMOUNTS) - len(PAID)} rollbacks without an effect")

    def check_races(self):
        self.database.execute("INSERT INTO orders (id, amount) SELECT generate_series(0, %s), 1", [RACED_ORDERS[-1]])
        self.database.execute(SLOW_READS)
        with ThreadPoolExecutor(4) as pool:
            races = {order: pool.submit(self.race, order) for order in RACED_ORDERS}
            races[len(races) // 2].result()
            leader = wait_until("there is a leader", self.leader)
            self.servers.kill(leader)
            self.servers.start_member(leader)
        outcomes = {order: race.result() for order, race in races.items()}
        assert "overtaken" in outcomes.values(), "no payment has overtaken a read"

        self.await_application()
        port = self.servers.ports("redis")[0]
        cache = redis.Redis(HOST, port, socket_timeout=130)
        wait_until("the application caches in database 0", lambda: cache.exists(self.recipe.cache_key.format(0)))
        cache.execute_command("SOURCE.WAIT", "shop", 120_000)
        # This time is the guarantee. A slow machine only makes it longer.
        time.sleep(2)
        stale = []
        for order, is_paid in self.database.execute("SELECT id, paid FROM order_rows ORDER BY id"):
            # Both frameworks serialize a string with its text unchanged.
            value = cache.get(self.recipe.cache_key.format(order))
            if value and (b"paid" in value) != is_paid and outcomes[order] != "too slow":
                stale.append(order)
        expect("orders whose cache entry differs from the row", [], stale)

    def race(self, order):
        """Reads and pays an order concurrently, and returns what happened to the read. A failover can fail either."""
        self.await_application()
        began = time.monotonic()
        with ThreadPoolExecutor(1) as pool:
            payment = pool.submit(self.call, "POST", f"/orders/{order}/pay")
            shown = self.call("GET", f"/orders/{order}")
            if time.monotonic() - began >= INVALIDATION_WINDOW_SECONDS:
                return "too slow"
            is_paid = payment.done() and payment.result()[0] == 200
            return "overtaken" if is_paid and shown == (200, "new") else "not overtaken"

    def await_application(self):
        wait_until("the application reaches the cache", lambda: self.call("GET", "/orders/0")[0] == 200)

    def leader(self):
        return next((name for name, role in self.servers.roles().items() if role == "leader"), None)

    def check_with_logins(self, add_users, commands):
        for number in range(len(commands)):
            self.servers.kill(f"process-{number}")
        self.require_logins()
        password = subprocess.check_output(["bash", "-euc", add_users], text=True).partition("password: ")[2].strip()
        redis_url = os.environ["REDIS_URL"].replace("//", f"//app:{password}@")
        os.environ.update(
            REDIS_URL=redis_url, KAFKA_USER="app", KAFKA_PASSWORD=password, SPRING_PROFILES_ACTIVE="login"
        )
        for number in range(len(commands)):
            self.start(commands, number)

        self.state = redis.Redis.from_url(redis_url)
        before = self.revenue()
        self.database.execute("INSERT INTO orders (id, amount) VALUES (100, 7)")
        expect("the order", (200, "new"), self.call("GET", "/orders/100"))
        expect("the payment", 200, self.call("POST", "/orders/100/pay")[0])
        self.state.execute_command("SOURCE.WAIT", "shop", 20_000)
        expect("rejected calls", [], self.column("SELECT reason FROM triune.rejected"))
        expect("the order", (200, "paid"), self.call("GET", "/orders/100"))
        wait_until("the job has run", lambda: 100 in self.shipped())
        wait_until("the event is billed", lambda: self.revenue() == before + 7)
        expect("denied requests", [], [line for line in self.servers.triune("audit").splitlines() if "denied" in line])
        print("the page's users have the permissions that they need")

    def require_logins(self):
        """Restarts the cluster with authentication. From then on, `triune` logs in as root."""
        password_file = self.servers.dir / "root-password"
        password_file.write_text("secret")
        endpoint = f"{HOST}:{self.servers.ports('etcd')[0]}"
        os.environ.update(
            TRIUNE_ROOT_PASSWORD_FILE=str(password_file), TRIUNE_USER="root:secret", TRIUNE_ENDPOINTS=endpoint
        )
        for name in MEMBERS:
            self.servers.kill(name)
            self.servers.start_member(name)
        list_users = ["triune", "user", "list"]
        wait_until("root exists", lambda: b"root" in subprocess.run(list_users, capture_output=True).stdout)

    def install(self, script):
        for topic in self.recipe.topics:
            self.triune("topic", "create", topic, "--partitions=3")
        # Drizzle numbers the migrations that it generates, so those of an earlier run must go.
        shutil.rmtree(self.example / "drizzle", ignore_errors=True)
        process = self.servers.spawn("install", ["bash", "-euc", script], cwd=self.example)
        expect("the exit status of the installation", 0, process.wait())

    def start(self, commands, number):
        self.servers.spawn(f"process-{number}", ["bash", "-c", commands[number].removesuffix(" &")], cwd=self.example)
        wait_until("the application listens", lambda: is_listening(self.port))

    def pay(self, orders):
        for order in orders:
            expect(f"payment {order}", 200 if order in PAID else 402, self.call("POST", f"/orders/{order}/pay")[0])

    def call(self, method, path):
        try:
            with HTTP.open(Request(f"http://{HOST}:{self.port}{path}", method=method), timeout=120) as reply:
                return reply.status, reply.read().decode()
        except HTTPError as error:
            return error.code, error.read().decode()

    def cached(self):
        return [order for order in AMOUNTS if self.cache.exists(self.recipe.cache_key.format(order))]

    def shipped(self):
        return self.column("SELECT id FROM orders WHERE shipped ORDER BY id")

    def revenue(self):
        return int(self.state.get("revenue") or 0)

    def consumed(self):
        rows = map(str.split, self.triune("consumer-group", "describe", "billing").splitlines())
        return sum(int(row[2]) for row in rows if row[:1] == ["orders"])

    def column(self, query):
        return [value for (value,) in self.database.execute(query)]

    def triune(self, *arguments):
        return self.servers.triune(*arguments, "--brokers", self.servers.brokers())


def code_blocks(path, heading, language="sh"):
    """Returns a page's blocks from a heading on."""
    page = (REPOSITORY / path).read_text()
    return re.findall(rf"^```{language}\n(.*?)^```$", page[page.index(heading) :], re.M | re.S)


def shell_blocks(name):
    return code_blocks(f"docs/recipes/{name}.md", "## Install and start")


def shell(script, directory, **variables):
    """Runs a script without the addresses of any cluster, and returns its exit status and output."""
    inherited = {name: value for name, value in os.environ.items() if not name.startswith(("REDIS_", "KAFKA_"))}
    output = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True}
    result = subprocess.run(["bash", "-euc", script], cwd=directory, env=inherited | variables, timeout=900, **output)
    return result.returncode, result.stdout


def succeed(script, directory, **variables):
    status, output = shell(script, directory, **variables)
    assert status == 0, f"{script}\n{output[-4000:]}"


# The example's servers change the environment and the signal handlers.
@pytest.mark.isolated
@pytest.mark.usefixtures("binary", "postgres_bin", "go_bin")
@pytest.mark.parametrize("name", RECIPES)
def test_recipe(name):
    example = REPOSITORY / "examples" / name
    install, start, _, add_users = shell_blocks(name)
    with Servers(int(os.environ.get("PORT_OFFSET", 22000))) as servers:
        servers.start()
        run = Run(servers, RECIPES[name], example)
        run.check(install, start.splitlines())
        run.check_with_logins(add_users, start.splitlines())


@pytest.mark.isolated
@pytest.mark.usefixtures("binary", "postgres_bin")
@pytest.mark.parametrize("name", ["django", "spring"])
def test_stock_cache_keeps_no_stale_value(name):
    """Readers race with writers while the leader is killed. The frameworks' caches know nothing of fill tokens."""
    install, start, *_ = shell_blocks(name)
    os.environ["CACHE_DATABASE"] = "0"
    with Servers(int(os.environ.get("PORT_OFFSET", 22000))) as servers:
        servers.start()
        run = Run(servers, RECIPES[name], REPOSITORY / "examples" / name)
        run.install(install)
        # The page starts the web server first.
        run.start(start.splitlines(), 0)
        run.check_races()


@pytest.mark.isolated
@pytest.mark.usefixtures("binary", "postgres_bin", "go_bin")
@pytest.mark.parametrize("name", RECIPES)
def test_own_tests(name):
    example = REPOSITORY / "examples" / name
    install, _, tests, _ = shell_blocks(name)
    unit, integration = tests.splitlines()
    with Servers(int(os.environ.get("PORT_OFFSET", 22000))) as servers:
        servers.start()
        Run(servers, RECIPES[name], example).install(install)
        succeed(unit, example)
        succeed(integration, example)
        # A second cluster cannot read a database that the first run has left behind.
        assert not psycopg.connect().execute("SELECT 1 FROM pg_database WHERE datname = 'test_shop'").fetchall()

        # The integration test skips itself without Triune. This shows that it has run.
        status, output = shell(re.sub(r'--source "[^"]*"', "", integration), example)
        assert status != 0, output
        assert "REJECTED" in output


def test_testing_page(binary, tmp_path):
    """Runs a suite that needs Redis and Kafka with the page's commands, and with its fixture."""
    page = "docs/using/testing.md"
    (tmp_path / "triune").symlink_to(binary)
    path = os.pathsep.join([str(tmp_path), os.path.dirname(sys.executable), os.environ["PATH"]])
    suite = tmp_path / "test_suite.py"

    suite.write_text(SUITE + "def test():\n    use(os.environ)\n")
    succeed(code_blocks(page, "# Testing")[0].splitlines()[0], tmp_path, PATH=path)

    suite.write_text(SUITE + "def test():\n    assert Redis.from_url(os.environ['CELERY_BROKER_URL']).ping()\n")
    succeed(code_blocks(page, "## Environment variables")[0], tmp_path, PATH=path)

    suite.write_text(SUITE + "def test(addresses):\n    use(addresses)\n")
    (tmp_path / "conftest.py").write_text(code_blocks(page, "## From a test fixture", "python")[0])
    succeed("pytest", tmp_path, PATH=path)


@pytest.mark.usefixtures("binary", "postgres_bin")
def test_shop():
    subprocess.run([REPOSITORY / "examples/shop/run", "--check"], check=True)
