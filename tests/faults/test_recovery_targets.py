"""What disaster recovery costs in requests, time and writes, for a primary and a standby of three members on MinIO.

Each test prints its measurements before it checks them. To compare with an earlier binary, set TRIUNE and pass `-s`.
"""

import os
import threading
import time
import uuid
from collections import Counter
from contextlib import closing
from itertools import pairwise

import pytest

from faults.archive_workload import commit, names_in_all_stores
from support.redis_client import connect

pytestmark = [pytest.mark.long, pytest.mark.timed]

# The list prices of S3 Standard.
DOLLARS_PER_MILLION = {"PUT": 5, "LIST": 5, "GET": 0.4, "HEAD": 0.4, "DELETE": 0}
MONTH_SECONDS = 30 * 24 * 3600
# An idle standby polls less often after 10 s.
SETTLE_SECONDS = 15
# A standby renews its record once a minute.
COUNT_SECONDS = 60
LARGE_BYTES = 1_200_000


def cut_times(proxy):
    return sorted(it.received_at for it in proxy.served if it.kind == "PUT" and "/cuts/" in it.path)


def await_cuts(regions, count):
    proxy = regions.proxies["primary"]
    wanted = len(cut_times(proxy)) + count
    regions.primary.until("the archive continues", lambda: len(cut_times(proxy)) >= wanted)


@pytest.mark.parametrize(("load", "dollars_max"), [("idle", 59), ("busy", 100)])
def test_cost_of_requests(new_regions, load, dollars_max):
    regions = new_regions()
    regions.start_both()
    if load == "busy":
        regions.write_to(regions.primary)
    time.sleep(SETTLE_SECONDS)
    for proxy in regions.proxies.values():
        proxy.served.clear()
    time.sleep(COUNT_SECONDS)

    total = 0
    for side in "primary", "standby":
        counts = Counter(request.kind for request in regions.proxies[side].served)
        rates = {kind: count / COUNT_SECONDS for kind, count in sorted(counts.items())}
        dollars = sum(rate * MONTH_SECONDS * DOLLARS_PER_MILLION[kind] / 1e6 for kind, rate in rates.items())
        print(f"{load} {side}: ${dollars:.0f} a month;", *(f"{rate:.1f} {kind}/s" for kind, rate in rates.items()))
        assert counts, f"the {side} has stopped"
        total += dollars
    print(f"{load}: ${total:.0f} a month")
    assert total <= dollars_max
    if load == "busy":
        assert len(cut_times(regions.proxies["primary"])) >= 0.8 * COUNT_SECONDS, "too few cuts for a fair count"


def check_pause(regions, rule, has_struck):
    """Gives a busy primary's proxy this rule, and measures the longest time between two cuts."""
    primary = regions.primary
    proxy = regions.proxies["primary"]
    last_before = cut_times(proxy)[-1]
    proxy.rule = rule
    with closing(connect(f"redis://{primary.addresses('redis')[0]}")) as redis:
        redis.set("large", os.urandom(LARGE_BYTES))
    primary.until("a request is unanswered", has_struck)
    await_cuts(regions, 5)
    pause = max(later - earlier for earlier, later in pairwise(cut_times(proxy)) if earlier >= last_before)
    print(f"the archive paused for {pause:.1f} s")
    assert pause <= 10


@pytest.fixture
def archiving(new_regions):
    """Regions with a busy primary, and no standby."""
    regions = new_regions()
    regions.start_primary()
    regions.write_to(regions.primary)
    await_cuts(regions, 3)
    return regions


@pytest.mark.parametrize(
    ("kind", "directory", "size_min"),
    [("PUT", "/cuts/", 0), ("PUT", "/entries/", LARGE_BYTES), ("GET", "", 0), ("LIST", "", 0)],
    ids=["small_put", "large_put", "get", "list"],
)
def test_pause_after_one_unanswered_request(archiving, kind, directory, size_min):
    proxy = archiving.proxies["primary"]
    once = threading.Lock()
    lost = []

    def lose_one(request):
        matches = request.kind == kind and directory in request.path and request.size >= size_min
        if matches and once.acquire(blocking=False):
            lost.append(request)
            proxy.never_respond()

    def find_repetition():
        [first] = lost
        same = (it for it in proxy.served if (it.kind, it.path, it.query) == (first.kind, first.path, first.query))
        return next((it for it in same if it.received_at > first.received_at), None)

    check_pause(archiving, lose_one, lambda: lost)
    # Not every request delays a cut.
    repetition = archiving.primary.until("the request is sent again", find_repetition)
    assert repetition.received_at - lost[0].received_at <= 10


def test_pause_after_a_nat_drops_all_connections(archiving):
    dropped_at = time.monotonic()
    struck = threading.Event()

    def lose_on_old_connections(request):
        if request.connected_at < dropped_at:
            struck.set()
            archiving.proxies["primary"].never_respond()

    check_pause(archiving, lose_on_old_connections, struck.is_set)


@pytest.mark.parametrize("kind", ["failover", "switchover"])
def test_loss_and_duration_of_a_promotion(new_regions, kind):
    regions = new_regions(data_groups=2)
    primary = regions.primary
    standby = regions.standby
    regions.start_both()
    writer = regions.write_to(primary)
    await_cuts(regions, 5)
    # The loss is largest just before the next cut.
    time.sleep(0.8)

    began = time.time()
    if kind == "failover":
        primary.stop(*(f"m{member}" for member in primary.members))
        assert regions.promote() == 0
    else:
        assert regions.promote("--drain") == 0
    standby.until("the standby takes writes", lambda: commit(standby, 0, uuid.uuid4().hex))
    seconds = time.time() - began

    writer.stop()
    names = names_in_all_stores(standby)
    lost = [at for name, at in writer.acknowledged.items() if name not in names]
    lost_seconds = began - min(lost, default=began)
    print(f"the {kind} took {seconds:.1f} s, and lost {len(lost)} writes of the last {lost_seconds:.1f} s")
    assert seconds <= 10
    assert lost_seconds <= 2
    assert kind == "failover" or not lost
