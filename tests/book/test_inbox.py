"""Runs the code of docs/recipes/inbox.md, and the SQL of the book's section on erasure, as they are printed."""

import os
import sys
from collections.abc import Iterator
from contextlib import contextmanager

import psycopg
import pytest
from servers import Servers, wait_until

from book.test_recipes import code_blocks

# The example's servers change the environment and the signal handlers.
pytestmark = [pytest.mark.long, pytest.mark.isolated, pytest.mark.usefixtures("binary", "postgres_bin")]

PAGE = "docs/recipes/inbox.md"


@contextmanager
def shop() -> Iterator[tuple[Servers, psycopg.Connection]]:
    with Servers(int(os.environ.get("PORT_OFFSET", 22000))) as servers:
        servers.start()
        with psycopg.connect(autocommit=True) as database:
            database.execute(servers.triune("source", "sql", "postgres"))
            yield servers, database


def count(database: psycopg.Connection, rows: str) -> int:
    return int(database.execute(f"SELECT count(*) FROM {rows}").fetchall()[0][0])


def test_each_order_is_billed_once() -> None:
    create, clean_up = code_blocks(PAGE, "## Create the table", "sql")
    consumer = [sys.executable, "-c", code_blocks(PAGE, "## Consume", "python")[0]]
    with shop() as (servers, database):
        os.environ["KAFKA_BOOTSTRAP_SERVERS"] = servers.brokers()
        servers.triune("topic", "create", "orders", "--partitions=1", "--brokers", servers.brokers())
        triune = servers.redis()
        database.execute(create)
        database.execute("""SELECT triune.publish('orders', n, '{"amount":5}') FROM generate_series(1, 20) AS n""")
        servers.spawn("consumer", consumer)
        wait_until("the orders are billed", lambda: count(database, "invoices") >= 20)
        servers.kill("consumer")

        # Every record is delivered again. The last order also arrives at two offsets, because its id is forgotten.
        triune.execute_command("MQ.COMMIT", "billing", "orders", 0, 0)
        for _ in range(2):
            triune.execute_command("TXN.EXEC", 3, "TXN.ONCE", "21", 600, 4, "MQ.PRODUCE", "orders", 21, '{"amount":5}')
            triune.execute_command("TXN.FORGET", "21")
        servers.spawn("consumer", consumer)
        wait_until("all records are read", lambda: triune.execute_command("MQ.OFFSET", "billing", "orders", 0) == 22)
        invoices = database.execute("SELECT order_id, amount FROM invoices ORDER BY order_id").fetchall()
        assert invoices == [(order, 5) for order in range(1, 22)]

        database.execute(
            "UPDATE billing_inbox SET received_at = now() - interval '31 days' "
            "WHERE id IN (SELECT id FROM billing_inbox LIMIT 8)"
        )
        database.execute(clean_up)
        assert count(database, "billing_inbox") == 13


def test_erasure_removes_the_calls_of_one_customer() -> None:
    (erase,) = code_blocks("docs/operating/disk-space.md", "### Erase a person's data", "sql")
    with shop() as (servers, database):
        triune = servers.redis()
        triune.set("jobs", "not a list")
        for address in ("ada@example.org", "bob@example.org"):
            for call in ("triune.put('customer', %s::text)", "triune.redis(0, 'LPUSH', 'jobs', %s::text)"):
                database.execute(f"SELECT {call}", [f"to {address}"])
                triune.execute_command("SOURCE.WAIT", "shop", 20_000)
        wait_until("the calls are settled", lambda: count(database, "triune.calls") == 0)

        def copies(address: bytes) -> list[bool]:
            rows = f"AS copy WHERE strpos(copy::text, '{address.hex()}') > 0"
            return [count(database, f"triune.{table} {rows}") > 0 for table in ("applied", "rejected")]

        assert copies(b"ada@example.org") == [True, True]
        database.execute(erase)
        assert copies(b"ada@example.org") == [False, False]
        assert copies(b"bob@example.org") == [True, True]
