"""When the coordinator's log proves that a producer's commits have lost nothing. The log `b` has lost its end."""

import pytest

from tierd.broker.transactions.recovery import is_intact
from tierd.broker.transactions.state_machine import State, TransactionMetadata


def commit(time_ms, partitions):
    producer = {"producer_id": 1, "producer_epoch": 0, "timeout_ms": 1_000}
    prepared = {"state": State.PREPARE_COMMIT, "changed_ms": time_ms, "partitions": frozenset(partitions)}
    complete = {"state": State.COMPLETE_COMMIT, "changed_ms": time_ms + 2}
    return [TransactionMetadata(**producer, **prepared), TransactionMetadata(**producer, **complete)]


BOTH = {"a": [11, 21], "b": [11, 21]}
CASES = {
    "all markers": (True, BOTH, commit(10, "ab") + commit(20, "ab")),
    "b took part only before the cut": (True, {"a": [21]}, commit(10, "ab") + commit(20, "a")),
    "b lacks the last marker": (False, BOTH | {"b": [11]}, commit(10, "ab") + commit(20, "ab")),
    "b lacks an earlier marker": (False, {"a": [11, 21]}, commit(10, "ab") + commit(20, "a")),
    "the last decision is lost": (False, BOTH | {"b": [11]}, commit(10, "ab")),
    "it is lost in the same millisecond": (False, {"a": [12, 12], "b": [12]}, commit(10, "ab")),
    "the first decision is compacted": (False, {"a": [11, 21]}, commit(20, "a")),
    "the recovery has written a marker": (False, BOTH, commit(10, "ab") + commit(20, "ab")[:1]),
    "the clock was set back": (False, {"a": [21, 11]}, commit(20, "a") + commit(10, "a")),
    "no coordinator": (False, BOTH, []),
}


def test_marker_of_the_recovery_counts_if_the_bucket_has_the_records():
    assert is_intact(BOTH, commit(10, "ab") + commit(20, "ab")[:1], {"b"}, in_bucket={"b"})


@pytest.mark.parametrize("name", CASES)
def test_proof_of_intact_commits(name):
    expected, markers, history = CASES[name]
    assert is_intact(markers, history, {"b"}) is expected
