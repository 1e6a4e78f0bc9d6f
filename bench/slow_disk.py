"""Measures a producer's latency before and after its member has handed over for a slow disk: python -m bench slow-disk

One librdkafka producer with default settings sends one record at a time to the leader of three members. Each sync of
that member then takes 500 ms. The second measurement begins 5 s after another member has become the leader.

    TRIUNE    the binary (a release build)

It needs pip.
"""

import importlib
import statistics
import sys
import time

from support import install
from support.binary import triune_binary
from support.cluster import Cluster
from support.processes import output

SECONDS = 5


def send(producer):
    """Sends one record, and returns the milliseconds until it is acknowledged."""
    errors = []
    began = time.monotonic()
    producer.produce("bench", b"value", partition=0, on_delivery=lambda error, _: errors.append(error))
    producer.flush(60)
    assert errors == [None], f"the record was not acknowledged: {errors}"
    return 1000 * (time.monotonic() - began)


def median_latency_ms(producer):
    end = time.monotonic() + SECONDS
    latencies = []
    while time.monotonic() < end:
        latencies.append(send(producer))
    return statistics.median(latencies)


def main():
    binary = triune_binary()
    sys.path += map(str, install.python().parent.glob("lib/*/site-packages"))
    with Cluster(["--disk=slow"], proxied=False) as cluster:
        cluster.start_all()
        brokers = ",".join(cluster.addresses("kafka"))
        output(binary, "topic", "create", "bench", f"--brokers={brokers}")
        producer = importlib.import_module("confluent_kafka").Producer({"bootstrap.servers": brokers})
        before = median_latency_ms(producer)

        slow = cluster.leader()
        delay = cluster.directory / f"m{slow}" / "sync-delay-ms"
        delay.write_text("500")

        def has_handed_over():
            send(producer)
            return cluster.leader() != slow

        cluster.until("the slow member has handed over", has_handed_over)
        # The producer has this time to move.
        median_latency_ms(producer)
        after = median_latency_ms(producer)
        delay.unlink()
        # It would log the end of the cluster as a failure.
        producer = None
    print("| median latency before | after | ratio |", "|--:|--:|--:|", sep="\n")
    print(f"| {before:.1f} ms | {after:.1f} ms | {after / before:.1f} |")


if __name__ == "__main__":
    main()
