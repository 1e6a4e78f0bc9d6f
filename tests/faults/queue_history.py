"""What the clients of queue_workload.py saw, and the checks of it. A client prints one line for each event:

    acknowledged RECORD                      a delivery report, or the commit of the record's transaction
    aborted RECORD                           the record was stored, and its transaction was aborted
    read RECORD                              a consumer with read_committed got it
    rebalance MEMBER +PARTITION -PARTITION   a group's member gained and lost these partitions

A RECORD is PARTITION OFFSET KEY PRODUCER NUMBER. Each producer numbers its records in the order of sending.
"""

from collections import Counter, defaultdict, namedtuple
from operator import attrgetter

Record = namedtuple("Record", "partition offset key producer number")
# All producers and one reader.
History = namedtuple("History", "acknowledged aborted read")


class Events:
    """Follows the output of one client."""

    def __init__(self, path):
        self.file, self.partial = open(path), ""
        self.acknowledged, self.aborted, self.read = [], [], []
        self.rebalances, self.assigned = [], defaultdict(set)

    def update(self):
        *lines, self.partial = (self.partial + self.file.read()).split("\n")
        for event, *words in map(str.split, lines):
            assert event != "error", f"{self.file.name}: {' '.join(words)}"
            if event == "rebalance":
                self.rebalances.append(words)
                for change in words[1:]:
                    partitions = self.assigned[words[0]]
                    (partitions.add if change[0] == "+" else partitions.discard)(change[1:])
            else:
                partition, offset, key, producer, number = words
                getattr(self, event).append(Record(int(partition), int(offset), key, producer, int(number)))
        return self


def identity(record):
    return record.producer, record.number


def lost(history):
    """A record must also be at the offset that its producer was told."""
    return sorted(set(history.acknowledged) - set(history.read))


def read_twice(history):
    return [name for name, count in Counter(map(identity, history.read)).items() if count > 1]


def aborted_but_read(history):
    return sorted(set(map(identity, history.aborted)) & set(map(identity, history.read)))


def never_acknowledged(history):
    """The producers have learned the outcome of every record."""
    return sorted(set(history.read) - set(history.acknowledged))


def descents(records, sequence, position):
    last = {}
    for record in records:
        if position(record) < last.get(sequence(record), 0):
            yield record
        last[sequence(record)] = position(record)


def offsets_out_of_order(history):
    return list(descents(history.read, attrgetter("partition"), attrgetter("offset")))


def partition_out_of_order(history):
    return list(descents(history.read, attrgetter("partition", "producer"), attrgetter("number")))


def key_out_of_order(history):
    return list(descents(history.read, attrgetter("key", "producer"), attrgetter("number")))


def falsified(history):
    """For each check, a copy of a correct history with the defect that the check must find."""
    first, *rest = history.read
    return {
        lost: history._replace(read=rest),
        read_twice: history._replace(read=[first, first._replace(offset=first.offset + 1), *rest]),
        aborted_but_read: history._replace(read=[history.aborted[0], *history.read]),
        never_acknowledged: history._replace(read=[first._replace(number=-1), *history.read]),
        offsets_out_of_order: history._replace(read=[first._replace(offset=first.offset + 1), *history.read]),
        partition_out_of_order: history._replace(read=[first._replace(number=first.number + 1, key=""), *history.read]),
        key_out_of_order: history._replace(read=[first._replace(number=first.number + 1, partition=-1), *history.read]),
    }


def violations(history):
    found = []
    for check, defective in falsified(history).items():
        assert check(defective), f"the check {check.__name__} cannot fail"
        if cases := check(history):
            found.append(f"{check.__name__}: {len(cases)}, such as {cases[:3]}")
    return found
