"""Range verdicts, samples and partition checks, none of which needs a bucket."""

import os
from dataclasses import replace
from typing import Any

import pytest

from kit.builders.remote_log import PART
from tierd.base.ids import Uuid
from tierd.reader.catalog.overlap_resolution import RunStart
from tierd.reader.catalog.segment_loader import row_from_head
from tierd.reader.verify.checkpoint import Budget, Cost, Cursor, VerifyCheckpoint, starting_checkpoint
from tierd.reader.verify.findings import Finding, RangeVerdict, Verdict, is_in_sample, range_verdicts, worst_verdict
from tierd.reader.verify.partition_check import (
    CorruptManifest,
    PartitionCheck,
    PartitionToVerify,
    SegmentToVerify,
    check_partition,
    confirmed_findings,
)
from tierd.remote.format.head_pages import HeadEntry
from tierd.remote.format.heads import Gap, Head, LossMap
from tierd.remote.format.views import EpochStart
from tierd.remote.object_keys import Keys, ObjectKind, SegmentName
from tierd.remote.store import ObjectInfo

OK, WARNING, FAILURE = Verdict
KEYS = Keys("p/")


def uuid(number: int) -> Uuid:
    return Uuid(bytes(15) + bytes([number]))


def segment(number: int, base: int, next_base: int, *epochs: tuple[int, int], size_bytes: int = 10) -> HeadEntry:
    starts = tuple(EpochStart(*item) for item in epochs or ((0, base),))
    return HeadEntry(
        base=base, next_base=next_base, segment_id=uuid(number), size_bytes=size_bytes, index_sizes=(), epochs=starts
    )


def listed(entry: HeadEntry, *missing: ObjectKind, named: bool = True) -> SegmentToVerify:
    name = SegmentName("t", PART.topic_id, 0, entry.base, entry.segment_id)
    stem = KEYS.stem(name)
    objects = {
        kind: ObjectInfo(key=stem + kind, size=0 if kind is ObjectKind.INDEXES else 10, etag="e", modified_ms=0)
        for kind in ObjectKind
        if kind not in missing and entry.size_bytes
    }
    row = row_from_head(KEYS, name, entry)
    return SegmentToVerify(name=name, stem=stem, row=row, objects=objects, entry=entry if named else None)


def head(*entries: HeadEntry, log_start: int = 0, copied_to: int | None = None, gaps: tuple[Gap, ...] = ()) -> Head:
    return Head(
        topic="t", topic_id=PART.topic_id, partition=0, epoch=0, incarnation=uuid(99), updated_ms=0,
        log_start=log_start, copied_to=copied_to, gaps=gaps, entries=entries,
    )  # fmt: skip


def listing(*segments: SegmentToVerify, head: Head | None = None, runs: tuple[RunStart, ...] = ()) -> PartitionToVerify:
    return PartitionToVerify(part=PART, topic="t", head=head, segments=segments, runs=runs)


def check_whole(listing: PartitionToVerify, *arguments: Any) -> PartitionCheck:
    return check_partition(KEYS, [listing], *arguments)


def verdicts(check: PartitionCheck) -> list[tuple[Verdict, int, int]]:
    return [(item.verdict, item.start, item.stop) for item in check.findings]


def test_ranges_are_split_and_merged_by_verdict_and_reasons() -> None:
    found = [
        Finding(FAILURE, 10, 20, "gone"),
        Finding(WARNING, 15, 30, "old"),
        Finding(WARNING, 30, 40, "old"),
        Finding(FAILURE, 90, 95, "known without a check"),
    ]
    assert range_verdicts([(0, 10), (10, 20), (20, 50)], found, LossMap()) == [
        RangeVerdict(OK, 0, 10),
        RangeVerdict(FAILURE, 10, 15, ("gone",)),
        RangeVerdict(FAILURE, 15, 20, ("gone", "old")),
        RangeVerdict(WARNING, 20, 40, ("old",)),
        RangeVerdict(OK, 40, 50),
        RangeVerdict(FAILURE, 90, 95, ("known without a check",)),
    ]


def test_failure_becomes_a_warning_only_inside_an_accepted_gap() -> None:
    gap = Gap(start=10, stop=20, reason="the disk burnt")
    found = range_verdicts([(0, 30)], [Finding(FAILURE, 5, 25, "gone")], LossMap((gap,)))
    assert [(item.verdict, item.start, item.stop) for item in found] == [
        (OK, 0, 5),
        (FAILURE, 5, 10),
        (WARNING, 10, 20),
        (FAILURE, 20, 25),
        (OK, 25, 30),
    ]
    assert "the disk burnt" in found[2].reasons[0]


def test_unchecked_offsets_have_no_range() -> None:
    assert range_verdicts([], [], LossMap((Gap(start=1, stop=2, reason="r"),))) == []
    assert worst_verdict([]) is OK
    assert worst_verdict([OK, FAILURE, WARNING]) is FAILURE


