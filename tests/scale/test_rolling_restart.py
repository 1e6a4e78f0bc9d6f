"""A rolling restart of a large cache under load sends no snapshot, and changes the leader only once."""

import json
import time
from concurrent.futures import ThreadPoolExecutor
from threading import Event

import pytest

from support import effort
from support.cluster import MEMBERS, TIMEOUT_SECONDS
from support.redis_client import connect
from support.servers import fill_cache

WRITES_PER_SECOND, WRITERS = 1000, 8
# Each member stays down until it has missed this many writes, each of which is a log entry of its own.
MISSED_WRITES = 12_000


@pytest.mark.timed
@pytest.mark.case("long", keys=effort(1_000_000, 5_000_000))
def test_a_rolling_restart_sends_no_snapshot(cluster, keys):
    cluster.flags.append("--maxmemory=2GiB")
    cluster.start_all()
    leader = cluster.leader()
    fill_cache(cluster.ports[leader]["redis"], keys, 100)
    term = term_of(cluster, leader)

    for member in sorted(MEMBERS, key=lambda member: member == leader):
        other = (member + 1) % len(MEMBERS)
        is_over = Event()
        with ThreadPoolExecutor(WRITERS) as pool:
            url = f"redis://{cluster.addresses('redis')[other]}"
            writers = [pool.submit(count_up, url, is_over) for _ in range(WRITERS)]
            try:
                restart(cluster, member, connect(url))
            finally:
                is_over.set()
        assert all(writer.result() for writer in writers)

    for member in MEMBERS:
        assert "stored a snapshot" not in cluster.log(f"m{member}")
        assert term_of(cluster, member) == term + 1, "the only change of leader is the transfer at its shutdown"


def restart(cluster, member, client):
    process = cluster.processes.pop(f"m{member}")
    process.terminate()
    assert process.wait(TIMEOUT_SECONDS) == 0
    enough = client.incr("count") + MISSED_WRITES
    cluster.until("it has missed enough writes", lambda: int(client.get("count")) >= enough)

    began = time.monotonic()
    cluster.start(member)
    cluster.await_ready()
    print(f"m{member} is ready after {time.monotonic() - began:.1f} s")


def count_up(url, is_over):
    """Writes at a steady rate, and returns how often. Any error fails the test."""
    client, began, count = connect(url), time.monotonic(), 0
    while not is_over.wait(max(0, began + count * WRITERS / WRITES_PER_SECOND - time.monotonic())):
        client.incr("count")
        count += 1
    return count


def term_of(cluster, member):
    [group] = json.loads(cluster.page(member, "/groups"))
    return group["term"]
