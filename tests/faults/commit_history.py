"""Checks a history of transactions over registers.

A register is a list of transaction ids, and a transaction reads registers and appends its id to some. So a register's
final value shows the order of its writes, and each read shows its place in that order. The history is strictly
serializable if the dependencies and real time form no cycle (Kingsbury and Alvaro, "Elle", VLDB 2020).
"""

import graphlib
import math
from bisect import bisect_left
from collections import defaultdict
from dataclasses import dataclass, field


@dataclass
class Txn:
    id: str
    appends: list
    start: float
    # When its effects had to be visible.
    end: float = math.inf
    # None if the client does not know.
    committed: bool | None = None
    # Registers as they were before its own appends.
    reads: dict = field(default_factory=dict)
    # Whether it also appends a record for each register.
    publishes: bool = True


def check(history, registers, records):
    """`registers` has the final ids of each register, and `records` those that the topic has under its name."""
    by_id = {txn.id: txn for txn in history}
    places = {}
    for name, ids in registers.items():
        for place, id in enumerate(ids):
            assert places.setdefault((name, id), place) == place, f"duplicate: {id} is twice in {name}"
            assert name in by_id[id].appends, f"invented: {id} did not append to {name}"
    for txn in history:
        found = [(name, txn.id) in places for name in txn.appends]
        assert all(found) or not any(found), f"torn: {txn} is only in some registers: {found}"
        assert all(found) or not txn.committed, f"lost: {txn}"
        assert not any(found) or txn.committed is not False, f"aborted: {txn} had failed"
    for name in registers.keys() | records.keys():
        expected = [id for id in registers.get(name, []) if by_id[id].publishes]
        assert records.get(name, []) == expected, f"records: {name} has {records.get(name)}, not {expected}"
    effective = [txn for txn in history if txn.committed or any((name, txn.id) in places for name in txn.appends)]
    if cycle := find_cycle(dependencies(effective, registers)):
        raise AssertionError(f"cycle: no serial order fits {[by_id[node] for node in cycle if node in by_id]}")
    return len(effective)


def dependencies(history, registers):
    """Maps each node to those that must come before it. Numbers are moments, which keep real time linear in size."""
    before = defaultdict(list)
    for ids in registers.values():
        for earlier, later in zip(ids, ids[1:]):
            before[later].append(earlier)
    ends = sorted(txn.end for txn in history)
    for moment in range(len(ends)):
        before[moment + 1].append(moment)
    for txn in history:
        before[bisect_left(ends, txn.end) + 1].append(txn.id)
        before[txn.id].append(bisect_left(ends, txn.start))
        for name, seen in txn.reads.items():
            ids = registers.get(name, [])
            assert ids[: len(seen)] == seen, f"dirty: {txn} read {name}, which became {ids}"
            before[txn.id] += seen[-1:]
            for later in ids[len(seen) : len(seen) + 1]:
                before[later] += [txn.id] if later != txn.id else []
    return before


def find_cycle(before):
    try:
        graphlib.TopologicalSorter(before).prepare()
    except graphlib.CycleError as error:
        return error.args[1]
