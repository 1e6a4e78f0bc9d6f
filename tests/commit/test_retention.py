"""Time alone deletes no work that has just arrived, or that still waits for a worker."""

import re

import pytest
from confluent_kafka import AcknowledgeType, ShareConsumer
from confluent_kafka.admin import AdminClient

from commit.stores import FLAGS, Stores

pytestmark = pytest.mark.gate


def start(new_cluster, postgres=None):
    cluster = new_cluster([*FLAGS, "--mq-cleanup-interval=100ms"], proxied=False, size=1)
    if postgres:
        cluster.add_source(postgres)
    cluster.start_all()
    return Stores(cluster, postgres)


def await_cleaner(stores):
    """Returns once the cleaner has made a whole pass, which lies between the expiries of two records."""
    stores.triune("topic create canary --set=retention.ms=1000")
    for _ in range(2):
        stores.redis.execute_command("MQ.PRODUCE", "canary", "key", "value")
        stores.cluster.until("the canary has expired", lambda: not stores.values("canary"))


def test_retried_transaction_gets_the_whole_retention(new_cluster, postgres):
    stores = start(new_cluster, postgres)
    postgres.sql("SELECT triune.publish('orders', 'key', 'late', partition => 1)")
    stores.catch_up()
    postgres.sql("UPDATE triune.rejected SET committed_at = now() - interval '8 days'")
    stores.create_topic("orders", partitions=2)
    stores.triune("source retry shop")
    stores.catch_up()
    await_cleaner(stores)
    assert stores.triune("consume orders") == "late"


def test_jobs_wait_for_their_worker_beyond_the_retention(new_cluster):
    stores = start(new_cluster)
    stores.create_topic("jobs")
    stores.triune("topic create dlq.workers --set=errors.deadletterqueue.group.enable=true")
    settings = "topic.name=dlq.workers", "copy.record.enable=true"
    options = " ".join(f"--set=errors.deadletterqueue.{setting}" for setting in settings)
    stores.triune(f"consumer-group alter workers --set=share.auto.offset.reset=earliest {options}")
    stores.redis.execute_command("MQ.PRODUCE", "jobs", "key", "failed")
    config = {"bootstrap.servers": stores.kafka(), "group.id": "workers", "share.acknowledgement.mode": "explicit"}
    with ShareConsumer(config) as worker:
        worker.subscribe(["jobs"])
        [job] = stores.cluster.until("the job arrives", lambda: list(worker.poll(0.5)))
        worker.acknowledge(job, AcknowledgeType.REJECT)
        worker.commit_sync()
    stores.cluster.until("the job is a dead letter", lambda: stores.values("dlq.workers"))

    stores.redis.execute_command("MQ.PRODUCE", "jobs", "key", "waiting")
    stores.triune("topic alter jobs --set=retention.ms=1000")
    stores.triune("topic redrive dlq.workers")
    await_cleaner(stores)
    assert b"waiting" in stores.values("jobs")
    assert stores.values("jobs.retry.workers") == [b"failed"]
    assert re.search(r"(?m)^retention\.ms +-1\b", stores.triune("topic settings jobs.retry.workers"))

    admin = AdminClient({"bootstrap.servers": stores.kafka()})
    admin.delete_consumer_groups(["workers"])["workers"].result()
    stores.cluster.until("the job has expired", lambda: not stores.values("jobs"))
