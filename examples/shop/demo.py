"""Runs a shop on PostgreSQL and three members, and serves a page on which you kill the application and the leader."""

import argparse
import json
import os
import subprocess
import sys
import threading
import time
from contextlib import suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from urllib.request import Request

import kafka
import psycopg
import redis

from servers import HOST, HTTP, Servers, is_listening, wait_until

HERE = Path(__file__).resolve().parent
DOWN_SECONDS = 3


class Shop:
    """Handles the buttons, and reads each store with its own client."""

    def __init__(self, servers):
        self.servers = servers
        self.acting = threading.Lock()
        self.stories = {}  # what was done to each order; all else on the page comes from the stores
        self.events = []
        with psycopg.connect() as database:
            database.execute(servers.triune("source", "sql", "postgres"))
            database.execute("CREATE TABLE orders (id serial PRIMARY KEY, state text NOT NULL)")
        servers.triune("topic", "create", "orders", "--partitions=1", "--brokers", servers.brokers())
        threading.Thread(target=self._read_events, daemon=True).start()
        self._start_application()

    def order(self):
        self._place("placed")

    def kill_before_commit(self):
        self._kill_application("before")

    def kill_after_commit(self):
        self._kill_application("after")

    def kill_leader(self):
        leaders = wait_until("a leader", lambda: [name for name, role in self.servers.roles().items() if role == "leader"])
        self.servers.kill(leaders[0])
        self._place(f"placed just after the leader {leaders[0]} was killed")
        time.sleep(DOWN_SECONDS)
        self.servers.start_member(leaders[0])
        wait_until("the member is back", lambda: self.servers.roles()[leaders[0]] != "down")

    def orders(self):
        orders = sorted(self.stories, reverse=True)
        with psycopg.connect() as database:
            rows = dict(database.execute("SELECT id, state FROM orders").fetchall())
        with self.servers.redis() as client, client.pipeline() as multi:
            multi.lrange("jobs", 0, -1).lrange("jobs:done", 0, -1)
            for order in orders:
                multi.get(f"order:{order}")
            waiting, done, *entries = multi.execute()
        return [
            {
                "order": order,
                "story": self.stories[order],
                "row": [rows[order]] if order in rows else [],
                "cache": [entry] if entry else [],
                "job": ["waiting"] * waiting.count(str(order)) + ["done"] * done.count(str(order)),
                "event": [f"{event.value.decode()} at {event.offset}" for event in self.events if int(event.key) == order],
            }
            for order, entry in zip(orders, entries)
        ]

    def processes(self):
        return {"application": "running" if self.application.poll() is None else "down", **self.servers.roles()}

    def _place(self, story, crash=""):
        print(crash, file=self.application.stdin, flush=True)
        self.stories[int(self.application.stdout.readline())] = story

    def _kill_application(self, moment):
        self._place(f"application killed just {moment} COMMIT", crash=moment)
        self.application.wait()
        time.sleep(DOWN_SECONDS)
        self._start_application()

    def _start_application(self):
        command = [sys.executable, HERE / "app.py", *map(str, self.servers.ports("redis"))]
        self.application = self.servers.spawn("app", command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)

    def _read_events(self):
        consumer = kafka.KafkaConsumer(bootstrap_servers=self.servers.brokers().split(","), auto_offset_reset="earliest")
        consumer.assign([kafka.TopicPartition("orders", 0)])
        for event in consumer:
            self.events.append(event)


BUTTONS = {
    "/order": Shop.order,
    "/kill-before-commit": Shop.kill_before_commit,
    "/kill-after-commit": Shop.kill_after_commit,
    "/kill-leader": Shop.kill_leader,
}


class Page(BaseHTTPRequestHandler):
    def do_GET(self):
        if self.path == "/":
            self._reply((HERE / "index.html").read_text(), "text/html; charset=utf-8")
        elif self.path == "/processes":
            self._reply(json.dumps(self.server.shop.processes()))
        elif self.path == "/orders":
            try:
                self._reply(json.dumps(self.server.shop.orders()))
            except redis.RedisError:
                self._reply("null")  # The member was killed during the read, or has no leader yet.
        else:
            self.send_error(404)

    def do_POST(self):
        if self.path not in BUTTONS:
            self.send_error(404)
            return
        with self.server.shop.acting:
            BUTTONS[self.path](self.server.shop)
        self._reply("null")

    def _reply(self, body, content_type="application/json"):
        with suppress(ConnectionError):
            self.send_response(200)
            self.send_header("Content-Type", content_type)
            self.end_headers()
            self.wfile.write(body.encode())

    def log_message(self, *_):
        pass


def check(address):
    """Presses each button, and requires that the page shows all four things once for each order that was committed."""

    def call(path, method="GET"):
        with HTTP.open(Request(address + path, method=method)) as reply:
            return json.load(reply)

    def shown():
        return [[order[store] for store in ("row", "cache", "job", "event")] for order in reversed(call("/orders") or [])]

    expected = []
    committed = 0
    for button in [*BUTTONS, "/kill-leader", "/order"]:
        call(button, "POST")
        if button == "/kill-before-commit":
            expected.append([[], [], [], []])
        else:
            expected.append([["shipped"], ["shipped"], ["done"], [f"OrderPaid at {committed}"]])
            committed += 1
        wait_until(f"the page shows {expected}", lambda: shown() == expected)
        print(f"{button}: {expected[-1]}")


def main():
    parser = argparse.ArgumentParser(prog="examples/shop/run", description=__doc__)
    parser.add_argument("--check", action="store_true", help="press each button, check what the page shows, and exit")
    options = parser.parse_args()
    offset = int(os.environ.get("PORT_OFFSET", 21000))
    port = 8000 + offset
    if is_listening(port):
        sys.exit(f"port {port} is in use; set PORT_OFFSET to another number than {offset}")

    with Servers(offset) as servers, ThreadingHTTPServer((HOST, port), Page) as page:
        print("starting PostgreSQL, three members and the shop")
        servers.start()
        page.shop = Shop(servers)
        threading.Thread(target=page.serve_forever, daemon=True).start()
        try:
            if options.check:
                check(f"http://{HOST}:{port}")
            else:
                print(f"open http://{HOST}:{port} in a browser; Ctrl-C stops everything and deletes the data")
                threading.Event().wait()
        finally:
            page.shutdown()
            # A handler that is still running would start a process after the cleanup.
            page.shop.acting.acquire()


if __name__ == "__main__":
    try:
        main()
    except KeyboardInterrupt:
        sys.exit(130)