@pytest.mark.parametrize(("percent", "turns"), [(100.0, 1), (25.0, 4), (10.0, 10), (0.5, 200)])
def test_samples_of_successive_passes_partition_all_segments(percent: float, turns: int) -> None:
    ids = [Uuid(os.urandom(16)) for _ in range(2000)]
    taken = [{item for item in ids if is_in_sample(item, percent, turn)} for turn in range(turns)]
    assert set().union(*taken) == set(ids)
    assert sum(map(len, taken)) == len(ids)
    assert taken[0] == {item for item in ids if is_in_sample(item, percent, turns)}


def test_intact_partition_has_no_findings() -> None:
    entries = segment(1, 0, 10), segment(2, 10, 20, size_bytes=0), segment(3, 20, 30)
    check = check_whole(listing(*map(listed, entries), head=head(*entries, copied_to=30)))
    assert verdicts(check) == []
    assert [item.base for item in check.authoritative] == [0, 10, 20]
    assert (check.log_start, check.copied_to) == (0, 30)


@pytest.mark.parametrize("kind", ObjectKind)
def test_missing_object_is_named_in_the_finding(kind: ObjectKind) -> None:
    entries = segment(1, 0, 10), segment(2, 10, 20)
    check = check_whole(
        listing(listed(entries[0], kind), listed(entries[1]), head=head(*entries, log_start=4, copied_to=20))
    )
    assert verdicts(check) == [(FAILURE, 4, 10)]
    assert check.findings[0].reason.endswith(f"{kind} is missing")


def test_gaps_before_between_and_after_segments_are_failures() -> None:
    entries = segment(1, 5, 10), segment(2, 20, 30)
    check = check_whole(listing(*map(listed, entries), head=head(*entries, log_start=2, copied_to=40)))
    assert verdicts(check) == [(FAILURE, 2, 5), (FAILURE, 10, 20), (FAILURE, 30, 40)]


def test_gap_before_a_segment_that_the_head_lacks_is_a_warning() -> None:
    """It may be an empty range left by compaction, which only the head records."""
    first, new = segment(1, 0, 10), segment(2, 20, 30)
    check = check_whole(listing(listed(first), listed(new, named=False), head=head(first, copied_to=10)))
    assert verdicts(check) == [(WARNING, 10, 20)]


def test_recorded_loss_before_a_segment_that_the_head_lacks_is_a_failure() -> None:
    first, new = segment(1, 0, 10), segment(2, 20, 30)
    with_loss = replace(head(first, copied_to=10), lost=((10, 15),))
    check = check_whole(listing(listed(first), listed(new, named=False), head=with_loss))
    assert verdicts(check) == [(FAILURE, 10, 15), (WARNING, 15, 20)]


def test_gap_before_an_unlisted_segment_is_a_failure_in_watch_mode() -> None:
    """A leader uploads past the offsets that it lacks, and may never write the head again."""
    first, new = segment(1, 0, 10), segment(2, 20, 30)
    watched = replace(head(first, copied_to=10), node=1)
    assert verdicts(check_whole(listing(listed(first), listed(new, named=False), head=watched))) == [(FAILURE, 10, 20)]


def test_without_a_head_the_log_starts_at_the_first_segment() -> None:
    check = check_whole(listing(listed(segment(1, 5, 10), named=False), listed(segment(2, 12, 20), named=False)))
    assert verdicts(check) == [(FAILURE, 10, 12)]
    assert (check.log_start, check.copied_to) == (5, 20)
    assert verdicts(check_whole(listing())) == []


def test_segments_below_the_log_start_are_not_checked() -> None:
    entries = segment(1, 0, 10), segment(2, 10, 20)
    check = check_whole(
        listing(listed(entries[0], ObjectKind.LOG), listed(entries[1]), head=head(*entries, log_start=10))
    )
    assert verdicts(check) == []
    assert [item.base for item in check.authoritative] == [10]


def test_segment_superseded_by_a_later_claim_is_not_authoritative() -> None:
    old, new = segment(1, 10, 30, (1, 10)), segment(2, 10, 20, (2, 10))
    runs = (RunStart(1, 0), RunStart(2, 10))
    check = check_whole(
        listing(listed(segment(3, 0, 10, (1, 0))), listed(old, named=False), listed(new, named=False), runs=runs)
    )
    assert verdicts(check) == [(WARNING, 10, 30)]
    assert [item.name.segment_id for item in check.authoritative] == [uuid(3), uuid(2)]


def test_uploaded_replacement_supersedes_a_damaged_segment() -> None:
    broken, again = segment(1, 0, 10), segment(2, 0, 10)
    check = check_whole(listing(listed(broken, ObjectKind.LOG), listed(again, named=False), head=head(broken)))
    assert verdicts(check) == []
    assert [item.name.segment_id for item in check.authoritative] == [uuid(2)]


