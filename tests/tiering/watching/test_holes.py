"""What a tierd that does not lead a partition may add to its head."""

from dataclasses import replace

import pytest

from tierd.base.ids import Uuid
from tierd.remote.metadata.head_pages import HeadEntry
from tierd.remote.metadata.heads import Gap, Head
from tierd.remote.segment.manifest import EpochStart
from tierd.tiering.watch.head_coverage import (
    divergence_start,
    is_divergent,
    missing_ranges,
    with_entries,
    with_gaps,
    with_lower_log_start,
)

ID = Uuid(b"i" * 16)


def entry(base: int, stop: int) -> HeadEntry:
    return HeadEntry(base=base, next_base=stop, segment_id=ID, size_bytes=1, index_sizes=())


HEAD = Head(
    topic="orders", topic_id=ID, partition=0, epoch=3, node=1, incarnation=ID, updated_ms=0,
    log_start=10, begun_at=10, copied_to=50, entries=(entry(10, 20), entry(40, 50)),
)  # fmt: skip


def test_what_the_leader_has_not_come_to_is_left_to_it() -> None:
    assert missing_ranges(HEAD, [(0, 30), (30, 60)], beyond_end=False) == [(0, 10), (20, 40)]
    assert missing_ranges(HEAD, [(45, 60)], beyond_end=True) == [(50, 60)]


def test_what_retention_has_let_go_does_not_come_back() -> None:
    later = replace(HEAD, log_start=40)
    assert missing_ranges(later, [(0, 50)], beyond_end=True) == []
    assert with_lower_log_start(later, 0) == later
    assert with_lower_log_start(HEAD, 0).log_start == 0


def test_of_two_that_fill_one_hole_the_first_counts() -> None:
    head = with_entries(with_entries(HEAD, [entry(20, 30)]), [entry(20, 35), entry(35, 40)])
    assert [(one.base, one.next_base) for one in head.entries] == [(10, 20), (20, 30), (35, 40), (40, 50)]


def test_a_gap_is_only_what_nobody_had() -> None:
    head = with_gaps(HEAD, [Gap(start=15, stop=60, reason="no room")])
    assert [(gap.start, gap.stop) for gap in head.gaps] == [(20, 40)]
    assert [(gap.start, gap.stop) for gap in with_entries(head, [entry(30, 40)]).gaps] == [(20, 30)]


@pytest.mark.parametrize(("offset", "epoch", "dead"), [(5, 0, False), (19, 1, False), (20, 1, True), (30, 4, False)])
def test_records_of_another_history(offset: int, epoch: int, dead: bool) -> None:
    assert is_divergent([EpochStart(1, 10), EpochStart(3, 20)], offset, epoch) is dead


def test_what_an_election_since_has_dropped_is_no_reason_to_let_go_of_a_pin() -> None:
    head = replace(HEAD, entries=tuple(replace(one, epochs=(EpochStart(3, one.base),)) for one in HEAD.entries))
    assert divergence_start(head, [EpochStart(3, 0), EpochStart(4, 45)]) == 40
    assert divergence_start(head, [EpochStart(3, 0), EpochStart(4, 50)]) is None
    assert divergence_start(head, [EpochStart(2, 0)]) is None  # it is the replica that is out of date
