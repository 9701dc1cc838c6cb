"""Checks the bucket on a schedule: that its objects are still there, and with `tierd verify`."""

import asyncio
import logging
from collections import deque
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial

from tierd.base.errors import CorruptFile, TierdError
from tierd.base.files import Disk
from tierd.base.ids import NO_ID, PartitionId, Uuid
from tierd.base.text import format_topic_command
from tierd.config.model import DayWindow, VerifySchedule, parse_window
from tierd.config.state_files import VERIFY_BY_CLOCK
from tierd.reader.catalog.catalog import ARCHIVE_ID
from tierd.reader.catalog.schema import CatalogSegment
from tierd.reader.catalog.segment_queries import MAX_OFFSET
from tierd.reader.verify.checkpoint import (
    Budget,
    VerifyCheckpoint,
    load_checkpoint,
    read_local_state,
    save_checkpoint,
    starting_checkpoint,
)
from tierd.reader.verify.findings import Verdict
from tierd.reader.verify.last_result import VerifyFailure, record_failure, record_verification
from tierd.reader.verify.segment_check import check_object
from tierd.reader.verify.verifier import Verifier, VerifyReport
from tierd.remote.errors import ClaimLost, NotFound
from tierd.remote.format import claims
from tierd.remote.format.claims import read_archive
from tierd.remote.format.failures import Failure, Operation
from tierd.remote.object_keys import ObjectKind
from tierd.remote.transfer.priority import Priority
from tierd.tiering.context.tierer_context import TiererContext
from tierd.tiering.interface.options import MAX_PROBED_TOPICS
from tierd.tiering.repair.checker import IntegrityChecker
from tierd.tiering.upload.publisher import MetadataPublisher
from tierd.tiering.upload.scheduler import UploadScheduler

log = logging.getLogger(__name__)

# --- Notices that someone has emptied the bucket, or deleted or overwritten a topic's objects. Event loop thread only.
# The daily integrity check finds any lost segment. This one takes a few requests, and so can run often. Once it has
# found a loss, it checks all topics, because a repair of that loss would otherwise make the archive seem intact.
_ANY_PARTITION = PartitionId(NO_ID, 0)


