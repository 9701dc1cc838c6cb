"""Loads one partition into the catalog from its object listing and its head. Blocking."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial

from tierd.base.ids import PartitionId, Uuid
from tierd.remote.metadata.heads import Head
from tierd.remote.object_keys import SegmentName
from tierd.remote.store_factory import Bucket
from tierd.tiering.catalog.catalog import Catalog
from tierd.tiering.catalog.lost_segments import find_faults
from tierd.tiering.catalog.overlap_resolution import OverlapCriteria, RunStart, resolve_overlaps
from tierd.tiering.catalog.schema import CatalogSegment
from tierd.tiering.catalog.segment_lifecycle import CopyState
from tierd.tiering.catalog.segment_loader import ListedSegment, load_row, row_from_head


@dataclass(frozen=True, slots=True)
class FaultySegment:
    """An authoritative segment with a missing or corrupt object. No other segment has its offsets."""

    row: CatalogSegment
    why: str


@dataclass(frozen=True, slots=True)
class LoadedPartition:
    authoritative: tuple[CatalogSegment, ...]
    """Ascending, without overlap."""
    superseded: tuple[CatalogSegment, ...]
    """The partition's owner deletes these."""
    faulty: tuple[FaultySegment, ...]


@dataclass(frozen=True, slots=True)
class PartitionLoader:
    """Loads partitions from the bucket into the catalog. Thread-safe. *now_ms* returns the bucket's time."""

    bucket: Bucket
    catalog: Catalog
    now_ms: Callable[[], int]

    def load(
        self,
        part: PartitionId,
        listed: Sequence[ListedSegment],
        head: Head | None,
        runs: Sequence[RunStart] = (),
        *,
        faults: Mapping[Uuid, str] | None = None,
        is_head_corrupt: bool = False,
    ) -> LoadedPartition:
        """Add the partition's new segments to the catalog and resolve overlaps.

        *runs* comes from the claims. *faults* are the known faults; if it is None, *listed* must be the complete
        listing, from which they are derived. *is_head_corrupt* means that the head cannot be parsed.
        """
        rows = {row.remote.segment_id: row for row in self.catalog.segments(part)}
        known = {key for key, row in rows.items() if row.state is not CopyState.COPY_STARTED}
        # Interrupted uploads are not in `known`, so they are evaluated like new segments.
        finished = [row for row in rows.values() if row.state is CopyState.COPY_FINISHED]
        new = self._new_rows(part, listed, head, known)
        if faults is None:
            faults = find_faults([*finished, *new], (info for segment in listed for info in segment.objects.values()))
        criteria = OverlapCriteria.of(head, runs, faults)
        if head is None:  # a row that was built from a head has no owner epoch
            from_heads = frozenset(row.remote.segment_id for row in finished if row.owner_epoch is None)
            criteria = replace(criteria, confirmed=from_heads)
        resolution = resolve_overlaps([*finished, *new], criteria)
        added = [row for row in resolution.authoritative if row.remote.segment_id not in known]
        if added:
            self.catalog.mark_copy_finished(*added)  # also creates the partition's row, with its remote end offset
        if listed or head:
            self.catalog.ensure_partition(part, listed[0].name.topic if listed else head.topic if head else "")
        if head is not None:
            self._apply_head_offsets(part, head)
        needed = [row for row in resolution.authoritative if head is None or row.remote.next_base > head.log_start]
        faulty = [FaultySegment(row, why) for row in needed if (why := faults.get(row.remote.segment_id)) is not None]
        # A corrupt head may have listed the apparent losers, so delete only those that this catalog already had.
        superseded = [row for row in resolution.superseded if not is_head_corrupt or row.remote.segment_id in rows]
        return LoadedPartition(resolution.authoritative, tuple(superseded), tuple(faulty))

    def _new_rows(
        self, part: PartitionId, listed: Sequence[ListedSegment], head: Head | None, known: set[Uuid]
    ) -> list[CatalogSegment]:
        """Return rows for the committed segments that are not in the catalog."""
        head_entries = {entry.segment_id: entry for entry in head.entries} if head else {}
        found = [segment for segment in listed if segment.name.segment_id not in known]
        fresh = [load_row(self.bucket.store, self.bucket.keys, segment, head_entries) for segment in found]
        new = [row for row in fresh if row is not None]
        if head is not None:
            new += self._head_only_rows(head, {*known, *(row.remote.segment_id for row in new)})
            self.catalog.gaps.add(part, [(gap.start, gap.stop) for gap in head.gaps])
        gaps = self.catalog.gaps  # the remains of a segment in an accepted gap are ignored
        return [row for row in new if not gaps.covers(part, row.remote.base, row.remote.next_base)]

    def _head_only_rows(self, head: Head, known: set[Uuid]) -> list[CatalogSegment]:
        """Return rows for head entries without objects: empty ranges, and lost segments above the log start offset.

        The rows reserve their offsets, because the data may still be on local disk or be restored to the bucket.
        """
        name = partial(SegmentName, head.topic, head.topic_id, head.partition)
        return [
            row_from_head(self.bucket.keys, name(entry.base, entry.segment_id), entry)
            for entry in head.entries
            if entry.segment_id not in known and (entry.size_bytes == 0 or entry.next_base > head.log_start)
        ]

    def _apply_head_offsets(self, part: PartitionId, head: Head) -> None:
        self.catalog.erased.advance({part: head.erased_to})
        if head.log_start:
            self.catalog.set_log_start(part, head.log_start)
            self.catalog.release(part, head.log_start, self.now_ms())  # the original release time is not stored
        if head.copied_to is not None:
            self.catalog.set_copied_to(part, head.copied_to)
