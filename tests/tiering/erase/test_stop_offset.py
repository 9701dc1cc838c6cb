"""The offset up to which `tierd erase --before` erases."""

import pytest

from tierd.base.ids import Uuid
from tierd.storage.view import SegmentView
from tierd.tiering.erase.plan import EraseTarget, Erasure, describe_kept, find_stop

OLD, NEW, BEFORE_MS = 99, 100, 100
A, B = Uuid(b"a" * 16), Uuid(b"b" * 16)


def segments(*rows):
    return [SegmentView(base=b, next_base=n, size_bytes=1, largest_timestamp_ms=t, append_ms=0) for b, n, t in rows]


@pytest.mark.parametrize(
    ("remote", "local", "absent", "start", "stop"),
    [
        pytest.param([(0, 5, OLD), (5, 9, NEW), (9, 12, OLD)], [], [], 0, 5, id="out of order"),
        pytest.param([(0, 5, None), (5, 9, OLD)], [], [], 0, 0, id="no timestamps"),
        pytest.param([(0, 5, OLD)], [(5, 9, OLD), (9, 12, NEW)], [], 0, 9, id="both tiers"),
        pytest.param([(0, 5, OLD)], [(0, 9, NEW)], [], 0, 5, id="slice of a local segment"),
        pytest.param([(0, 5, NEW)], [(0, 5, OLD)], [], 0, 0, id="later record compacted away locally"),
        pytest.param([(0, 5, OLD), (7, 9, OLD)], [], [], 0, 5, id="offsets that another node may have"),
        pytest.param([(0, 5, OLD), (7, 9, OLD)], [], [(5, 7)], 0, 9, id="accepted gap"),
        pytest.param([(0, 5, NEW), (5, 9, OLD)], [], [(0, 5)], 0, 0, id="deleted but recoverable"),
        pytest.param([(0, 5, NEW), (5, 9, OLD)], [], [], 5, 9, id="already erased"),
        pytest.param([(3, 5, OLD)], [], [], 0, 0, id="unknown start"),
        pytest.param([], [], [], 0, 0, id="empty"),
    ],
)
def test_stop_offset(remote, local, absent, start, stop):
    assert find_stop(segments(*remote), segments(*local), absent, start, BEFORE_MS) == stop


def test_kept_segments_are_described():
    kept = describe_kept("t-0", segments((0, 5, OLD), (5, 9, NEW), (9, 12, OLD), (12, 20, NEW)), 5, BEFORE_MS)
    assert [remainder.detail for remainder in kept] == [
        "the segment with offsets 5 to 8 has a record or a transaction marker at or after the time, "
        "so any older records in it are kept",
        "offsets 9 to 11 are older than the time, but follow records that are kept",
        "offsets 9 to 19 may include older records if timestamps are out of order",
    ]


@pytest.mark.parametrize(("new", "old", "includes"), [(None, 5, True), (5, None, False), (5, 5, True), (4, 5, False)])
def test_only_a_wider_erasure_replaces_a_pending_one(new, old, includes):
    first, second = (Erasure(topic="t", before_ms=ms, requested_ms=0, partitions=()) for ms in (old, new))
    assert second.includes(first) == includes


@pytest.mark.parametrize(("new", "old", "includes"), [(None, A, True), (A, A, True), (A, None, False), (A, B, False)])
def test_erasure_of_one_topic_does_not_replace_that_of_another(new, old, includes):
    first, second = (Erasure(topic="t", topic_id=i, before_ms=None, requested_ms=0, partitions=()) for i in (old, new))
    assert second.includes(first) == includes


def test_name_with_topic_id_is_parsed():
    assert EraseTarget.parse_with_id(f"a.b.{A}") == EraseTarget("a.b", A)
    for name in ("a.b", str(A), f".{A}", f"a/b.{A}", f"a.{'B' * 22}", f"a.{'é' * 22}"):
        assert EraseTarget.parse_with_id(name) is None
