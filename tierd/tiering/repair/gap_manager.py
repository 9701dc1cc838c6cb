"""Lists and accepts gaps (`tierd gaps`): offset ranges that should be in the bucket but cannot be read from it.

An accepted gap is recorded in the partition's head, with the operator and the reason. Its segments are removed from the
catalog so that they no longer block eviction. Their remaining objects stay in the bucket.
"""

import logging
from collections.abc import Awaitable, Callable, Iterable, Sequence
from functools import partial

from tierd.base.errors import CorruptFile, RemoteUnavailable, UsageError
from tierd.base.ids import PartitionId
from tierd.base.offset_ranges import Span, covers, merge_spans, uncovered
from tierd.reader.catalog.lost_segments import LostSegment, find_faults
from tierd.reader.catalog.schema import CatalogPartition, CopyState
from tierd.reader.catalog.segment_queries import MAX_OFFSET
from tierd.reader.segments.transactions import AbortSearch, TransactionOutcome, outcome_of, read_aborted
from tierd.remote.format.heads import Gap, read_head
from tierd.tiering.context.tierer_context import TiererContext
from tierd.tiering.interface.command_results import (
    HOLE,
    GapRow,
    MissingRange,
    accepted_row,
    select_ranges,
    subtract_accepted,
    unaccepted_row,
)
from tierd.tiering.repair.listings import find_log_start, find_remote_holes, list_segments
from tierd.tiering.upload.head_writer import add_accepted_gaps, known_gaps
from tierd.tiering.upload.publisher import MetadataPublisher
from tierd.tiering.upload.scheduler import UploadScheduler

log = logging.getLogger(__name__)

NOT_FETCHED = "the source deleted these offsets before the mirror had archived them"
LOST_LOCALLY = "the disk lost these offsets before they were uploaded"


