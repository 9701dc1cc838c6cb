"""The changes that a tierd may make to the head of a partition that it does not lead."""

from dataclasses import replace

import pytest

from kit.harnesses.inventory import summarize
from tierd.base.ids import Uuid
from tierd.reader.catalog.segment_loader import rows_from_head
from tierd.remote.format.head_pages import HeadEntry
from tierd.remote.format.heads import Gap, Head
from tierd.remote.format.views import EpochStart
from tierd.remote.object_keys import Keys
from tierd.watch.model.head_coverage import (
    divergence_start,
    find_reused_start,
    has_other_history,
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


def test_offsets_after_the_remote_end_are_left_to_the_leader() -> None:
    for head in (HEAD, summarize(HEAD)):
        assert missing_ranges(head, [(0, 30), (30, 60)], beyond_end=False) == [(0, 10), (20, 40)]
        assert missing_ranges(head, [(45, 60)], beyond_end=True) == [(50, 60)]


def test_offsets_released_by_retention_are_not_filled() -> None:
    later = replace(HEAD, log_start=40)
    assert missing_ranges(later, [(0, 50)], beyond_end=True) == []
    assert missing_ranges(summarize(later), [(0, 50)], beyond_end=True) == []
    assert with_lower_log_start(later, 0) == later
    assert with_lower_log_start(HEAD, 0).log_start == 0


def test_first_of_two_overlapping_fills_wins() -> None:
    head = with_entries(with_entries(HEAD, [entry(20, 30)]), [entry(20, 35), entry(35, 40)])
    assert [(item.base, item.next_base) for item in head.entries] == [(10, 20), (20, 30), (35, 40), (40, 50)]


def test_recorded_gap_covers_only_offsets_that_are_still_missing() -> None:
    head = with_gaps(HEAD, [Gap(start=15, stop=60, reason="disk full")])
    assert [(gap.start, gap.stop) for gap in head.gaps] == [(20, 40)]
    assert [(gap.start, gap.stop) for gap in with_entries(head, [entry(30, 40)]).gaps] == [(20, 30)]


@pytest.mark.parametrize(("offset", "epoch", "dead"), [(5, 0, False), (19, 1, False), (20, 1, True), (30, 4, False)])
def test_record_is_divergent_if_the_history_has_another_epoch(offset: int, epoch: int, dead: bool) -> None:
    assert is_divergent([EpochStart(1, 10), EpochStart(3, 20)], offset, epoch) is dead


def test_remote_segments_discarded_by_a_later_election_are_detected() -> None:
    entries = tuple(replace(item, epochs=(EpochStart(3, item.base),)) for item in HEAD.entries)
    head = summarize(replace(HEAD, entries=entries))
    assert divergence_start(head, [EpochStart(3, 0), EpochStart(4, 15)]) == 10
    assert divergence_start(head, [EpochStart(3, 0), EpochStart(4, 45)]) == 40
    assert divergence_start(head, [EpochStart(3, 0), EpochStart(4, 50)]) is None
    assert divergence_start(head, [EpochStart(2, 0)]) is None  # here the replica is out of date, not the head


@pytest.mark.parametrize(
    ("archived", "epochs", "stop", "expected"),
    [
        ((3, 4), {3: 0}, 40, False),  # the replica was removed before a clean election
        ((3, 4), {3: 0}, 60, True),
        ((3, 3), {3: 0, 4: 50}, 60, False),
        ((3, 3), {3: 0, 4: 45}, 60, True),
        ((3, 3), {3: 0, 4: 30}, 30, False),  # only the records before the election are uploaded
        ((3, 3), {3: 0, 4: 30}, 40, True),
        ((3, 5), {3: 0, 4: 30}, 40, False),
        ((4, 4), {3: 0, 4: 15}, 40, False),  # a follower of a compacted log has dated the epoch late
        ((1, 3), {1: 0, 2: 15}, 40, False),  # the head's writer has seen this election
        ((3, 4), {}, 60, False),
    ],
)
def test_elections_after_the_head_separate_histories(archived, epochs, stop, expected) -> None:
    entries = (
        replace(item, index_sizes=(0, 0, 0, 0), epochs=(EpochStart(epoch, item.base),))
        for item, epoch in zip(HEAD.entries, archived, strict=True)
    )
    rows = rows_from_head(Keys(""), replace(HEAD, entries=tuple(entries)), except_for=())
    local = [EpochStart(*entry) for entry in epochs.items()]
    assert has_other_history(HEAD, [row.remote for row in rows], local, stop) is expected


@pytest.mark.parametrize(
    ("epochs", "changes", "expected"),
    [
        ({3: 0, 4: 4, 5: 7}, {}, 4),
        ({4: 0}, {}, 0),
        ({3: 0, 4: 10}, {}, None),
        ({2: 0, 3: 4}, {}, None),
        ({4: 0}, {"lineage": ()}, None),
        ({4: 0}, {"erased_to": 6}, 6),
        ({4: 0}, {"erased_to": 10}, None),
        ({4: 0}, {"erased_all": True}, None),
    ],
)
def test_log_start_offset_falls_to_a_later_election_but_not_below_an_erasure(epochs, changes, expected) -> None:
    head = replace(HEAD, **{"lineage": (EpochStart(3, 10),), **changes})
    assert find_reused_start(head, [EpochStart(*entry) for entry in epochs.items()]) == expected