@dataclass(eq=False)
class PresenceCheck:
    """A bucket that does not respond is no finding, and raises no error."""

    context: TiererContext
    publisher: MetadataPublisher
    integrity: IntegrityChecker
    scheduler: UploadScheduler
    _uploaded: set[Uuid] = field(default_factory=set)
    """The topics with an upload since their last probe. That may have created their folder again."""
    _turns: deque[Uuid] = field(default_factory=deque)
    _reported: set[PartitionId] = field(default_factory=set)
    """The partitions in which this check has found losses, until those are repaired or accepted."""
    _has_new_loss: bool = False
    """Whether the rest of the archive has yet to be checked after a loss."""
    _is_archive_object_damaged: bool = False

    def __post_init__(self) -> None:
        self.context.failures.add_source(self._list_failures)

    def record_upload(self, part: PartitionId) -> None:
        self._uploaded.add(part.topic_id)

    async def check_all(self) -> None:
        """Check the bucket and its topics now, for a command that is about to report that everything is archived."""
        if not self.context.outages.is_active:
            await self.check_bucket()
            await self.check_topics()

    # --- the bucket --------------------------------------------------------------------------------------------------
    async def check_bucket(self, max_age_ms: int = 0) -> None:
        """Verify ownership. Suspend the claim if it or the archive object is gone, and resume once they are back."""
        context, status = self.context, self.context.claim_status
        try:
            if status.is_emptied and await context.blocking(self._is_restored):
                status.resume()
                self.scheduler.retry_now()
            elif context.held and self._is_unclaimed and not await context.blocking(self._has_archive_object):
                status.suspend(context.bucket.url, context.bucket.keys.archive)
        except ClaimLost as lost:
            context.ownership.mark_fenced(_ANY_PARTITION, str(lost))
        except TierdError as error:
            log.debug("cannot check that the archive exists: %s", error)
        await context.ownership.verify(max_age_ms)

    @property
    def _is_unclaimed(self) -> bool:
        return self.context.options.watch is not None

    def _has_archive_object(self) -> bool:
        """Return whether the bucket has the archive object with the catalog's archive id. Blocking."""
        bucket = self.context.bucket
        found = read_archive(bucket.store, bucket.keys)
        return found is not None and str(found.archive_id) == self.context.catalog.get(ARCHIVE_ID)

    async def _check_archive_object(self) -> None:
        try:
            self._is_archive_object_damaged = not await self.context.blocking(self._has_archive_object)
        except CorruptFile:
            self._is_archive_object_damaged = True

    def _is_restored(self) -> bool:
        """Another run may have claimed the same epoch in the emptied bucket. Blocking."""
        if not self._is_unclaimed:
            bucket, epoch = self.context.bucket, self.context.claim.epoch
            claims.check_not_fenced(bucket.store, bucket.keys, epoch)
            claim = claims.read_claim(bucket.store, bucket.keys, epoch)
            if claim is None or claim.incarnation != self.context.ownership.incarnation:
                return False
        return self._has_archive_object()

    def _list_failures(self) -> Iterator[Failure]:
        context = self.context
        if self._is_unclaimed and context.claim_status.is_emptied:  # the other modes show the claim's detail
            yield Failure(operation=Operation.ARCHIVE, error=context.claim.detail)
        if self._is_archive_object_damaged:
            error = f"{context.bucket.keys.archive} has been deleted or overwritten; see docs/recover/damaged-bucket.md"
            yield Failure(operation=Operation.ARCHIVE, error=error)
        damaged = (context.views.get(part) for part in self._reported if context.losses.ids(part))
        for topic in sorted({view.name.topic for view in damaged if view is not None}):
            is_mirror = context.options.mirror is not None
            refetch = f"run {format_topic_command('refetch', topic)} if Kafka has them, " if is_mirror else ""
            error = (
                "segments have been deleted or overwritten in the bucket (see `tierd gaps list`); unless tierd can "
                "upload them again, put the objects back (see docs/recover/damaged-bucket.md), "
                f"{refetch}or run {format_topic_command('gaps accept', topic)}"
            )
            yield Failure(operation=Operation.ARCHIVE, error=error, topic=topic)

    # --- topics ------------------------------------------------------------------------------------------------------
    async def check_topics(self) -> None:
        """Probe the oldest segment of each topic that may be gone. If it is, check all segments."""
        context = self.context
        if not context.held or context.outages.is_active:
            return
        topics = self._group_archived()
        uploaded, self._uploaded = self._uploaded & topics.keys(), set()
        try:
            suspects = [*uploaded, *await self._select_idle([key for key in topics if key not in uploaded], topics)]
            await context.bucket.transfers.for_each(suspects, lambda topic_id: self._probe_topic(topics[topic_id]))
            if self._has_new_loss or self._is_archive_object_damaged:
                await self._check_archive_object()
            if self._has_new_loss:
                await self.check_bucket()
                await context.bucket.transfers.for_each(self._group_archived().values(), self._check_topic)
                self._has_new_loss = False
            self._reported = {part for part in self._reported if context.losses.ids(part)}
            await context.bucket.transfers.for_each(list(self._reported), self._check_if_restored)
        except TierdError as error:
            self._uploaded |= uploaded
            log.debug("cannot check that the topics' objects exist: %s", error)
        except BaseException:
            self._uploaded |= uploaded
            raise

    def _group_archived(self) -> dict[Uuid, list[PartitionId]]:
        """Return the partitions that may have segments in the bucket, and no loss that is reported already."""
        context = self.context
        topics: dict[Uuid, list[PartitionId]] = {}
        for part in context.views:
            row = context.catalog.partition(part)
            if row is not None and (row.copied_to or 0) > (row.log_start or 0) and not context.losses.ids(part):
                topics.setdefault(part.topic_id, []).append(part)
        return topics

    async def _select_idle(
        self, idle: Collection[Uuid], topics: Mapping[Uuid, Sequence[PartitionId]]
    ) -> Iterable[Uuid]:
        """Of many topics, return those without a folder. Some stores list empty folders, so add one more in turn."""
        if len(idle) <= MAX_PROBED_TOPICS:
            return idle
        context, keys = self.context, self.context.bucket.keys
        views = filter(None, (context.views.get(topics[topic_id][0]) for topic_id in idle))
        expected = {view.id.topic_id: keys.topic_folder(view.name.topic, view.id.topic_id) for view in views}
        folders = await context.blocking(lambda: set(context.bucket.store.list_folders(keys.prefix)))
        if not self._turns:
            self._turns.extend(idle)
        turn = self._turns.popleft()
        return [topic_id for topic_id, folder in expected.items() if folder not in folders or topic_id == turn]

    async def _probe_topic(self, parts: Sequence[PartitionId]) -> None:
        oldest = next(filter(None, map(self._find_oldest, parts)), None)
        if oldest is None or await self._has_data(oldest):
            return
        await self.check_bucket()
        await self._check_topic(parts)

    async def _check_topic(self, parts: Sequence[PartitionId]) -> None:
        if not self.context.held:
            return
        # In watch mode, another node may have erased the segment. The write then releases the partition.
        current = await self.publisher.write_each(parts)
        if current:
            await self.publisher.rewrite_topic(parts[0].topic_id)  # its file may have been deleted too
        await self.context.bucket.transfers.for_each(sorted(current), self._check_segments)

    def _find_oldest(self, part: PartitionId) -> CatalogSegment | None:
        """Return the first live segment that has objects, among those that are known to be loaded."""
        catalog = self.context.catalog
        offset = self._find_checked_start(part)
        while (segment := catalog.oldest_above(part, offset)) is not None:
            if segment.size_bytes:
                return next(iter(catalog.committed_exactly(part, segment.base, segment.next_base)), None)
            offset = segment.next_base
        return None

    def _find_checked_start(self, part: PartitionId) -> int:
        """Return the log start offset or, until the partition is loaded, the base offset of its last segment."""
        catalog = self.context.catalog
        row = catalog.partition(part)
        log_start = 0 if row is None else row.log_start or 0
        if catalog.is_loaded(part):
            return log_start
        last = catalog.last(part)
        return MAX_OFFSET if last is None else max(log_start, last.remote.base)

    async def _has_data(self, row: CatalogSegment) -> bool:
        """Return whether the segment's `.log` object exists and has not been overwritten."""
        context = self.context
        try:
            info = await context.blocking(partial(context.bucket.store.head, row.remote.log_key))
        except NotFound:
            return False
        if not info.etag or row.remote.log_etag in (None, info.etag):
            return info.size == row.remote.log_bytes
        fault = await context.blocking(partial(check_object, context.bucket, context.catalog, row, ObjectKind.LOG))
        return fault is None

    async def _check_segments(self, part: PartitionId) -> None:
        context = self.context
        start = 0 if context.catalog.is_loaded(part) else self._find_checked_start(part)
        await self.integrity.check_range(part, (start, MAX_OFFSET), with_oldest=True)
        if context.losses.ids(part) and part not in self._reported:
            self._reported.add(part)
            self._has_new_loss = True

    async def _check_if_restored(self, part: PartitionId) -> None:
        catalog = self.context.catalog
        for loss in self.context.losses.of(part)[:1]:
            row = catalog.segment(part, loss.base, loss.segment_id)
            if row is not None and not self.context.losses.is_corrupt(loss.segment_id) and await self._has_data(row):
                await self._check_segments(part)


