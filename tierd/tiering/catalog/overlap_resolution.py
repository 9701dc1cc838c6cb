"""Decides which segments are authoritative when the bucket has several for the same offsets.

Every reader applies the same rules (remote/LAYOUT.md, "Overlapping segments"). Segments that a later run superseded are
excluded. Then the higher epoch wins, then an intact segment, then one in the head, and then the smaller id.
"""

from bisect import bisect_left, insort
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field

from tierd.base.ids import Uuid
from tierd.base.offset_ranges import covers
from tierd.remote.metadata.heads import Head
from tierd.tiering.catalog.schema import CatalogSegment


@dataclass(frozen=True, slots=True)
class RunStart:
    """A claimed epoch and the offset of its first append to a partition."""

    epoch: int
    first_append: int


@dataclass(frozen=True, slots=True, kw_only=True)
class OverlapCriteria:
    """What the claims, the head and the listing contribute to the decision for one partition."""

    runs: Sequence[RunStart] = ()
    head_epoch: int | None = None
    in_head: frozenset[Uuid] = field(default_factory=frozenset)
    faulty: frozenset[Uuid] = field(default_factory=frozenset)
    """Segments with a missing or corrupt object."""
    confirmed: frozenset[Uuid] = field(default_factory=frozenset)
    """Segments that an earlier load found in the head, if this load has no head. No claim supersedes them."""
    prefer_head: bool = False
    """Ignore epochs. In watch mode several brokers write, and each drops its pins once the head lists those offsets."""
    erased_to: int = 0

    @classmethod
    def of(cls, head: Head | None, runs: Sequence[RunStart], faulty: Iterable[Uuid]) -> "OverlapCriteria":
        if head is None:
            return cls(runs=runs, faulty=frozenset(faulty))
        in_head = frozenset(entry.segment_id for entry in head.entries)
        is_watch_mode = head.node is not None
        return cls(
            runs=runs,
            head_epoch=head.epoch,
            in_head=in_head,
            faulty=frozenset(faulty),
            prefer_head=is_watch_mode,
            erased_to=head.erased_end,
        )


@dataclass(frozen=True, slots=True)
class OverlapResolution:
    authoritative: tuple[CatalogSegment, ...]
    """Ascending, without overlap."""
    superseded: tuple[CatalogSegment, ...]


def resolve_overlaps(segments: Iterable[CatalogSegment], criteria: OverlapCriteria) -> OverlapResolution:
    winners: list[CatalogSegment] = []  # ascending, without overlap
    superseded: list[CatalogSegment] = []
    for segment in sorted(segments, key=lambda candidate: _rank(candidate, criteria)):
        if (
            not _is_erased(segment, criteria)
            and _is_in_current_history(segment, criteria)
            and _fits_between(winners, segment)
        ):
            insort(winners, segment, key=_base)
        else:
            superseded.append(segment)
    return OverlapResolution(tuple(winners), tuple(sorted(superseded, key=_base)))


def without_accepted_losses(segments: Iterable[CatalogSegment], head: Head | None) -> list[CatalogSegment]:
    """Exclude each segment whose offsets are all in an accepted gap, unless the head still lists it.

    Their objects stay in the bucket. They are not superseded, because superseded segments are deleted.
    """
    if head is None or not head.gaps:
        return list(segments)
    in_head = {entry.segment_id for entry in head.entries}
    accepted = [(gap.start, gap.stop) for gap in head.gaps]
    return [
        row
        for row in segments
        if row.remote.segment_id in in_head or not covers(accepted, row.remote.base, row.remote.next_base)
    ]


def _fits_between(winners: list[CatalogSegment], segment: CatalogSegment) -> bool:
    index = bisect_left(winners, segment.remote.base, key=_base)
    return not any(_overlap(segment, neighbour) for neighbour in winners[max(0, index - 1) : index + 1])


def _rank(segment: CatalogSegment, criteria: OverlapCriteria) -> tuple[int, bool, bool, Uuid]:
    """Return a sort key that puts the preferred segment first: newest epoch, then intact, then listed in the head."""
    segment_id = segment.remote.segment_id
    epoch = 0 if criteria.prefer_head else _last_epoch(segment)
    return -epoch, segment_id in criteria.faulty, segment_id not in criteria.in_head, segment_id


def _last_epoch(segment: CatalogSegment) -> int:
    return segment.remote.epochs[-1].epoch if segment.remote.epochs else -1


def _base(segment: CatalogSegment) -> int:
    return segment.remote.base


def _overlap(first: CatalogSegment, second: CatalogSegment) -> bool:
    return first.remote.base < second.remote.next_base and second.remote.base < first.remote.next_base


def _confirming_epoch(segment: CatalogSegment, criteria: OverlapCriteria) -> int:
    """Return the latest run that is known to have had the segment's records in its log.

    This can be later than the run that appended them. A run in between may have claimed some of the offsets, but its
    records were then lost in a power failure or left behind on another host.
    """
    head_epoch = criteria.head_epoch if segment.remote.segment_id in criteria.in_head else None
    return max(epoch for epoch in (_last_epoch(segment), segment.owner_epoch, head_epoch) if epoch is not None)


def _is_erased(segment: CatalogSegment, criteria: OverlapCriteria) -> bool:
    """In watch mode, this includes an upload that began below the erased offset and that the head does not list."""
    remote = segment.remote
    is_late_upload = criteria.prefer_head and remote.segment_id not in criteria.in_head
    return remote.base < criteria.erased_to and (is_late_upload or remote.next_base <= criteria.erased_to)


def _is_in_current_history(segment: CatalogSegment, criteria: OverlapCriteria) -> bool:
    """Return False if a later run reused the offsets, or an earlier owner wrote the segment and the head omits it."""
    remote = segment.remote
    if remote.epochs and remote.segment_id not in criteria.confirmed:
        epoch = _confirming_epoch(segment, criteria)
        if any(run.epoch > epoch and remote.next_base > run.first_append for run in criteria.runs):
            return False
    if criteria.head_epoch is None or segment.owner_epoch is None or remote.segment_id in criteria.in_head:
        return True
    return segment.owner_epoch >= criteria.head_epoch
