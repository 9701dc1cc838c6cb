"""Uploads the records that only the write-ahead log (WAL) has as ordinary segments, when a daemon starts. Blocking.

`tiering/wal/writer.py` explains the whole rule and its terms, and `reader/wal/plan.py` what is taken from the objects.
This runs if a local log lacks or contradicts the WAL, as on a new host. It runs after the run's fence, so the previous
owner can acknowledge nothing more, and before its claim, which must state where each log continues. The rest of the
startup then sees only segments. No WAL object is deleted or changed here.

A crash may interrupt it at any step. The next start then plans again from the end of the uploaded segments, and does
not examine the offsets below. That end must therefore never pass something that is still to be recovered or reported:

- The segments of a partition are uploaded in parallel, but *committed*, by writing their manifests, in offset order.
- Before a segment that follows lost offsets is committed, the partition's head records them as lost.
- Before the first segment of a topic that no claim names is committed, the partition gets a head. Without either, a
  late upload of the previous owner would be taken for a conflicting one of other software (`overlap_resolution.py`).
- Before a segment with a hidden transaction (`wal/segment_builder.py`) is committed, a notice in the bucket reports it.

Lost offsets that no segment follows are left to the startup comparison, which knows that the WAL had assigned them.

The segments are staged in the state directory. With little free space there, they are smaller.

Each commit and each head needs a recent claim check, so a later fence ends the recovery with ClaimLost.
"""

import logging
import shutil
from collections import deque
from collections.abc import Callable
from concurrent.futures import Future
from dataclasses import replace
from functools import partial
from typing import NamedTuple

from tierd.base.clock import format_utc
from tierd.base.files import Disk
from tierd.base.ids import PartitionId, TopicPartition
from tierd.base.offset_ranges import intersect, merge_spans, subtract, uncovered
from tierd.config.state_files import WAL_STAGING
from tierd.config.topic_settings import MIB
from tierd.reader.catalog.overlap_resolution import list_run_starts
from tierd.reader.catalog.schema import CopyState
from tierd.reader.catalog.segment_loader import to_head_entry
from tierd.reader.catalog.segment_queries import MAX_OFFSET
from tierd.reader.wal.conversion import convert_wal
from tierd.reader.wal.converted import ConvertedSegment
from tierd.reader.wal.plan import PartitionPlan, build_plan
from tierd.reader.wal.stored_logs import StoredLog
from tierd.remote.format.claims import check_not_fenced
from tierd.remote.format.heads import Head, update_head, with_expired
from tierd.remote.format.notices import UnverifiedOffsets, UnverifiedReason
from tierd.remote.transfer.task_group import TaskGroup
from tierd.tiering.context.tierer_context import TiererContext
from tierd.tiering.fencing.ownership import SharedCheck
from tierd.tiering.interface.options import COMMIT_WITHIN_MS
from tierd.tiering.startup.bucket_reconciler import Reconciliation
from tierd.tiering.upload.head_writer import known_gaps
from tierd.tiering.upload.log_object import UploadWindow
from tierd.tiering.upload.segment_slicer import view_converted
from tierd.tiering.upload.segment_uploader import SegmentUploader, UploadCancelled, UploadResources, WriterIdentity

log = logging.getLogger(__name__)

_SHARE_OF_FREE_SPACE = 0.2
"""The limit of the incomplete segments, which can reach twice their limit, and that of the uploading ones."""
_MIN_SPOOLED_BYTES = MIB
_MAX_UPLOADING_BYTES = 256 * MIB
"""The conversion waits while this much is being uploaded, which bounds its files."""
_RECENT_SEGMENTS = 16
"""A missing segment is taken from the WAL if it is among this many last ones."""
_LOG_INTERVAL_MS = 10_000


class _Upload(NamedTuple):
    future: Future[None]
    size_bytes: int


