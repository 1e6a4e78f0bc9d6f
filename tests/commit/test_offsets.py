"""The committed offset guards a consumer's transaction, so it is the consumer's only position."""

import base64

import pytest
from confluent_kafka import Producer
from redis import ResponseError

from commit.stores import multi

pytestmark = pytest.mark.gate


class Billing:
    """The book's loop. It appends each value to a list."""

    def __init__(self, stores, name):
        self.stores, self.name = stores, name
        self.partition = name, name, 0
        self.resume()

    def resume(self):
        self.expected = self.position = self.stores.redis.execute_command("MQ.OFFSET", *self.partition)

    def bill(self, record):
        expected, following = "NONE" if self.expected < 0 else self.expected, record.offset + 1
        commit = "MQ.COMMIT", *self.partition, following, "IF", expected
        if multi(self.stores.redis, commit, ["RPUSH", self.name, record.value]) is None:
            self.resume()
            return False
        self.expected = self.position = following
        return True

    def drain(self):
        while not all(map(self.bill, self.stores.records(self.name, max(self.position, 0)))):
            pass


def bill_with_cursor(stores, name, record):
    """The transaction of the loop that the book of 0.5.0 prints."""
    offset = record.offset
    advance, commit = ["TXN.ADVANCE", name, offset, offset + 1], ["MQ.COMMIT", name, name, 0, offset + 1]
    return multi(stores.redis, advance, ["RPUSH", name, record.value], commit)


def produce(stores, name, values):
    multi(stores.redis, *(["MQ.PRODUCE", name, "key", value] for value in values))


def produce_with_gaps(stores, name):
    """Commits "a" and "c". Transaction markers and the aborted "b" take the offsets around "c"."""
    producer = Producer({"bootstrap.servers": stores.kafka(), "transactional.id": name})
    producer.init_transactions(30)
    for value in "abc":
        producer.begin_transaction()
        producer.produce(name, value)
        producer.flush(30)
        (producer.abort_transaction if value == "b" else producer.commit_transaction)(30)
    stores.cluster.until("both are visible", lambda: stores.values(name) == [b"a", b"c"])


def billed(stores, name):
    return b"".join(stores.redis.lrange(name, 0, -1)).decode()


def test_guard_tests_for_equality(stores, name):
    def commit(offset, expected):
        return multi(stores.redis, ["MQ.COMMIT", name, name, 0, offset, "IF", expected], ["RPUSH", name, offset])

    produce(stores, name, "abcde")
    assert stores.redis.execute_command("MQ.OFFSET", name, name, 0) == -1
    assert commit(1, 0) is None
    assert commit(2, "NONE")
    assert [commit(4, expected) for expected in ("NONE", 1, 3)] == [None] * 3
    assert commit(4, 2)
    assert (stores.redis.execute_command("MQ.OFFSET", name, name, 0), billed(stores, name)) == (4, "24")


def test_guard_from_etcd(stores, name):
    key = f".triune/group/{name}/{name}/0"

    def commit(offset, compare):
        """Returns None, or else the offset that the failure branch has read."""
        response = stores.etcd_txn([compare], [f"put {key} {offset}"], [f"get {key}"])
        if response.get("succeeded"):
            return None
        # The name of this field depends on etcdctl's version.
        [result] = response["responses"][0]["Response"].values()
        [found] = result["kvs"]
        return int(base64.b64decode(found["value"]))

    produce(stores, name, "abc")
    assert [commit(1, f'version("{key}") = "0"') for _ in range(2)] == [None, 1]
    assert [commit(3, f'value("{key}") = "1"') for _ in range(2)] == [None, 3]


def test_reset_replays(stores, name):
    produce(stores, name, "abc")
    Billing(stores, name).drain()
    stores.triune(f"consumer-group reset {name} {name} --to=earliest")
    Billing(stores, name).drain()
    assert billed(stores, name) == "abcabc"


def test_running_consumer_does_not_undo_a_reset(stores, name):
    produce(stores, name, "abc")
    billing = Billing(stores, name)
    billing.drain()
    stores.triune(f"consumer-group reset {name} {name} --to=1")
    produce(stores, name, "d")
    billing.drain()
    assert billed(stores, name) == "abcbcd"


def test_recreated_topic_is_read_from_its_start(stores, name):
    produce(stores, name, "abc")
    running = Billing(stores, name)
    running.drain()
    stores.triune(f"topic delete {name}")
    stores.create_topic(name)
    produce(stores, name, "wxyz")
    assert Billing(stores, name).expected == -1
    running.drain()
    assert billed(stores, name) == "abcwxyz"


def test_gaps_and_a_second_consumer(stores, name):
    produce_with_gaps(stores, name)
    for billing in Billing(stores, name), Billing(stores, name):
        billing.drain()
    assert billed(stores, name) == "ac"


def test_loop_with_a_cursor_works_over_gaps(stores, name):
    produce_with_gaps(stores, name)
    records = stores.records(name)
    assert all(bill_with_cursor(stores, name, record) for record in records)
    assert [bill_with_cursor(stores, name, record) for record in records] == [None, None]
    assert billed(stores, name) == "ac"


@pytest.mark.parametrize("change", ["reset", "recreate"])
def test_cursor_that_disagrees_gets_the_remedy(stores, name, change):
    produce(stores, name, "abc")
    assert all(bill_with_cursor(stores, name, record) for record in stores.records(name))
    if change == "reset":
        stores.triune(f"consumer-group reset {name} {name} --to=earliest")
    else:
        stores.triune(f"topic delete {name}")
        stores.create_topic(name)
        produce(stores, name, "abc")
    produce(stores, name, "d")
    records = stores.records(name)
    for record in records[0], records[-1]:
        with pytest.raises(ResponseError, match=r"REJECTED the cursor .*TXN\.FORGET"):
            bill_with_cursor(stores, name, record)
    stores.redis.execute_command("TXN.FORGET", name)
    assert all(bill_with_cursor(stores, name, record) for record in records)
    assert billed(stores, name) == "abcabcd"
