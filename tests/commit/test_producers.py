"""An idempotent producer's record is stored once, through several failovers in a row.

librdkafka resends each batch of unknown outcome when it begins a new epoch, and no broker can recognize those copies. A
duplicate needs an unlucky moment too, so the test also requires that no epoch begins.
"""

import itertools
import json
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from threading import Event

import pytest
from confluent_kafka import Producer

from commit.stores import FLAGS, Stores
from support import effort
from support.cluster import TIMEOUT_SECONDS

PRODUCERS, RECORDS_PER_SECOND = 16, 30
FAULTS = [("kill", "leader"), ("isolate", "leader"), ("kill", "any"), ("block traffic to", "leader")]


def produce(cluster, name, done):
    """Returns the acknowledged values, and the number of epochs that the producer has used."""
    results, epochs = [], set()
    producer = Producer(
        {
            "bootstrap.servers": ",".join(cluster.addresses("kafka")),
            "enable.idempotence": True,
            "message.timeout.ms": 0,
            "reconnect.backoff.max.ms": 500,
            "log_level": 2,
            "statistics.interval.ms": 500,
            "stats_cb": lambda text: epochs.add(
                tuple(json.loads(text)["eos"][it] for it in ("producer_id", "producer_epoch"))
            ),
        }
    )
    for number in itertools.takewhile(lambda _: not done.is_set(), itertools.count()):
        producer.produce("orders", f"{name}-{number}", on_delivery=lambda *result: results.append(result))
        producer.poll(0)
        time.sleep(1 / RECORDS_PER_SECOND)
    assert producer.flush(TIMEOUT_SECONDS) == 0
    assert [error for error, _ in results if error] == []
    return [record.value() for _, record in results], len(epochs - {(-1, -1)})


@pytest.mark.case("long", faults=effort(24, 240))
def test_failovers_begin_no_epoch(new_cluster, faults):
    cluster = new_cluster([*FLAGS, "--protocol=paxos"])
    cluster.start_all()
    stores = Stores(cluster)
    stores.create_topic("orders")
    done = Event()
    with ThreadPoolExecutor(PRODUCERS) as pool:
        producers = [pool.submit(produce, cluster, name, done) for name in range(PRODUCERS)]
        try:
            # Some faults outlast the member's timeout for a write.
            list(cluster.faults(faults, FAULTS, (0.3, 10.0)))
        finally:
            done.set()
    acknowledged, epochs = zip(*(producer.result() for producer in producers), strict=True)
    sent, stored = Counter(itertools.chain(*acknowledged)), Counter(stores.values("orders"))
    assert (stored - sent, sent - stored, epochs) == ({}, {}, (1,) * PRODUCERS)
    print(f"{sent.total()} records stored once")