class WalRecovery:
    """One attempt. The newest claim of *found* must be this run's fence.

    *on_corrupt_head* receives the bytes and the parse error of a head before it is replaced.
    """

    def __init__(
        self,
        context: TiererContext,
        disk: Disk,
        found: Reconciliation,
        on_corrupt_head: Callable[[TopicPartition, bytes, str], None],
    ) -> None:
        bucket = context.bucket
        self._context = context
        self._disk = disk
        self._found = found
        self._on_corrupt_head = on_corrupt_head
        self._fence = found.claims[-1]
        self._owner = SharedCheck(
            partial(check_not_fenced, bucket.store, bucket.keys, self._fence.epoch), context.clock
        )
        window = UploadWindow(bucket.transfers, lambda: context.options.remote)
        self._resources = UploadResources(bucket, context.catalog, context.clock, context.options, window)
        self._superseded = {row.remote.segment_id for row in found.superseded}
        """The segments that a new head must not list."""
        self._faulty = {segment.row.remote.segment_id for segment in found.faulty}
        """The damaged segments. One is superseded when the WAL replaces it."""
        stored = {part: self._add_recent_segments(part, stored) for part, stored in found.wal.lacking.items()}
        self._plan = build_plan(found.wal.tail, found.claims, stored)
        self._share_bytes = int(disk.free_bytes(context.options.state_dir) * _SHARE_OF_FREE_SPACE)
        self._uploads: deque[_Upload] = deque()
        """The uploads that have not been waited for, oldest first."""
        self._last_uploads: dict[PartitionId, Future[None]] = {}
        """For each partition, the upload after which its next segment may be committed."""
        self._with_head: set[PartitionId] = set()
        """The partitions whose head this attempt has written."""
        self._logged_ms = context.clock.monotonic_ms()

    def run(self) -> None:
        """Store the startup's notices about the WAL, then the segments, and then the final heads.

        Raise ClaimLost, UploadCancelled, DiskFull, OSError and the errors of the bucket.
        """
        with self._context.bucket.transfers.group() as group:
            list(group.imap(self._context.unverified.store_now, self._found.wal.unverified))
            if self._plan.partitions:
                self._convert_and_upload()
                list(group.imap(self._write_head, self._plan.partitions.values()))

    def _add_recent_segments(self, part: PartitionId, stored: StoredLog) -> StoredLog:
        """Return *stored* with the last intact segments, and the holes among them that the WAL may fill."""
        catalog, count = self._context.catalog, _RECENT_SEGMENTS
        last = self._context.pages.read(partial(catalog.find_last, part, limit=count))
        committed = catalog.committed(part, last[0].base, MAX_OFFSET) if last else []
        current = [row for row in committed if row.remote.segment_id not in self._superseded]
        recent = current[-_RECENT_SEGMENTS:]
        intact = [row for row in recent if row.remote.segment_id not in self._faulty]
        spans = [(row.remote.base, row.remote.next_base) for row in intact]
        holes = uncovered(spans, recent[0].remote.base, stored.end) if recent else []
        return replace(stored, segments=intact, holes=holes)

    def _convert_and_upload(self) -> None:
        bucket = self._context.bucket
        plan = self._plan
        directory = self._context.options.state_dir / WAL_STAGING
        fields = {"partitions": len(plan.partitions), "as_of": format_utc(plan.cut_ms or 0)}
        log.warning("recovering records from the write-ahead log", extra=fields)
        self._disk.mkdir(directory)
        try:
            with bucket.transfers.group() as group:
                result = convert_wal(
                    bucket,
                    plan,
                    directory,
                    self._disk,
                    on_segment=partial(self._start_upload, group),
                    on_progress=self._on_progress,
                    max_spooled_bytes=max(self._share_bytes, _MIN_SPOOLED_BYTES),
                )
                for upload in self._uploads:
                    upload.future.result()
        finally:
            shutil.rmtree(directory, ignore_errors=True)
        for message in result.damage:
            log.error("the write-ahead log is damaged: %s", message)
        if (loss := result.describe_loss()) is not None:
            log.error("%s", loss)

    def _on_progress(self, done_bytes: int, total_bytes: int) -> None:
        if self._context.stopping:
            raise UploadCancelled("the recovery from the write-ahead log was interrupted")
        now_ms = self._context.clock.monotonic_ms()
        if now_ms - self._logged_ms >= _LOG_INTERVAL_MS:
            self._logged_ms = now_ms
            log.info("reading the write-ahead log: %d of %d MiB", done_bytes // MIB, total_bytes // MIB)

    def _start_upload(self, group: TaskGroup, segment: ConvertedSegment) -> None:
        """Submit the upload, and hold up the conversion while too many are in progress."""
        future = group.submit(self._upload, segment, self._last_uploads.get(segment.part))
        self._last_uploads[segment.part] = future
        self._uploads.append(_Upload(future, segment.entry.size_bytes))
        while self._has_too_many_uploads(group):
            self._uploads.popleft().future.result()

    def _has_too_many_uploads(self, group: TaskGroup) -> bool:
        if len(self._uploads) > 2 * group.width:
            return True
        return sum(upload.size_bytes for upload in self._uploads) > min(self._share_bytes, _MAX_UPLOADING_BYTES)

    def _upload(self, segment: ConvertedSegment, previous: Future[None] | None) -> None:
        """Upload *segment*, and commit it after the *previous* one of its partition."""
        uploader = self._create_uploader(segment)
        uploader.stage()
        if previous is not None:
            previous.result()
        self._prepare_commit(segment)
        uploader.commit()
        if segment.entry.size_bytes:
            self._disk.unlink(segment.log_path)
            self._disk.unlink(segment.indexes_path)
        else:  # A range without batches has no objects, so only the head stores it.
            self._write_head(self._plan.partitions[segment.part])

    def _prepare_commit(self, segment: ConvertedSegment) -> None:
        """Store what a later attempt, which starts after *segment*, would not find out again."""
        catalog = self._context.catalog
        entry = segment.entry
        plan = self._plan.partitions[segment.part]
        for start, stop in segment.hidden:
            reason = UnverifiedReason.TRANSACTION_OUTCOME
            self._context.unverified.store_now(UnverifiedOffsets(plan.topic, plan.part, start, stop, reason))
        replaced = catalog.ids_in(plan.part, entry.base, entry.next_base) & self._faulty
        self._superseded.update(replaced)
        skips_offsets = entry.base > max(plan.stored.log_start, catalog.copied_to(plan.part))
        may_lack_owner = plan.part not in self._with_head and not list_run_starts(self._found.claims, plan.part)
        if skips_offsets or may_lack_owner:  # Skipped offsets are lost or deleted, and the head must say which.
            self._write_head(plan, continues_at=entry.base)

    def _create_uploader(self, converted: ConvertedSegment) -> SegmentUploader:
        """The segment is uploaded under the fence's epoch."""
        view = view_converted(converted, leader_epoch=self._fence.epoch, now_ms=self._context.clock.now_ms())
        return SegmentUploader(
            self._resources,
            WriterIdentity(epoch=self._fence.epoch, incarnation=self._fence.incarnation),
            view,
            view.closed[0],
            stopping=lambda: self._context.stopping,
            require_owned=partial(self._owner.require, COMMIT_WITHIN_MS),
        )

    def _write_head(self, plan: PartitionPlan, continues_at: int = 0) -> None:
        """Write the partition's head.

        *continues_at* is the base offset of the next segment. The logged offsets that it skips are lost.
        """
        bucket = self._context.bucket
        self._owner.require(COMMIT_WITHIN_MS)
        update_head(
            bucket.store,
            bucket.keys,
            lambda old: self._context.pages.read(partial(self._build_head, plan, continues_at, old)),
            topic=plan.topic,
            topic_id=plan.part.topic_id,
            partition=plan.part.partition,
            on_rotten=partial(self._on_corrupt_head, TopicPartition(plan.topic, plan.part.partition)),
            omits=lambda page: page in self._context.catalog.pages.snapshot(plan.part).pages,
        )
        self._with_head.add(plan.part)

    def _build_head(self, plan: PartitionPlan, continues_at: int, old: Head | None) -> Head:
        """Build the head from the catalog. It keeps the unloaded pages that do not expire. Raises NotLoaded."""
        catalog, old_pages = self._context.catalog, () if old is None else old.pages
        unloaded = catalog.pages.snapshot(plan.part).pages
        kept = tuple(page for page in unloaded if page in old_pages and page.start >= plan.log_start)
        loaded = uncovered((page.span for page in kept), 0, MAX_OFFSET)
        rows = (row for span in loaded for row in catalog.segments_between(plan.part, *span))
        committed = (row for row in rows if row.state is CopyState.COPY_FINISHED)
        current = [row for row in committed if row.remote.segment_id not in self._superseded]
        entries = tuple(map(to_head_entry, current))
        spans = [*((entry.base, entry.next_base) for entry in entries), *(page.span for page in kept)]
        passed = intersect(plan.added, 0, continues_at)
        lost = subtract(passed, spans)
        uploaded_end = max([plan.stored.end, *(entry.next_base for entry in entries)])
        if old is not None and old.log_start < plan.log_start:
            # DeleteRecords is acknowledged only after its head, so a start that only the WAL has counts as an expiry.
            old = with_expired(old, plan.log_start, (row.remote for row in current))
        old = old or self._build_first_head(plan)
        return replace(
            old,
            epoch=self._fence.epoch,
            incarnation=self._fence.incarnation,
            node=None,
            updated_ms=self._context.clock.now_ms(),
            log_start=plan.log_start,
            copied_to=uploaded_end or None,
            lost=tuple(merge_spans([*old.lost, *lost])),
            entries=entries,
            omitted_pages=kept,
        )

    def _build_first_head(self, plan: PartitionPlan) -> Head:
        catalog = self._context.catalog
        return Head(
            topic=plan.topic,
            topic_id=plan.part.topic_id,
            partition=plan.part.partition,
            epoch=self._fence.epoch,
            incarnation=self._fence.incarnation,
            updated_ms=0,
            gaps=known_gaps(catalog, plan.part),
            erased_to=catalog.erased.of(plan.part),
        )
