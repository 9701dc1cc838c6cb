"""Rebuilds lost segments that have no local copy, if the write-ahead log (WAL) still has all their records.

A lost segment holds the WAL objects with its records (`release_policy.py`) until it is replaced or accepted as
lost. One segment at a time is staged in the state directory, and replaces the lost one as a local copy would.

Runs on the event loop. `repair/wal_recovery.py` does the same for a host that starts without the local log.
"""

import asyncio
import logging
import shutil
from contextlib import closing
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path

from tierd.base.errors import TierdError
from tierd.base.files import Disk
from tierd.base.ids import PartitionId, Uuid
from tierd.base.offset_ranges import Span, covers, intersect
from tierd.config.state_files import WAL_STAGING
from tierd.reader.catalog.lost_segments import LostSegment
from tierd.reader.catalog.schema import CopyState
from tierd.reader.catalog.status_queries import list_accepted_gaps
from tierd.reader.wal.conversion import convert_wal
from tierd.reader.wal.converted import ConvertedSegment
from tierd.reader.wal.downloads import read_preambles
from tierd.reader.wal.plan import RangeFilter, WalPlan, build_plan
from tierd.reader.wal.stored_logs import StoredLog
from tierd.reader.wal.tail import read_wal_tail
from tierd.remote.errors import KeyMissing
from tierd.remote.format.notices import UnverifiedReason
from tierd.remote.stores.factory import Bucket
from tierd.remote.transfer.priority import Priority
from tierd.tiering.context.tierer_context import TiererContext
from tierd.tiering.upload.scheduler import UploadScheduler
from tierd.tiering.upload.segment_slicer import view_converted
from tierd.tiering.wal.record_keeper import WalRecordKeeper

log = logging.getLogger(__name__)

_UNLIMITED_BYTES = 2**63


@dataclass(frozen=True, slots=True)
class WalSegmentRepair:
    context: TiererContext
    disk: Disk
    keeper: WalRecordKeeper
    scheduler: UploadScheduler
    _unusable: set[Uuid] = field(default_factory=set)
    """The lost segments that the WAL has turned out not to have."""
    _scheduled: set[PartitionId] = field(default_factory=set)
    _staging: asyncio.Lock = field(default_factory=asyncio.Lock)

    async def list_logged(self, part: PartitionId) -> list[LostSegment]:
        """Return the lost segments that only the WAL can replace, in offset order. Raise `BUCKET_ERRORS`."""
        if not self._list_candidates(part):
            return []
        await self.keeper.load()
        row = self.keeper.newest.state.get(part)
        candidates = [loss for loss in self._list_candidates(part) if row and loss.next_base <= row.logged_end]
        if not candidates:
            return []
        plan = await self._plan(part, candidates[0])
        logged = await self.context.blocking(partial(_read_spans, self.context.bucket, plan))
        self._unusable.update(loss.segment_id for loss in candidates if not covers(logged, loss.base, loss.next_base))
        return [loss for loss in candidates if loss.segment_id not in self._unusable]

    async def repair(self, part: PartitionId) -> None:
        """Make one attempt for each lost segment. The partition's next retention check makes another."""
        if part in self._scheduled or not self.scheduler.planner.can_upload(part):
            return
        self._scheduled.add(part)
        try:
            for loss in await self.list_logged(part):
                async with self._staging:
                    await self._repair_segment(part, loss)
                if loss in self._list_candidates(part):
                    return  # the next segment needs the producer state of this one
        except (TierdError, OSError) as error:
            fields = {"partition": self.context.views.name_of(part)}
            log.warning("cannot rebuild a lost segment from the write-ahead log; will retry: %s", error, extra=fields)
        finally:
            self._scheduled.remove(part)

    def _list_candidates(self, part: PartitionId) -> list[LostSegment]:
        """A segment with offsets that were lost, erased or accepted as lost differs from what was logged."""
        catalog, planner = self.context.catalog, self.scheduler.planner
        losses = [loss for loss in planner.list_unrepairable(part) if loss.segment_id not in self._unusable]
        erased = (0, catalog.erased.of(part))
        removed = [erased, *catalog.never_uploaded.spans(part), *list_accepted_gaps(catalog, part)]
        return [loss for loss in losses if not intersect(removed, loss.base, loss.next_base)]

    async def _repair_segment(self, part: PartitionId, loss: LostSegment) -> None:
        context = self.context
        directory = context.options.state_dir / WAL_STAGING / str(loss.segment_id)
        try:
            segment = await self._rebuild(part, loss, directory)
            if segment is None or not await self._upload(segment):
                self._unusable.add(loss.segment_id)
        finally:
            await asyncio.to_thread(shutil.rmtree, directory, ignore_errors=True)

    async def _rebuild(self, part: PartitionId, loss: LostSegment, directory: Path) -> ConvertedSegment | None:
        """Return None if the objects turn out to be damaged, or cannot be decrypted."""
        bucket = self.context.bucket
        plan = await self._plan(part, loss)
        await asyncio.to_thread(self.disk.mkdir, directory.parent)
        convert = partial(convert_wal, bucket, plan, directory, self.disk, segment_bytes=_UNLIMITED_BYTES)
        try:
            result = await self.context.blocking(convert, Priority.BULK)
        except KeyMissing as error:
            log.error("cannot rebuild a lost segment from the write-ahead log: %s", error)
            return None
        segments = [segment for converted in result.partitions.values() for segment in converted.segments]
        return segments[0] if len(segments) == 1 else None

    async def _upload(self, segment: ConvertedSegment) -> bool:
        """Return whether *segment* is fit to replace a lost one, even if this attempt has failed."""
        context = self.context
        source = view_converted(segment, leader_epoch=context.claim.epoch, now_ms=context.clock.now_ms())
        if not self.scheduler.planner.replaces_lost(source):
            return False
        for span in segment.hidden:
            await context.unverified.record(segment.topic, segment.part, *span, UnverifiedReason.TRANSACTION_OUTCOME)
        await self.scheduler.upload_rebuilt(source)
        return True

    async def _plan(self, part: PartitionId, loss: LostSegment) -> WalPlan:
        """Plan to convert only the offsets of *loss*, including those that are deleted by now."""
        context, claims = self.context, self.keeper.claims
        tail = await context.blocking(partial(read_wal_tail, context.bucket, claims))
        await context.pages.load(part)
        lost = context.losses.ids(part)
        committed = context.catalog.segments(part, CopyState.COPY_FINISHED)
        intact = [segment for segment in committed if segment.remote.segment_id not in lost]
        row = context.catalog.partition(part)
        stored = StoredLog(end=loss.next_base, log_start=0 if row is None else row.log_start or 0, segments=intact)
        plan = build_plan(tail, claims, {part: stored})
        if (item := plan.partitions.get(part)) is None:
            return plan
        item = replace(item, log_start=min(item.log_start, loss.base), added=(), holes=[(loss.base, loss.next_base)])
        return replace(plan, partitions={part: item})


def _read_spans(bucket: Bucket, plan: WalPlan) -> list[Span]:
    """Return the offsets that the tables of the objects list for the partition of *plan*. Blocking."""
    wanted = RangeFilter(plan, plan.partitions.values())
    spans: list[Span] = []
    with closing(read_preambles(bucket, wanted.select_objects())) as preambles:
        for found in preambles:
            spans += ((start, stop) for key, start, stop, _, _ in found.iterate_rows() if key in wanted.partitions)
    return spans
