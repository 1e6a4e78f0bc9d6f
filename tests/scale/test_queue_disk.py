"""What the queue reads from the disk and writes to it, as the kernel counts it for the process of one member."""

import os
import time
from subprocess import PIPE, Popen

import pytest
from kafka.protocol.producer import ProduceRequest

from limits.broker import HOUR_MS, Broker, batch, raise_for_each
from support.brokers import BULK, Brokers, Topic, install_load
from support.cluster import TIMEOUT_SECONDS
from support.processes import proc_field
from support.servers import pids_of

SLOW_PARTITIONS, REQUESTS_PER_SECOND = 2000, 10
BACKLOG_RECORDS, BACKLOG_RECORD_BYTES = 2**18, 1024
BACKLOG_BYTES = BACKLOG_RECORDS * BACKLOG_RECORD_BYTES
CONSUMERS = 8


def start(new_cluster, *flags):
    cluster = new_cluster(["--listeners=kafka,admin", *flags], proxied=False, size=1)
    cluster.start_all()
    return cluster, Brokers(cluster.addresses("kafka"), pids_of(cluster), cluster.directory)


def disk_bytes(cluster, counter):
    return proc_field(cluster.processes["m0"].pid, "io", counter)


def await_flush(cluster):
    """Returns the bytes of metrics that the member has sent for this wait. They have series for each partition."""
    sizes = []

    def is_flushed():
        page = cluster.page(0, "/metrics") or ""
        sizes.append(len(page))
        return "\ntriune_mq_unwritten_bytes 0\n" in page

    cluster.until("the records are flushed", is_flushed)
    return sum(sizes)


def fill_backlog(cluster, brokers):
    install_load()
    topic = Topic(brokers, partitions=1)
    topic.produce(BULK, BACKLOG_RECORD_BYTES, 0, f"-n{BACKLOG_RECORDS}")
    await_flush(cluster)
    return topic


@pytest.mark.case("long", minutes=3)
def test_many_slow_partitions_cost_by_their_bytes(new_cluster, minutes):
    """Each partition gets a record a second.

    A request has many partitions, as those of Java's client do. librdkafka sends one for each partition, and the pages
    that the log writes for its syncs then dominate.
    """
    cluster, brokers = start(new_cluster)
    topic = Topic(brokers, SLOW_PARTITIONS)
    connection, record = Broker(cluster, 0), batch(os.urandom(100))
    # This includes the responses. `write_bytes` would count a whole folio of the page cache for each page of the index.
    before, began, seconds = disk_bytes(cluster, "wchar"), time.monotonic(), 60 * minutes
    for number in range(seconds * REQUESTS_PER_SECOND):
        partitions = range(number % REQUESTS_PER_SECOND, SLOW_PARTITIONS, REQUESTS_PER_SECOND)
        request = ProduceRequest[7](None, -1, HOUR_MS, [(topic.name, [(index, record) for index in partitions])])
        raise_for_each(connection.call(request).responses[0].partition_responses)
        time.sleep(max(0, began + (number + 1) / REQUESTS_PER_SECOND - time.monotonic()))
    metrics_bytes = await_flush(cluster)

    records = seconds * SLOW_PARTITIONS
    written = (disk_bytes(cluster, "wchar") - before - metrics_bytes) / records
    state_bytes = cluster.metric(0, "etcd_mvcc_db_total_size_in_bytes")
    print(f"{written:.0f} bytes written for each record of 100 B; the state file has {state_bytes / 1e6:.1f} MB")
    assert topic.stored() == records
    assert written <= 500


@pytest.mark.long
def test_consumers_of_one_backlog_share_their_reads(new_cluster):
    cluster, brokers = start(new_cluster, "--storage-scrub-interval=0")
    topic = fill_backlog(cluster, brokers)
    for path in (cluster.data_dir(0) / "mq").glob("*.log"):
        with open(path) as file:
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)

    before = disk_bytes(cluster, "read_bytes")
    offsets = range(0, BACKLOG_RECORDS, BACKLOG_RECORDS // CONSUMERS)
    kcat = ["kcat", "-b", brokers.addresses, "-t", topic.name, "-Ceq", "-f."]
    consumers = [Popen([*kcat, f"-o{offset}"], stdout=PIPE) for offset in offsets]
    counts = [len(consumer.communicate(timeout=TIMEOUT_SECONDS)[0]) for consumer in consumers]
    assert counts == [BACKLOG_RECORDS - offset for offset in offsets]
    ratio = (disk_bytes(cluster, "read_bytes") - before) / BACKLOG_BYTES
    print(f"{CONSUMERS} consumers have made the disk read the backlog {ratio:.2f} times")
    # The newest records are in memory.
    assert 0.5 < ratio <= 2


@pytest.mark.long
def test_the_scrub_reads_the_disk_although_the_page_cache_has_the_records(new_cluster):
    cluster, brokers = start(new_cluster, "--storage-scrub-interval=1s")
    fill_backlog(cluster, brokers)
    before = disk_bytes(cluster, "read_bytes")
    cluster.until("the scrub has read 16 MiB", lambda: disk_bytes(cluster, "read_bytes") - before > 16 << 20)
