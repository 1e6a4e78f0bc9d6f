"""The history checker detects each kind of anomaly."""

import pytest

from faults.commit_history import Txn, check

pytestmark = pytest.mark.gate

A, B = (Txn(name, ["x", "y"], start=0, end=1, committed=True) for name in "ab")
AFTER_A = {"x": ["a"], "y": ["a"]}


def reader(start, reads):
    return Txn("r", [], start, start + 1, committed=True, reads=reads)


def test_valid_history():
    assert check([A, reader(2, AFTER_A), Txn("unknown", ["x"], start=0)], AFTER_A, AFTER_A) == 2


@pytest.mark.parametrize(
    ("anomaly", "history", "registers"),
    [
        pytest.param("duplicate", [A], {"x": ["a", "a"], "y": ["a"]}, id="duplicate-write"),
        pytest.param("torn", [A], {"x": ["a"]}, id="partial-write"),
        pytest.param("lost", [A], {}, id="lost-write"),
        pytest.param("aborted", [Txn("a", ["x", "y"], 0, 1, committed=False)], AFTER_A, id="aborted-write"),
        pytest.param("cycle", [A, B], {"x": ["a", "b"], "y": ["b", "a"]}, id="write-cycle"),
        pytest.param("cycle", [A, reader(0, {"x": ["a"], "y": []})], AFTER_A, id="read-skew"),
        pytest.param("cycle", [A, reader(2, {"x": []})], AFTER_A, id="stale-read"),
        pytest.param("dirty", [A, reader(0, {"x": ["gone"]})], AFTER_A, id="dirty-read"),
    ],
)
def test_anomaly(anomaly, history, registers):
    with pytest.raises(AssertionError, match=f"^{anomaly}:"):
        check(history, registers, registers)


def test_missing_record():
    with pytest.raises(AssertionError, match="^records:"):
        check([A], AFTER_A, {"x": ["a"]})
