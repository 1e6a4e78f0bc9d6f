"""A write in the sharded database takes effect once, whichever other member crashes.

Five members have syncs of 10 ms. All clients are redis-py with its defaults, which silently repeats a command whose
connection is closed. They use m0, while each of the others is killed and restarted.

1. Each increment counts once, alone or in a transaction across groups.
2. Each job is popped once, whether by BRPOP, in a transaction or by a script.
3. m0 closes no connection.
"""

import itertools
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
import redis

from support import HOST

SIZE, CLIENTS, SYNC_MS = 5, 25, 10
DOWN_SECONDS = 3

POPS = [
    lambda client, key: (client.brpop([key], timeout=1) or [None])[-1],
    lambda client, key: client.pipeline().lindex(key, -1).ltrim(key, 0, -2).execute()[0],
    lambda client, key: client.eval("return redis.call('RPOP', KEYS[1])", 1, key),
]


def run_client(port, number, rounds, stopped):
    """Each client has keys of its own, so it knows every reply in advance."""
    pop, jobs = POPS[number % len(POPS)], f"jobs:{number}"
    with redis.Redis(HOST, port) as client:
        for count in itertools.takewhile(lambda _: not stopped.is_set(), itertools.count(1)):
            assert client.incr(f"count:{number}") == count, "an increment has counted twice"
            assert client.lpush(jobs, count) == 1, "a job is doubled"
            assert pop(client, jobs) == b"%d" % count, "a job is lost"
            counts = client.pipeline().incr(f"left:{number}").incr(f"right:{number}").execute()
            assert counts == [count, count], "a transaction has counted twice"
            rounds[number] = count


@pytest.mark.case("long", faults=SIZE - 1)
def test_a_write_takes_effect_once_whichever_other_member_crashes(new_cluster, faults):
    cluster = new_cluster(["--disk=slow"], proxied=False, size=SIZE)
    cluster.start_all(data_groups=SIZE)
    cluster.spread_slots()
    for member in range(SIZE):
        (cluster.data_dir(member) / "sync-delay-ms").write_text(str(SYNC_MS))

    rounds, stopped = [0] * CLIENTS, threading.Event()
    with ThreadPoolExecutor(CLIENTS) as pool:
        clients = [pool.submit(run_client, cluster.ports[0]["redis"], n, rounds, stopped) for n in range(CLIENTS)]

        def await_progress():
            before = list(rounds)

            def has_progressed():
                for client in filter(lambda client: client.done(), clients):
                    client.result()
                return all(now > then + 1 for now, then in zip(rounds, before))

            cluster.until("all clients have made progress", has_progressed)

        try:
            await_progress()
            for fault in range(faults):
                cluster.inject("kill", [1 + fault % (SIZE - 1)], DOWN_SECONDS)
                cluster.await_ready()
                await_progress()
        finally:
            stopped.set()
    for client in clients:
        client.result()
    assert cluster.metric(0, 'triune_redis_closed_total{reason="unknown_outcome"}') == 0