# --- Runs `tierd verify` on a schedule: in a daily window and within a request budget, until the bucket is covered.
# Corrupt ranges are passed to the `IntegrityChecker`, which confirms them and has them uploaded again if possible.
_DONE_MS, _FOUND = "verified_ms", "verified_found"


@dataclass(eq=False)
class ScheduledVerifier:
    """Verifies the bucket in a daily time window, within a request budget.

    Runs on the event loop. The verification runs at background priority and never writes to the bucket.
    """

    context: TiererContext
    disk: Disk
    publisher: MetadataPublisher
    suspect: Callable[[PartitionId, int, int], int]

    def __post_init__(self) -> None:
        self._file = self.context.options.state_dir / VERIFY_BY_CLOCK

    async def tick(self) -> None:
        """Verify until the window closes, if a run is due. This does not require ownership of the bucket."""
        await self._migrate_failure()
        settings, context = self.context.options.remote.verify, self.context
        if settings.window is None or not self._is_due(settings):
            return
        window = parse_window(settings.window)
        if not window.left_ms(context.clock.now_ms()):
            return
        try:
            report = await context.blocking(lambda: self._verify(settings, window), Priority.BACKGROUND)
        except CorruptFile as error:
            log.warning("cannot read the verification checkpoint; the next run starts over: %s", error)
            await asyncio.to_thread(self.disk.replace, self._file, self._file.with_suffix(".corrupt"))
            return
        except (TierdError, OSError) as error:  # bucket unreachable or disk full; the checkpoint is kept
            log.warning("scheduled verification failed and will be retried: %s", error)
            return
        self._report(report)
        for topic_id in sorted(report.unreadable_topics):
            await self.publisher.repair_topic_file(topic_id)
        now_ms = context.clock.now_ms()
        await asyncio.to_thread(record_verification, self.disk, context.options.state_dir, report, now_ms)

    def _is_due(self, settings: VerifySchedule) -> bool:
        done_ms = self.context.catalog.get(_DONE_MS)
        return done_ms is None or not 0 <= self.context.clock.now_ms() - int(done_ms) < settings.every_ms

    def _verify(self, settings: VerifySchedule, window: DayWindow) -> VerifyReport:
        context = self.context
        fresh = VerifyCheckpoint(
            url=context.bucket.url,
            deep=settings.deep,
            percent=settings.sample_percent,
            started_ms=context.clock.now_ms(),
        )
        checkpoint = starting_checkpoint(load_checkpoint(self._file), fresh, start_over=False)

        def is_open() -> bool:
            return not context.stopping and window.left_ms(context.clock.now_ms()) > 0

        budget = Budget(settings.requests, settings.bytes, is_open)
        return Verifier(
            context.bucket,
            context.clock,
            checkpoint,
            budget=budget,
            threads=None,
            save=partial(save_checkpoint, self.disk, self._file),
            report=lambda progress: None,
            local=read_local_state(context.catalog, is_owner=context.owns_logs),
        ).run()

    def _report(self, report: VerifyReport) -> None:
        corrupt = [
            (PartitionId(partition.topic_id, partition.partition), found)
            for partition in report.checkpoint.reports
            for found in partition.ranges
            if found.verdict is Verdict.FAILURE
        ]
        for part, found in corrupt:
            log.error(
                "offsets %d to %d are corrupt in the bucket: %s",
                found.start,
                found.stop - 1,
                "; ".join(found.reasons),
                extra={"partition": self.context.views.name_of(part)},
            )
            self.suspect(part, found.start, found.stop)
        for problem in report.problems:
            log.error("unreadable metadata object in the bucket: %s", problem)
        for warning in report.warnings:
            log.warning("verification: %s", warning)
        if not report.complete:
            return
        context, checkpoint = self.context, report.checkpoint
        context.catalog.put(_DONE_MS, str(context.clock.now_ms()))
        spent = {"requests": checkpoint.requests, "bytes": checkpoint.bytes}
        summary = {"verdict": report.verdict, "partitions": len(checkpoint.reports), **spent}
        log.info("scheduled verification completed", extra=summary)

    async def _migrate_failure(self) -> None:
        """Move the result of a failed run from the catalog, where earlier releases kept it, to its file."""
        context = self.context
        if count := int(context.catalog.get(_FOUND) or 0):
            failed_ms, deep = int(context.catalog.get(_DONE_MS) or 0), context.options.remote.verify.deep
            failure = VerifyFailure(failed_ms=failed_ms, count=count, deep=deep)
            await asyncio.to_thread(record_failure, self.disk, context.options.state_dir, context.bucket.url, failure)
            context.catalog.put(_FOUND, "0")
