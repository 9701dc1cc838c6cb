"""Leader epoch history selection, missing ranges, and the names under which topics are served."""

import pytest

from kit.builders.remote_log import bare_segment
from tierd.base.ids import Uuid
from tierd.reader.catalog.overlap_resolution import is_within_epochs, missing_ranges, newest_segment, without_contained
from tierd.reader.catalog.schema import CatalogSegment, CopyState
from tierd.reader.inventory.archived_topics import NameCandidate, assign_names
from tierd.remote.format.views import EpochStart


def ident(number: int) -> Uuid:
    return Uuid(number.to_bytes(16, "big"))


def segment(base: int, next_base: int, *epochs: tuple[int, int], number: int = 0) -> CatalogSegment:
    remote = bare_segment(base, next_base, ident(number or base + 1), *epochs)
    return CatalogSegment(remote=remote, state=CopyState.COPY_FINISHED)


def lineage(*epochs: tuple[int, int]) -> list[EpochStart]:
    return [EpochStart(*epoch) for epoch in epochs]


LOG = lineage((1, 10), (3, 40), (4, 40), (6, 80))
"""Epoch 3 has no records."""


@pytest.mark.parametrize(
    ("found", "counts"),
    [
        (segment(10, 40, (1, 10)), True),
        (segment(0, 30, (0, 0), (1, 10)), True),  # starts before the log start offset
        (segment(0, 9, (0, 0)), False),  # entirely before the log start offset
        (segment(10, 41, (1, 10)), False),  # extends past the end of its epoch
        (segment(20, 60, (1, 20), (4, 40)), True),
        (segment(20, 60, (1, 20), (4, 45)), False),  # the epoch starts at another offset
        (segment(20, 60, (1, 20), (2, 30), (4, 40)), False),  # unknown epoch
        (segment(20, 60, (1, 20), (3, 40), (4, 40)), True),  # an epoch without records is ignored
        (segment(39, 60, (4, 39)), False),  # starts before its epoch
        (segment(80, 900, (6, 80)), True),
        (segment(80, 90, (7, 80)), False),  # later than every known epoch
        (segment(50, 90, (4, 50), (6, 80)), True),
        (segment(50, 90, (1, 50), (6, 80)), False),  # skips an epoch
    ],
)
def test_segment_must_fit_the_epochs_of_the_newest_segment(found: CatalogSegment, counts: bool) -> None:
    assert is_within_epochs(found, LOG) is counts


def test_segment_is_accepted_if_either_side_has_no_epochs() -> None:
    assert is_within_epochs(segment(0, 5), LOG)
    assert is_within_epochs(segment(0, 5, (1, 0)), [])


def test_newest_segment_has_the_highest_epoch() -> None:
    late, low = segment(80, 90, (6, 80)), segment(100, 200, (4, 100))
    assert newest_segment([low, late, segment(70, 80, (6, 70))]) is late
    assert newest_segment([]) is None


def test_contained_segments_are_dropped() -> None:
    first, overlaps = segment(0, 100, (1, 0)), segment(50, 150, (1, 50))
    inside, twice = segment(60, 90, (1, 60)), segment(0, 100, (1, 0), number=9)
    assert without_contained([inside, overlaps, twice, first]) == [first, overlaps]


def test_missing_ranges_are_the_offsets_that_no_segment_covers() -> None:
    segments = [segment(10, 20), segment(15, 30), segment(40, 50)]
    assert list(missing_ranges(segments, 0, 60)) == [(0, 10), (30, 40), (50, 60)]
    assert list(missing_ranges(segments, 12, 50)) == [(30, 40)]
    assert list(missing_ranges(segments, 35, 37)) == [(35, 37)]
    assert list(missing_ranges([], 3, 3)) == []
    assert list(missing_ranges([], 3, 5)) == [(3, 5)]


def test_retired_history_gives_up_its_name_even_if_a_fast_clock_has_dated_it():
    old, new = ident(1), ident(2)
    found = assign_names([NameCandidate("t", old, 900, is_retired=True), NameCandidate("t", new, 200)])
    assert found == {new: "t", old: f"t.{old}"}


def test_newest_topic_keeps_its_name_and_others_get_an_id_suffix() -> None:
    old, new, other, own = (ident(n) for n in (1, 2, 3, 4))
    found = assign_names(
        [
            NameCandidate("t", old, 100),
            NameCandidate("t", new, 200),
            NameCandidate("u", other, 5),
            NameCandidate("__consumer_offsets", own, 300),
        ]
    )
    assert found == {new: "t", old: f"t.{old}", other: "u", own: f"__consumer_offsets.{own}"}
