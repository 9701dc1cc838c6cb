"""Collects what a bucket scan has found of one partition, including the evidence of missing records."""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, NamedTuple

from tierd.archive.inventory.archive_contents import ArchiveContents
from tierd.archive.inventory.segment_list import ExclusionTest, SegmentList
from tierd.archive.key_index.excluded_ranges import ExcludedRanges
from tierd.archive.records.events import MissingCause, MissingRecords
from tierd.base.ids import PartitionId
from tierd.base.offset_ranges import covers
from tierd.remote.metadata.heads import ALL_OFFSETS
from tierd.remote.metadata.loss_map import Loss, LossMap, LossState
from tierd.remote.object_keys import ObjectKind
from tierd.remote.status.views import ArchivedTopic

if TYPE_CHECKING:
    from tierd.archive.records.offset_file import OffsetList

_DETAILS = {
    LossState.PURGED: "an application had consumed and purged the data before it was completely archived",
    LossState.EXPIRED: "the data expired before it was uploaded",
    LossState.ACCEPTED: "the loss has been accepted",
}
_CUT_BY_GAP = (
    "the transaction is open at the permanent gap at offset {}, so it may have been aborted; "
    "--isolation read_uncommitted returns its records"
)
_ACCEPTABLE = (MissingCause.GAP, MissingCause.CORRUPT, MissingCause.TRANSACTION_UNKNOWN)
"""Any other cause may hide records that exist, even in an accepted range."""


class PartitionCut(NamedTuple):
    """Where a consistent read, or a resumed one of the latest records, ends a partition."""

    stop: int
    """It replaces the last stable offset."""
    left_out: Mapping[int, int]
    """By producer id, the offset from which its transactions count as aborted."""


class UnknownEnd(NamedTuple):
    """Why the write-ahead log may have later records than a reader gets."""

    cause: MissingCause
    detail: str
    key: str
    """That of the unreadable object, or of the folder."""


@dataclass(frozen=True, slots=True, kw_only=True)
class PartitionLog:
    """A partition with offsets [log_start, log_end), which include the missing ranges at both ends."""

    topic: str
    partition: int
    log_start: int
    log_end: int
    last_stable: int
    archived_from: int
    """The offset at which watch mode began to archive the partition, or 0 if that is not recorded."""
    segments: SegmentList
    losses: LossMap
    compacted_below: int
    """Below this offset, compaction may explain an offset without a record."""
    corrupt_manifest: str | None
    """The key of a corrupt manifest at or after `log_end`. The end of its segment is unknown."""
    excluded: ExcludedRanges = field(default_factory=ExcludedRanges)
    """What the key index shows to have no selected record."""
    latest: OffsetList | None = None
    """If set, only these offsets can be selected, because a scan has found that they are the last of their keys."""
    cut: PartitionCut | None = None
    has_vanished: bool = False
    """Whether all of its objects are missing, so that they may have had offsets after `log_end` too."""
    unknown_end: UnknownEnd | None = None
    purged_to: int = 0
    """For a repartition topic, Kafka has deleted the offsets below this one."""

    def is_purged(self, start: int, stop: int, cause: MissingCause) -> bool:
        """Return whether a purge explains these missing offsets. It may have removed only their transaction marker."""
        if cause is MissingCause.TRANSACTION_UNKNOWN:
            following = next((first for first, _ in self.losses.purged_spans if first >= stop), None)
            return following is not None and not self.segments.has_gap(start, following)
        return cause is MissingCause.GAP and covers(self.losses.purged_spans, start, stop)

    def report_missing(
        self, start: int, stop: int, cause: MissingCause, detail: str, gap_start: int | None = None
    ) -> Iterator[MissingRecords]:
        """Yield offsets [start, stop) as missing, split by state. Their transaction may be open at *gap_start*."""
        if self.is_purged(start, stop, cause):
            losses = [Loss(start, stop, LossState.PURGED)]
        elif cause in _ACCEPTABLE:
            losses = self.losses.classify_transaction(start, stop, gap_start)
        else:
            losses = [Loss(start, stop, LossState.UNACCEPTED)]
        gap_state = None if gap_start is None else self.losses.find_state(gap_start)
        is_cut = gap_state in (LossState.ACCEPTED, LossState.EXPIRED)
        for first, end, state in losses:
            why = _CUT_BY_GAP.format(gap_start) if is_cut else _DETAILS.get(state, detail)
            yield MissingRecords(self.topic, self.partition, first, end, cause, why, state.is_accepted)

    def with_cut(self, cut: PartitionCut | None) -> PartitionLog:
        if cut is None:
            return self
        return replace(self, cut=cut, last_stable=max(self.last_stable, min(cut.stop, self.log_end)))

    @property
    def corrupt_head(self) -> str | None:
        """The key of the head if it does not parse. The partition may then extend past both bounds."""
        return self.segments.corrupt_head

    @property
    def is_excluded(self) -> ExclusionTest | None:
        return self.excluded.covers if self.excluded else None

    def offset_before(self, offset: int, segments: int) -> int:
        """Return the base offset that is *segments* segments before *offset*, or the log start offset."""
        bases = self.segments.bases_before(offset, segments)
        return self.log_start if len(bases) < segments else max(self.log_start, bases[-1])


def load_partition_log(contents: ArchiveContents, topic: ArchivedTopic, number: int) -> PartitionLog:
    inventory, part = contents.inventory, PartitionId(topic.topic_id, number)
    found, head, keys = contents.partition(topic, number), inventory.heads.get(part), inventory.bucket.keys
    view, evidence, broken = found.view, found.evidence, inventory.broken_outer_segments(part)
    log_end = next((stop for start, stop in evidence.losses.recorded if start <= view.log_end < stop), view.log_end)
    # The current cleanup policy alone proves nothing, because the topic may have been compacted earlier.
    is_recorded = head is not None and head.compacted_below is not None
    return PartitionLog(
        topic=topic.name,
        partition=number,
        log_start=min([view.log_start, *(name.base for name in broken)]),
        log_end=log_end,
        # If the last segments are missing, an open transaction must not end the read before their gap.
        last_stable=view.last_stable if view.readable_to >= log_end else log_end,
        archived_from=0 if head is None else head.begun_at or 0,
        segments=contents.segment_list(topic, number, found),
        losses=evidence.losses,
        purged_to=evidence.purged_to,
        has_vanished=part in inventory.vanished,
        compacted_below=(evidence.compacted_below or 0) if is_recorded else ALL_OFFSETS,
        corrupt_manifest=next((keys.segment(n, ObjectKind.MANIFEST) for n in broken if n.base >= view.log_end), None),
    )
