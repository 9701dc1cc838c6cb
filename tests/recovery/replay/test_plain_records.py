"""The comparison of a target's tail with the records that remain to be replayed."""

import pytest

from tierd.query.records.batch_builder import BatchBuilder, BatchRules
from tierd.recovery.replay.record_checker import SparseTail, Tail, UnprovenTail
from tierd.recovery.replay.target_settings import TargetTopic
from tierd.storage.format.compression import Codec
from tierd.storage.format.record_columns import RecordColumns
from tierd.storage.format.records import Record

RULES = BatchRules(max_bytes=1000)
START = 10


def compare(stored, source, policy="delete", kind=Tail):
    """Return the target offsets of each part of the source. A letter is a record, and `.` an offset without one."""
    tail = kind(TargetTopic("t", None, 1, {"cleanup.policy": policy}), 0, START, START + len(stored))
    for offset, key in enumerate(stored, START):
        if key != ".":
            tail.add(Record(offset, 1, key.encode(), b""))
    columns = RecordColumns()
    for offset, key in enumerate(source):
        columns.append(Record(offset, 1, key.encode(), b""))
    (batch,) = BatchBuilder(0, RULES).rebuild(columns, Codec.NONE)
    parts = [(part.count, offsets) for part, offsets in tail.split(batch, RULES)]
    tail.finish()
    return parts


@pytest.mark.parametrize(
    ("stored", "source", "policy", "expected"),
    [
        ("abc", "abc", "delete", [(3, range(10, 13))]),
        ("aa", "aaa", "delete", [(2, range(10, 12)), (1, None)]),
        (".ba", "abac", "compact", [(3, range(10, 13)), (1, None)]),
        ("..a", "aaaa", "compact", [(3, range(10, 13)), (1, None)]),
    ],
)
def test_tail_that_is_the_beginning_of_the_source_is_not_sent_again(stored, source, policy, expected):
    assert compare(stored, source, policy) == expected


@pytest.mark.parametrize(
    ("stored", "source", "policy", "offset"),
    [
        ("axb", "abc", "delete", 11),
        ("abab", "abc", "delete", 12),
        ("abx", "ab", "delete", 12),
        ("ac", "abc", "delete", 11),
        ("a.a", "aaa", "delete", 11),
        ("a.c", "abc", "compact", 11),
        ("ab.", "abb", "compact", 12),
    ],
)
def test_any_other_tail_is_refused_at_its_first_difference(stored, source, policy, offset):
    with pytest.raises(UnprovenTail, match=f"offset {offset} of t-0"):
        compare(stored, source, policy)


def test_tail_of_release_0_4_0_may_have_markers_and_other_records_but_no_hole():
    assert compare(".ax.b", "abc", kind=SparseTail) == [(2, range(11, 15)), (1, None)]
    with pytest.raises(UnprovenTail, match="an earlier one is missing"):
        compare("ac", "abc", kind=SparseTail)
