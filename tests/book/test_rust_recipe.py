"""Black-box tests of docs/recipes/rust.md. They are `long`, because the first compiles the service's dependencies."""

import os
import shlex
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from http import HTTPStatus
from http.client import HTTPConnection, HTTPException

import pytest
import redis

from book.test_pages import page, run
from support import HOST, ROOT
from support.processes import output

pytestmark = pytest.mark.long

EXAMPLE = ROOT / "examples/rust"
STOCK = 150
ORDERS = range(200)


@pytest.fixture(scope="module")
def shop_binary():
    output("cargo", "build", "--quiet", "--locked", cwd=EXAMPLE)
    return EXAMPLE / os.getenv("CARGO_TARGET_DIR", "target") / "debug/shop"


def test_page(binary, shop_binary, tmp_path):
    # The session has no network, so its `cargo build` cannot be real.
    build = f"cargo() {{ mkdir -p target/debug && ln -s {shlex.quote(str(shop_binary))} target/debug; }}\n"
    status = run(build + page("docs/recipes/rust.md"), tmp_path, binary, {})
    assert status == 0, (tmp_path / "stderr").read_text()[-2000:]


def test_each_unit_is_sold_once(cluster, shop_binary, ports):
    """Every order goes to two processes concurrently. One is killed, and then the other's member, the leader."""
    cluster.start_all()
    leader = cluster.leader()
    follower = (leader + 1) % len(cluster.members)
    urls = [f"redis://{address}" for address in cluster.addresses("redis")]
    triune = redis.Redis.from_url(urls[follower], decode_responses=True)
    triune.execute_command("KV.PUT", "stock/tea", STOCK)
    shop_ports = {member: next(ports) for member in (leader, follower)}

    def start_shop(member):
        cluster.spawn(f"shop-{member}", [shop_binary, f"{HOST}:{shop_ports[member]}"], env={"REDIS_URL": urls[member]})

    def place(member, order):
        return cluster.until(f"order {order} has an outcome", lambda: try_order(shop_ports[member], order))

    for member in shop_ports:
        start_shop(member)
    with ThreadPoolExecutor(8) as pool:
        requests = {order: [pool.submit(place, member, order) for member in shop_ports] for order in ORDERS}
        requests[30][0].result()
        cluster.stop(f"shop-{follower}")
        start_shop(follower)
        requests[70][0].result()
        cluster.stop(f"m{leader}")
        cluster.start(leader)
    cluster.await_ready()

    outcomes = {order: {request.result() for request in pair} for order, pair in requests.items()}
    placed = [order for order in ORDERS if outcomes[order] == {HTTPStatus.OK}]
    sold_out = [order for order in ORDERS if outcomes[order] == {HTTPStatus.CONFLICT}]
    assert (len(placed), len(sold_out)) == (STOCK, len(ORDERS) - STOCK)
    assert [order for order in ORDERS if triune.execute_command("KV.GET", f"order/{order}")] == placed
    assert triune.execute_command("KV.GET", "stock/tea") == "0"
    assert triune.zscore("bestsellers", "tea") == STOCK
    keys = output("kcat", "-b", cluster.addresses("kafka")[follower], "-C", "-t", "orders", "-e", "-q", "-f", "%k\n")
    assert sorted(map(int, keys.split())) == placed


def try_order(port, order):
    """Returns the status, or None if the request must be repeated."""
    with suppress(OSError, HTTPException), closing(HTTPConnection(HOST, port, timeout=60)) as connection:
        connection.request("PUT", f"/items/tea/orders/{order}")
        status = connection.getresponse().status
        return None if status == HTTPStatus.SERVICE_UNAVAILABLE else status
