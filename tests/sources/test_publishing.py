"""The two ways of the book's page "Publishing rows", as it prints them."""

import json
import re

import pytest

from sources.source import book_block, on_each_version

PAGE = "using/publishing-rows.md"
ORDERS = "CREATE TABLE orders (id int PRIMARY KEY, state text)"
CHANGES = ["UPDATE orders SET state = 'paid'", "UPDATE orders SET id = 43", "DELETE FROM orders"]
JAVA = ["java", "-Xmx512m", "-XX:TieredStopAtLevel=1", "-Dorg.slf4j.simpleLogger.defaultLogLevel=warn"]


def parsed(records):
    return [(json.loads(key), None if value == "NULL" else json.loads(value)) for key, _, value in records]


@on_each_version("gate")
def test_trigger(app, source):
    source.create_topic("orders")
    app.run(ORDERS, book_block(PAGE, "CREATE FUNCTION"), "INSERT INTO orders VALUES (42, 'new')", *CHANGES)
    source.await_source()
    assert parsed(source.records("orders")) == [
        (42, {"id": 42, "state": "new"}),
        (42, {"id": 42, "state": "paid"}),
        (42, None),
        (43, {"id": 43, "state": "paid"}),
        (43, None),
    ]


@pytest.mark.long
@pytest.mark.parametrize("postgres_version", ["system", "18"])
def test_debezium(debezium, start_servers):
    servers = start_servers("wal_level = logical")
    cluster = servers.cluster
    servers.run("postgres", "CREATE ROLE debezium LOGIN REPLICATION")
    servers.run("postgres", "CREATE DATABASE shop OWNER debezium")
    servers.run("debezium", f"{ORDERS}; INSERT INTO orders VALUES (42, 'new')", "shop")
    # Only the ports and the paths differ from the page.
    replacements = {
        r"127.0.0.1:9092": servers.broker,
        r":8083": f":{next(cluster.free_ports)}",
        r"=5432": f"={servers.postgres.ports[0]}",
        r"=plugins": f"={debezium}/plugins",
        r"=offsets": f"={cluster.directory}/offsets",
    }
    files = [cluster.directory / name for name in ("worker.properties", "shop.properties")]
    for file in files:
        text = book_block(PAGE, f"# {file.name}")
        file.write_text(re.sub("|".join(replacements), lambda match: replacements[match[0]], text))
    worker = "org.apache.kafka.connect.cli.ConnectStandalone"
    cluster.spawn("connect", [*JAVA, "-cp", f"{debezium}/connect/*", worker, *files])
    streams = "SELECT 1 FROM pg_stat_replication WHERE state = 'streaming'"
    cluster.until("Debezium streams", lambda: servers.run("postgres", streams))
    for change in CHANGES:
        servers.run("debezium", change, "shop")

    def changes():
        records = parsed(servers.records("shop.public.orders"))
        return [(key["id"], value and (value["op"], value["after"])) for key, value in records]

    cluster.until("the topic exists", lambda: "shop.public.orders" in servers.triune("topic", "list"))
    cluster.until("the topic is complete", lambda: (43, None) in changes())
    # The sort keeps the order of each key.
    assert sorted(changes(), key=lambda change: change[0]) == [
        (42, ("r", {"id": 42, "state": "new"})),
        (42, ("u", {"id": 42, "state": "paid"})),
        (42, ("d", None)),
        (42, None),
        (43, ("c", {"id": 43, "state": "paid"})),
        (43, ("d", None)),
        (43, None),
    ]