class GapManager:
    """Lists gaps (lost offset ranges) and records an operator's acceptance of them. Runs on the event loop."""

    def __init__(self, context: TiererContext, scheduler: UploadScheduler, publisher: MetadataPublisher) -> None:
        self._context = context
        self._scheduler = scheduler
        self._publisher = publisher
        self.list_logged: Callable[[PartitionId], Awaitable[Sequence[LostSegment]]] = _list_none
        """Returns the lost segments that the write-ahead log can replace."""
        publisher.on_gaps = self.apply_accepted

    async def list_gaps(self) -> tuple[GapRow, ...]:
        """Return accepted and unaccepted gaps. A corrupt head contributes none.

        Raises RemoteUnavailable, unless offsets were dropped: during such an outage the catalog's records are returned.
        """
        return tuple(row for _, row in await self._list_by_partition())

    async def _list_by_partition(self, topic: str | None = None) -> list[tuple[PartitionId, GapRow]]:
        rows: list[tuple[PartitionId, GapRow]] = []
        live = [row for row in self._live_partitions() if topic in (None, row.topic)]
        has_dropped = any(self._context.catalog.dropped.of(row.part) for row in live)
        unreachable = False
        for row in live:
            accepted: tuple[Gap, ...] = ()
            lost_kept: list[MissingRange] = []
            try:
                if not unreachable:
                    accepted = await self._read_accepted(row)
                    lost_kept = await self._find_lost_kept(row.part)
            except RemoteUnavailable:
                if not has_dropped:
                    raise
                unreachable = True
            accepted = self._all_accepted(row.part, accepted)
            rows += [(row.part, accepted_row(row.topic, row.part.partition, gap)) for gap in accepted]
            unaccepted = subtract_accepted(lost_kept + self._missing(row), accepted)
            rows += [(row.part, unaccepted_row(row.topic, row.part.partition, lost)) for lost in unaccepted]
        return rows

    async def accept(
        self, topic: str, partition: int, start: int | None, stop: int | None, *, who: str, why: str, dry: bool
    ) -> tuple[GapRow, ...]:
        """Accept the lost offsets in [start, stop), or all of the partition's, and return them.

        Earlier acceptances are never replaced. If no loss is new, the earlier acceptances of the range are returned.
        Raise UsageError if the range is not lost or can be uploaded again. Raises RemoteUnavailable.
        """
        row = await self._find_with_gap(topic, partition, start, stop) or self._find_partition(topic, partition)
        return await self._accept_in(row, start, stop, who=who, why=why, dry=dry)

    async def accept_topic(self, topic: str, *, who: str, why: str, dry: bool) -> tuple[GapRow, ...]:
        """Like `accept`, for all partitions of all topics that have had this name. The result may be empty.

        If one partition is refused, nothing is accepted.
        """
        listed = sorted(await self._list_by_partition(topic), key=lambda item: item[1].partition)
        parts = dict.fromkeys(part for part, gap in listed if not gap.accepted)
        if not parts:
            return tuple(gap for _, gap in listed)
        planned = [gap for part in parts for gap in await self._accept_partition(part, who=who, why=why, dry=True)]
        if dry:
            return tuple(planned)
        return tuple([gap for part in parts for gap in await self._accept_partition(part, who=who, why=why, dry=False)])

    async def _accept_partition(self, part: PartitionId, *, who: str, why: str, dry: bool) -> tuple[GapRow, ...]:
        if (row := self._context.catalog.partition(part)) is None:
            raise UsageError("a partition has been deleted or has moved to another node; repeat the command")
        return await self._accept_in(row, None, None, who=who, why=why, dry=dry)

    async def _accept_in(
        self, row: CatalogPartition, start: int | None, stop: int | None, *, who: str, why: str, dry: bool
    ) -> tuple[GapRow, ...]:
        name = f"{row.topic}-{row.part.partition}"
        await self._read_accepted(row)  # the head may record losses that this host has forgotten
        inside = self._inside_segments(row, start, stop) or await self._unknown_outcomes(row, start, stop)
        found = select_ranges(await self._find_lost_kept(row.part) + self._missing(row) + inside, start, stop, name)
        await self._refuse_repairable(row.part, found, name)
        if self._context.owns_logs and found[-1].start > row.end_offset:
            raise UsageError(
                f"{name}: the offsets before this gap are not uploaded yet; run `tierd copy --roll --wait`"
            )
        new = self._not_yet_accepted(row.part, found)
        if not new:
            earlier = self._all_accepted(row.part, await self._read_accepted(row))
            overlapping = (gap for gap in earlier if gap.start < found[-1].stop and found[0].start < gap.stop)
            return tuple(accepted_row(row.topic, row.part.partition, gap) for gap in overlapping)
        now_ms = self._context.clock.now_ms()
        gaps = tuple(Gap(start=lost.start, stop=lost.stop, reason=why, who=who, accepted_ms=now_ms) for lost in new)
        if not dry:
            await self.write_gaps(row.part, gaps)
            # That head still lists the lost segments, and readers would wait at a corrupt one. The next tick retries.
            await self._publisher.ensure_head_current(row.part)
        return tuple(accepted_row(row.topic, row.part.partition, gap) for gap in gaps)

    def _all_accepted(self, part: PartitionId, in_head: Sequence[Gap] = ()) -> tuple[Gap, ...]:
        """Return the gaps *in_head*, or else those in the catalog, plus the offsets dropped for lack of disk space."""
        catalog = self._context.catalog
        return add_accepted_gaps(in_head or known_gaps(catalog, part), catalog.list_dropped(part))

    def _not_yet_accepted(self, part: PartitionId, missing: Sequence[MissingRange]) -> list[MissingRange]:
        """Subtract the accepted gaps from *missing*.

        A lost segment is never split, because it is removed from the catalog only if a single gap contains it.
        """
        accepted, segments = self._all_accepted(part), self._context.losses.ranges(part)
        new: list[MissingRange] = []
        for lost in missing:
            new += [lost] if (lost.start, lost.stop) in segments else subtract_accepted([lost], accepted)
        return new

    async def write_gaps(self, part: PartitionId, gaps: Sequence[Gap]) -> None:
        """Write the gaps to the head. Every head write calls `apply_accepted`, so a crash in between loses nothing."""
        context = self._context
        if not await context.ownership.verify() or not await self._publisher.write_gaps(part, gaps):
            why = context.claim.detail or "the bucket is unreachable"
            raise RemoteUnavailable(f"cannot write the head of {context.views.name_of(part)}: {why}")

    def apply_accepted(self, part: PartitionId, gaps: Sequence[Gap]) -> None:
        """Apply the *gaps* of the partition's head to the catalog, and remove the lost segments inside them."""
        context = self._context
        new = [gap for gap in gaps if not context.catalog.is_known_gap(part, gap.start, gap.stop)]
        lost = [loss for loss in context.losses.of(part) if _is_in(loss, gaps)]
        lost_ids = {loss.segment_id for loss in lost}
        if not new and not lost:
            return
        rows = (row for loss in lost for row in context.catalog.segments_to_reload(part, loss.base, loss.base + 1))
        inside = [row for row in rows if row.state is CopyState.COPY_FINISHED and row.remote.segment_id in lost_ids]
        context.catalog.purged.add(part, [(gap.start, gap.stop) for gap in new if gap.purged_by is not None])
        context.catalog.accept_gaps(part, [(gap.start, gap.stop) for gap in new], inside)
        for row in inside:
            context.drop_cached(row.remote.segment_id)
        context.losses.clear(part, inside)
        for gap in new:
            fields = {"start": gap.start, "stop": gap.stop, "who": gap.who, "why": gap.reason}
            fields["partition"] = context.views.name_of(part)
            if gap.purged_by is None:
                log.warning("accepted a gap", extra=fields)
            else:
                log.info("skipping purged offsets of a repartition topic", extra=fields)
        context.notify_broker(part)
        self._scheduler.wake(part)

    def _missing(self, row: CatalogPartition) -> list[MissingRange]:
        """Return the lost segments, the holes in the bucket, and the gaps of the local log."""
        context = self._context
        view = context.views.get(row.part)
        log_start = find_log_start(context, row)
        lost = [MissingRange(loss.base, loss.next_base, loss.fault.why) for loss in context.losses.of(row.part)]
        expired: list[Span] = []
        if context.owns_logs:
            recorded = merge_spans([*context.catalog.never_uploaded.spans(row.part), *(view.lost if view else ())])
            taken = [(gap.start, gap.stop) for gap in lost]
            taken += context.purges.list_in(view) if view else ()
            expired = [span for gap in recorded for span in uncovered(taken, *gap)]
        why = LOST_LOCALLY if context.options.mirror is None else NOT_FETCHED
        found = [*lost, *(MissingRange(*span, why) for span in expired)]
        found += (MissingRange(*span, HOLE) for span in find_remote_holes(context, row))
        return sorted((gap for gap in found if gap.stop > log_start), key=lambda gap: gap.start)

    async def _find_lost_kept(self, part: PartitionId) -> list[MissingRange]:
        """Return the lost segments among those whose deletes are cancelled. Raises RemoteUnavailable.

        `tierd verify` requires them, but the periodic checks list only the segments above the log start offset.
        """
        catalog = self._context.catalog
        kept_from = catalog.expiries.find_kept_from(part)
        if kept_from is None:
            return []
        rows = catalog.segments(part, CopyState.COPY_FINISHED)
        kept = [row for row in rows if row.released_ms is not None and row.remote.next_base > kept_from]
        faults = find_faults(kept, (await list_segments(self._context, kept)).objects)
        lost = (row.remote for row in kept if row.remote.segment_id in faults)
        return [MissingRange(segment.base, segment.next_base, faults[segment.segment_id].why) for segment in lost]

    def _inside_segments(self, row: CatalogPartition, start: int | None, stop: int | None) -> list[MissingRange]:
        """The range [start, stop), if intact segments span it and their record counts leave that many offsets empty.

        The catalog does not know which offsets of a segment have no record, so the operator has to name them.
        """
        if start is None or stop is None or any(item.start < stop and start < item.stop for item in self._missing(row)):
            return []
        catalog = self._context.catalog
        segments = catalog.committed(row.part, start, stop)
        spans = [(item.remote.base, item.remote.next_base) for item in segments]
        accepted = [*catalog.gaps.spans(row.part), (start, stop)]
        for segment, span in zip(segments, spans, strict=True):
            records = segment.records if segment.remote.size_bytes else 0
            if records is None or records > sum(end - begin for begin, end in uncovered(accepted, *span)):
                return []
        return [MissingRange(start, stop, "no record has these offsets")] if covers(spans, start, stop) else []

    async def _unknown_outcomes(self, row: CatalogPartition, start: int | None, stop: int | None) -> list[MissingRange]:
        """The range [start, stop), if transactions with an unknown outcome span it. Only their indexes tell."""
        if start is None or stop is None or any(item.start < stop and start < item.stop for item in self._missing(row)):
            return []
        search = AbortSearch(start, stop)
        for segment in self._context.catalog.in_range(row.part, start, MAX_OFFSET):
            if segment.layout.transaction is None:
                continue
            entries = await self._context.blocking(partial(read_aborted, self._context.bucket, segment))
            is_complete = search.add_index(entries)
            unknown = (entry for entry in search.found if outcome_of(entry) is TransactionOutcome.UNKNOWN)
            if covers([(entry.first_offset, entry.marker_offset + 1) for entry in unknown], start, stop):
                return [MissingRange(start, stop, "the outcome of their transaction is unknown")]
            if is_complete:
                break
        return []

    async def _refuse_repairable(self, part: PartitionId, missing: Iterable[MissingRange], name: str) -> None:
        """Raise UsageError if the acceptance would discard an intact copy."""
        sources = {(loss.base, loss.next_base): "the write-ahead log" for loss in await self.list_logged(part)}
        if part in self._context.views:
            local = self._scheduler.planner.repairs(part, as_if_resumed=True)
            sources |= {(segment.base, segment.next_base): "local disk" for segment in local}
        for lost in missing:
            if (source := sources.get((lost.start, lost.stop))) is not None:
                offsets = f"offsets {lost.start} to {lost.stop - 1}"
                when = "" if self._context.paused is None else " after `tierd resume`"
                raise UsageError(f"{name}: {offsets} will be uploaded again from {source}{when}")

    def _live_partitions(self) -> list[CatalogPartition]:
        deleted = {topic.topic_id for topic in self._context.catalog.topics() if topic.deleted_ms is not None}
        return [row for row in self._context.catalog.partitions() if row.part.topic_id not in deleted]

    def _list_namesakes(self, topic: str, partition: int) -> list[CatalogPartition]:
        return [row for row in self._live_partitions() if (row.topic, row.part.partition) == (topic, partition)]

    async def _find_with_gap(
        self, topic: str, partition: int, start: int | None, stop: int | None
    ) -> CatalogPartition | None:
        """Return the history of a mirrored partition that has an unaccepted gap in the range, the current one first."""
        found = self._list_namesakes(topic, partition)
        may_have_several_histories = self._context.options.mirror is not None or len(found) != 1
        if not self._context.owns_logs or not may_have_several_histories:
            return None
        for row in sorted(found, key=lambda row: row.part not in self._context.views):
            accepted = self._all_accepted(row.part, await self._read_accepted(row))
            unaccepted = subtract_accepted(self._missing(row), accepted)
            if any((start or 0) < gap.stop and (stop is None or gap.start < stop) for gap in unaccepted):
                return row
        return None

    def _find_partition(self, topic: str, partition: int) -> CatalogPartition:
        found = self._list_namesakes(topic, partition)
        if len(found) > 1:
            found = [row for row in found if row.part in self._context.views]
        if not found:
            raise UsageError(f"{topic}-{partition}: no such partition in the bucket; see `tierd gaps list`")
        return found[0]

    async def _read_accepted(self, row: CatalogPartition) -> tuple[Gap, ...]:
        """Load the whole partition, which finds its lost segments, and return the gaps in its head."""
        await self._context.pages.load(row.part)
        bucket = self._context.bucket
        place = row.topic, row.part.topic_id, row.part.partition
        try:
            stored = await self._context.blocking(
                lambda: read_head(bucket.store, bucket.keys, *place, omits=lambda page: True)
            )
        except CorruptFile:
            return ()
        if stored is not None:
            self._context.catalog.never_uploaded.add(row.part, stored.head.lost)
        return () if stored is None else stored.head.gaps


async def _list_none(part: PartitionId) -> Sequence[LostSegment]:
    return ()


def _is_in(loss: LostSegment, gaps: Iterable[Gap]) -> bool:
    return any(gap.start <= loss.base and loss.next_base <= gap.stop for gap in gaps)