@pytest.mark.parametrize("epochs", [((3, 0), (2, 5)), ((2, 4), (3, 2)), ((2, 0), (3, 10))])
def test_epochs_within_a_segment_must_ascend(epochs: tuple[tuple[int, int], ...]) -> None:
    assert verdicts(check_whole(listing(listed(segment(1, 0, 10, *epochs))))) == [(FAILURE, 0, 10)]


def test_epochs_must_not_decrease_between_segments() -> None:
    good = check_whole(listing(listed(segment(1, 0, 10, (2, 0), (4, 5))), listed(segment(2, 10, 20, (4, 10), (5, 12)))))
    assert verdicts(good) == []
    entries = segment(1, 0, 10, (2, 0), (4, 5)), segment(2, 10, 20, (3, 10))
    bad = check_whole(listing(*map(listed, entries), head=head(*entries)))
    assert verdicts(bad) == [(FAILURE, 10, 20)]
    without_head = check_whole(listing(*map(listed, entries)))  # the election of epoch 4 discarded the second
    assert (verdicts(without_head), without_head.copied_to) == ([], 10)


def test_corrupt_manifest_is_a_failure_unless_another_segment_covers_it() -> None:
    unread = (CorruptManifest(10, "no manifest"),)
    alone = replace(listing(listed(segment(1, 0, 10)), listed(segment(2, 20, 30))), corrupt_manifests=unread)
    assert verdicts(check_whole(alone)) == [(FAILURE, 10, 20), (FAILURE, 10, 20)]
    covered = replace(listing(listed(segment(1, 0, 20))), corrupt_manifests=unread)
    assert verdicts(check_whole(covered)) == [(WARNING, 10, 20)]
    last = replace(listing(listed(segment(1, 0, 10))), corrupt_manifests=unread)
    assert verdicts(check_whole(last)) == [(FAILURE, 10, 11)]


def test_corrupt_head_fails_the_whole_partition() -> None:
    check = check_whole(replace(listing(listed(segment(1, 0, 10))), head_problem="p/x.json: byte 0: not JSON"))
    assert verdicts(check) == [(FAILURE, 0, 10)]


def test_findings_caused_by_a_concurrent_writer_are_not_confirmed() -> None:
    entries = segment(1, 0, 10), segment(2, 10, 20)
    first = check_whole(
        listing(listed(entries[0], ObjectKind.LOG), listed(entries[1]), head=head(*entries, copied_to=30))
    )
    assert verdicts(first) == [(FAILURE, 0, 10), (FAILURE, 20, 30)]
    released = check_whole(listing(listed(entries[1]), head=head(entries[1], log_start=10, copied_to=40)))
    assert [item.reason for item in confirmed_findings(first, released)] == ["no segment has these offsets"]
    assert confirmed_findings(check_whole(listing(listed(entries[0]))), released) == ()


def test_failure_is_confirmed_if_only_its_reason_changes():
    """The head is rewritten between the checks, and no longer lists the segment whose data is missing."""
    lost, intact = segment(1, 0, 10), segment(2, 10, 20)
    first = check_whole(listing(listed(lost, ObjectKind.LOG), listed(intact), head=head(lost, intact, copied_to=20)))
    second = check_whole(listing(listed(intact), head=head(intact, log_start=0, copied_to=20)))
    assert first.findings[0].reason != second.findings[0].reason
    assert [(item.verdict, item.start, item.stop) for item in confirmed_findings(first, second)] == [(FAILURE, 0, 10)]


def test_budget_limits_requests_and_bytes() -> None:
    assert Budget().allows(Cost(10**9, 10**15))
    assert Budget(requests=5).allows(Cost(5, 10**9))
    assert not Budget(requests=5).allows(Cost(6, 0))
    assert not Budget(bytes=5).allows(Cost(0, 6))


def test_only_an_unfinished_pass_with_the_same_parameters_is_resumed() -> None:
    fresh = VerifyCheckpoint(url="u", deep=True, percent=10.0)
    cursor = Cursor(topic="t", topic_id=uuid(1), partition=0, offset=5)
    half, whole = replace(fresh, turn=3, cursor=cursor), replace(fresh, turn=3)
    assert starting_checkpoint(None, fresh, start_over=False) == fresh
    assert starting_checkpoint(half, fresh, start_over=False) == half
    assert starting_checkpoint(half, fresh, start_over=True) == replace(fresh, turn=3)
    assert starting_checkpoint(whole, fresh, start_over=False) == replace(fresh, turn=4)
    for other in (replace(fresh, url="v"), replace(fresh, deep=False), replace(fresh, percent=5.0)):
        assert starting_checkpoint(half, other, start_over=False) == other


@pytest.mark.parametrize(("ended_at", "expected"), [(0, []), (7, [(Verdict.WARNING, 0, 7)])])
def test_last_offsets_of_a_deleted_topic_are_a_warning_until_they_are_uploaded_or_lost(ended_at, expected):
    check = check_whole(listing(head=replace(head(copied_to=0), ended_at=ended_at)))
    assert [(found.verdict, found.start, found.stop) for found in check.findings] == expected
