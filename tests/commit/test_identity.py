"""Each record of a transaction or a source has an identity, by which a consumer's inbox recognises it."""

from uuid import UUID

import pytest

from commit.stores import IDENTITY, multi

pytestmark = pytest.mark.gate


def identity(record):
    header, value = record.headers[-1]
    assert (header, value) == (IDENTITY, str(UUID(value)))
    return value


def test_each_record_has_its_own(stores, name):
    produce = ["MQ.PRODUCE", name, "key", "value", "HEADER", "type", "Paid"]
    multi(stores.redis, produce, produce)
    multi(stores.redis_at(1), produce, produce)
    stores.etcd_txn([], [f"put .triune/mq/{name}/;type=Paid/key value"])
    stores.postgres.sql(
        f"""SELECT triune.publish('{name}', 'key', 'value', '{{"type": "Paid"}}') FROM generate_series(1, 2)"""
    )
    stores.catch_up()
    records = stores.records(name)
    assert [record.headers[:-1] for record in records] == [[("type", "Paid")]] * 7
    assert len(set(map(identity, records))) == 7


def test_identity_of_the_application_stays(stores, name):
    multi(stores.redis, ["MQ.PRODUCE", name, "key", "value", "HEADER", IDENTITY, "mine"])
    stores.postgres.sql(f"""SELECT triune.publish('{name}', 'key', 'value', '{{"{IDENTITY}": "mine"}}')""")
    stores.catch_up()
    assert [record.headers for record in stores.records(name)] == [[(IDENTITY, "mine")]] * 2


def test_identity_survives_source_retry(stores, name):
    stores.redis.set(name, "a string")
    stores.postgres.sql(f"SELECT triune.publish('{name}', 'key', 'value'), triune.redis(0, 'LPUSH', '{name}', 'ship')")
    stores.catch_up()
    stored = stores.postgres.sql("SELECT encode(arg, 'escape') FROM triune.rejected, unnest(args) arg")
    stores.redis.delete(name)
    stores.triune("source retry shop")
    stores.catch_up()
    [record] = stores.records(name)
    assert [identity(record)] in stored
