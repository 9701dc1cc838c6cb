"""Runs an import: takes ownership of the bucket, and uploads what it lacks of each partition.

The claim (the bucket's fencing record), uploader, catalog and metadata objects are those of a daemon. The claim names
no topic, because an import appends nothing. A replacement has the range of the segment that it replaces and all of its
records, so the archive is consistent wherever an import is interrupted.
"""

import asyncio
import shutil
from collections import deque
from collections.abc import Awaitable, Callable, Collection, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import pairwise
from pathlib import Path
from tempfile import TemporaryDirectory

from tierd.base.clock import Clock
from tierd.base.errors import CorruptFile, RemoteUnavailable, TierdError
from tierd.base.files import Disk, path_exists
from tierd.base.ids import PartitionId, TopicPartition, Uuid
from tierd.base.offset_ranges import merge_spans, uncovered
from tierd.base.text import counted
from tierd.config.cleanup_policy import CleanupPolicy
from tierd.config.state_files import IMPORT_STAGING
from tierd.reader.catalog.catalog import Catalog
from tierd.reader.catalog.lost_segments import find_faults
from tierd.reader.catalog.remote_segment import TopicState
from tierd.reader.catalog.schema import CatalogSegment, CopyState
from tierd.reader.catalog.segment_scans import reserve_for_segments
from tierd.reader.listing.folders import ListingGroup, list_intact, list_pages, plan_listings
from tierd.recovery.importing.group_offsets import ImportedTopics, SourceOffsets, archive_offsets, count_offsets
from tierd.recovery.importing.partition_plan import (
    ArchivedLog,
    ImportReport,
    PartitionImportPlan,
    plan_partition,
    read_archived_log,
)
from tierd.recovery.importing.source_logs import (
    CLEANUP_POLICY,
    Notice,
    SourceLog,
    SourcePartition,
    Sources,
    SourceTopic,
    archive_protection,
    group_by_topic,
    read_log,
)
from tierd.recovery.importing.staging import Upload, Workspace
from tierd.remote.errors import ClaimLost
from tierd.remote.format.failures import BUCKET_ERRORS, is_permanent
from tierd.remote.format.heads import Head
from tierd.remote.format.notices import UnverifiedReason
from tierd.remote.format.rewrites import is_thinned
from tierd.remote.format.topic_files import list_topic_ids
from tierd.remote.stores.factory import Bucket
from tierd.remote.transfer.priority import Priority
from tierd.storage.format.file_names import MAX_OFFSET
from tierd.storage.recovery.directory_inspection import measure_segment, resolve_files
from tierd.storage.view import PartitionView
from tierd.tiering.context.claim_ownership import BucketClaimOwnership
from tierd.tiering.engine.own_tierer import OwnTierer
from tierd.tiering.erase.key_records import SharedKeyErasures
from tierd.tiering.interface.command_results import (
    CommandOutcome,
    CommandProgress,
    ProgressCallback,
    outcome_of,
    result_if_unclaimed,
)
from tierd.tiering.interface.options import ExternalLocalTier, OpenRequest, Role, RunIdentity, TiererOptions
from tierd.tiering.retention import remote_deleter
from tierd.tiering.startup.log_divergence import local_epochs
from tierd.tiering.upload.erased_copy import remove_erased_copies
from tierd.tiering.upload.log_object import SCRATCH_BYTES, SizeGate
from tierd.tiering.upload.runner import StagedUpload
from tierd.tiering.upload.scheduler import MAX_UPLOADS_PER_PARTITION
from tierd.tiering.upload.segment_slice import KafkaLog, KafkaLogView

_ATTEMPTS = 3
_PROGRESS_S = 0.2


@dataclass(slots=True)
class _ImportOwnership(BucketClaimOwnership):
    completed: dict[PartitionId, PartitionImportPlan] = field(default_factory=dict)

    def prepare_head(self, part: PartitionId, old: Head | None, new: Head) -> Head:
        """Return the partition head to write, with the import's log start offset and lost ranges.

        Unlike a daemon, an import can lower the log start and recover offsets that were recorded as lost.
        """
        row, plan = self.context.catalog.partition(part), self.completed.get(part)
        if row is not None and row.log_start is not None:
            new = replace(new, log_start=row.log_start)
        if plan is not None:
            spans = merge_spans((*new.lost, *plan.lost))
            new = replace(new, lost=tuple(lost for span in spans for lost in uncovered(plan.intact, *span)))
        return new


async def run_import(
    options: TiererOptions,
    clock: Clock,
    disk: Disk,
    bucket: Bucket,
    catalog: Catalog,
    sources: Sources,
    offsets: SourceOffsets,
    identity: RunIdentity,
    on_progress: ProgressCallback,
) -> ImportReport:
    """Import *sources*, then close the bucket and the catalog. Raises StartRefused if the bucket has another owner, or
    holds a different history of a partition."""
    tierer = OwnTierer(options, clock, bucket, catalog, ExternalLocalTier(), disk=disk, ownership=_ImportOwnership)
    tierer.context.list_key_erasures = SharedKeyErasures(bucket, clock).list_for
    remove_erased_copies(options.state_dir)
    importer = _Importer(
        tierer,
        disk,
        ImportReport(errors=list(offsets.errors), warnings=[*sources.warnings, *offsets.warnings]),
    )
    progress = asyncio.ensure_future(importer.report_progress(on_progress))
    try:
        await importer.run(sources, offsets, identity)
    finally:
        progress.cancel()
        await tierer.close()
        importer.close()
    return importer.report


class _Importer:
    """Carries out one `tierd import`: claims the bucket, uploads each partition and writes the metadata.

    Runs on the event loop. Topics and partitions are processed in parallel, on the transfer scheduler.
    """

    def __init__(self, tierer: OwnTierer, disk: Disk, report: ImportReport) -> None:
        self.report = report
        self._tierer = tierer
        assert isinstance(tierer.context.ownership, _ImportOwnership)
        self._ownership = tierer.context.ownership
        self._context = tierer.context
        self._catalog = tierer.context.catalog
        self._disk = disk
        self._staging = self._context.options.state_dir / IMPORT_STAGING
        self._transfers = self._context.bucket.transfers
        self._tasks = self._transfers.group(Priority.BULK)
        self._segments = SegmentUploads(tierer, self)
        self._views: dict[TopicPartition, PartitionView] = {}
        self._with_assigned_ids: Collection[str] = ()
        """The names of the topics that have a topic id file in the bucket."""
        self._damaged: set[Uuid] = set()
        """The segments that were not intact before the import."""
        self._uploaded: set[PartitionId] = set()
        self._pending: dict[PartitionId, deque[Upload]] = {}
        self._fatal_error: str | None = None
        """Set when the bucket is unreachable or lost, so that the remaining partitions do not wait for it too."""

    def close(self) -> None:
        self._tasks.shutdown(cancel_futures=True)
        shutil.rmtree(self._staging, ignore_errors=True)

    async def report_progress(self, on_progress: ProgressCallback) -> None:
        while True:
            pending = [upload for uploads in self._pending.values() for upload in uploads]
            done, done_bytes = self.report.segments, self.report.size_bytes
            total_bytes = done_bytes + sum(upload.size_bytes for upload in pending)
            sent_bytes = self._tierer.scheduler.totals.sent_bytes
            on_progress(CommandProgress(done, done + len(pending), sent_bytes, total_bytes))
            await asyncio.sleep(_PROGRESS_S)

    async def run(self, sources: Sources, offsets: SourceOffsets, identity: RunIdentity) -> None:
        topics = group_by_topic(sources.partitions)
        shutil.rmtree(self._staging, ignore_errors=True)
        self._staging.mkdir(0o700)
        await self._claim(topics, identity)
        if (refused := result_if_unclaimed(self._context.claim)) is not None:
            detail = self._fatal_error or refused.detail
            self.report.fail(refused.outcome, detail)
            self.report.errors += (Notice(p.name, f"not imported: {detail}") for t in topics for p in t.partitions)
            return
        try:  # before the first record
            bucket, now_ms = self._context.bucket, self._context.clock.now_ms()
            await self.retried(partial(archive_protection, bucket, self._catalog, sources.protection, now_ms))
        except BUCKET_ERRORS as error:
            self.report.fail(outcome_of(error), f"cannot record that the source has ACLs or users: {error}")
            return
        self._retire_superseded()
        partitions = await self._register_topics(topics)
        imported = self._describe_topics(partitions)
        self._damaged = {row.remote.segment_id for row in await self._find_damaged(partitions)}

        async def import_partition(part: PartitionId) -> None:
            await self._guarded([partitions[part]], partial(self._import_partition, partitions[part], part))

        await self._transfers.for_each(partitions, import_partition, self._context.options.remote.copy_limit)
        uploaded = {part: partitions[part] for part in self._uploaded & self._ownership.completed.keys()}
        _, is_published = await asyncio.gather(self._report_missing_objects(uploaded), self._publish())
        if is_published:
            await self._archive_offsets(offsets, imported)
            await self._delete_superseded()

    async def _claim(self, topics: list[SourceTopic], identity: RunIdentity) -> None:
        """Open the tierer, which claims the bucket for this import and so fences earlier writers.

        The tierer gets views without segments: it compares leader epochs with the archive, but copies nothing.
        """
        bucket = self._context.bucket

        async def describe(topic: SourceTopic) -> None:
            try:
                topic_id = await self._resolve_id(topic, dry_run=True)
            except CorruptFile, OSError:
                return  # reported when the topic is registered
            views = await self.blocking(lambda: [_view(partition, topic_id) for partition in topic.partitions])
            self._views.update((view.name, view) for view in views)

        try:
            self._with_assigned_ids = await self.retried(partial(list_topic_ids, bucket.store, bucket.keys))
            await self._transfers.for_each(topics, describe)
        except BUCKET_ERRORS as error:
            self._fatal_error = str(error)
            self.report.fail(outcome_of(error), str(error))
            return
        views = sorted(self._views.values(), key=lambda view: view.name)
        await self._tierer.open(
            OpenRequest(
                views=tuple(views),
                topics=(),
                local_epoch=max((entry.epoch for view in views for entry in local_epochs(view)), default=-1),
                identity=identity,
                claimed=None,
                role=Role.IMPORT,
            )
        )

    def _retire_superseded(self) -> None:
        """Mark for deletion each committed segment that has a newer replacement.

        An import that was killed after it committed a replacement has left two segments with one range.
        """
        for partition in self._catalog.partitions():
            rows = self._catalog.segments(partition.part, CopyState.COPY_FINISHED)
            rows.sort(key=lambda row: (row.remote.base, row.owner_epoch or 0))
            if superseded := [old for old, new in pairwise(rows) if old.remote.base == new.remote.base]:
                self._catalog.mark_delete_started(*superseded)

    async def _resolve_id(self, topic: SourceTopic, *, dry_run: bool) -> Uuid:
        if topic.kafka_topic_id is not None and topic.name not in self._with_assigned_ids:
            return topic.kafka_topic_id
        now_ms = self._context.clock.now_ms()
        resolution = await self.retried(partial(topic.resolve_id, self._context.bucket, now_ms, dry_run=dry_run))
        if not dry_run:
            self.report.warnings += topic.new_history_warning(resolution)
        return resolution.topic_id

    async def _register_topics(self, topics: Sequence[SourceTopic]) -> dict[PartitionId, SourcePartition]:
        """Record the topics and their partitions in the catalog, and return the partitions that can be imported."""
        ids: dict[int, Uuid | None] = {}

        async def register(at: int) -> None:
            ids[at] = await self._guarded(topics[at].partitions, partial(self._register, topics[at]))

        await self._transfers.for_each(range(len(topics)), register)
        partitions = {
            PartitionId(topic_id, partition.name.partition): partition
            for at, topic in enumerate(topics)
            if (topic_id := ids[at]) is not None
            for partition in topic.partitions
        }
        for part in partitions.keys() - {row.part for row in self._catalog.partitions()}:
            self._tierer.publisher.remember(part, None)  # the claim has created a row for every head in the bucket
        rows = [(part, p.name.topic, p.settings.tierd_delete_delay_ms) for part, p in partitions.items()]
        await self._guarded(partitions.values(), partial(self.blocking, partial(self._catalog.ensure_partitions, rows)))
        return partitions

    async def _register(self, topic: SourceTopic) -> Uuid:
        """Record the topic's id and topic file. Settings that the bucket already has are kept."""
        topic_id, now_ms = await self._resolve_id(topic, dry_run=False), self._context.clock.now_ms()
        new = TopicState(topic=topic.name, topic_id=topic_id, partitions=0, config={}, created_ms=now_ms, adopted=True)
        known, _ = self._catalog.topic(topic_id) or (new, True)
        policy = topic.partitions[0].cleanup_policy
        self._catalog.set_topic(
            replace(
                known,
                partitions=max(known.partitions, *(partition.name.partition + 1 for partition in topic.partitions)),
                config=known.config if policy is None else {**known.config, CLEANUP_POLICY: policy},
            )
        )
        return topic_id

    async def _import_partition(self, partition: SourcePartition, part: PartitionId) -> None:
        """Upload what the bucket lacks of one partition.

        Start again if a running broker replaces a file, or if the uploader finds damage within a segment.
        """
        view = self._views.pop(partition.name, None)
        if view is None or view.id != part:
            view = await self.blocking(partial(_view, partition, part.topic_id))
        self._context.views.put(view)
        deep, root = False, self._staging / str(part)
        for attempt in range(1, _ATTEMPTS + 1):
            try:
                return await self._attempt(partition, view, root, deep=deep)
            except (CorruptFile, FileNotFoundError) as error:
                if attempt == _ATTEMPTS:
                    raise
                deep |= isinstance(error, CorruptFile)
            finally:
                self._pending.pop(part, None)
                if path_exists(root):
                    await asyncio.to_thread(shutil.rmtree, root, ignore_errors=True)

    async def _attempt(self, partition: SourcePartition, view: PartitionView, root: Path, *, deep: bool) -> None:
        log, workspace, plan = await self.blocking(partial(self._plan, partition, view.id, root, deep=deep))
        if plan.tiered is not None:
            reason = UnverifiedReason.UNKNOWN_START
            await self._context.unverified.record(partition.name.topic, view.id, *plan.tiered, reason)
        pending = self._pending[view.id] = deque(plan.uploads)
        if pending:
            self._uploaded.add(view.id)
            kafka_log = KafkaLog(directory=partition.directory, may_be_compacted=plan.may_be_compacted)
            upload_view = KafkaLogView.of(replace(view, log_start=plan.log_start), kafka_log)
            await self._segments.upload(upload_view, pending, workspace)
        if CleanupPolicy.parse(partition.cleanup_policy) is CleanupPolicy.DELETE and not plan.errors:
            self._report_sparse_segments(view.id, plan)
        self._ownership.completed[view.id] = replace(plan, uploads=[], intact=merge_spans(plan.intact))
        await self.blocking(partial(self._catalog.mark_head_dirty, view.id))
        self.report.add_plan(partition.name, log, plan)

    def _plan(
        self, partition: SourcePartition, part: PartitionId, root: Path, *, deep: bool
    ) -> tuple[SourceLog, Workspace, PartitionImportPlan]:
        """Read the source, plan its uploads and record the log start offset. Blocking."""
        log = read_log(partition, deep_from=0 if deep else None)
        workspace = Workspace(root, self._disk, log)
        with reserve_for_segments(self._context.bucket, self._catalog, part):
            archived = replace(read_archived_log(self._catalog, part), damaged=self._damaged)
            plan = plan_partition(partition, log, archived, workspace)
        if plan.log_start < archived.log_start:
            self._catalog.lower_log_start(part, plan.log_start)
        else:
            self._catalog.set_log_start(part, plan.log_start)
        return log, workspace, plan

    async def _find_damaged(self, partitions: dict[PartitionId, SourcePartition]) -> list[CatalogSegment]:
        """Return the archived segments of *partitions* that are not intact.

        Partitions whose objects cannot be listed are reported, and removed from *partitions*.
        """
        damaged: list[CatalogSegment] = []

        async def check(group: ListingGroup) -> None:
            find = partial(self.retried, partial(find_damaged, self._context.bucket, self._catalog, group))
            if (found := await self._guarded([partitions[part] for part in group.parts], find)) is not None:
                damaged.extend(found)
            for part in group.parts if found is None else ():
                del partitions[part]

        await self._transfers.for_each(group_for_listing(self._catalog, partitions), check)
        return damaged

    async def _report_missing_objects(self, partitions: dict[PartitionId, SourcePartition]) -> None:
        """List the objects of *partitions* again, and report each segment that is not intact after its upload.

        The user may delete the source after a successful import, so the server's acknowledgements are not enough.
        """
        for remote in (row.remote for row in await self._find_damaged(partitions)):
            if remote.segment_id not in self._damaged:
                reason = f"{remote.stem} is not intact after its upload; check the server and import again"
                self.report.errors.append(Notice(partitions[remote.part].name, reason))

    def _report_sparse_segments(self, part: PartitionId, plan: PartitionImportPlan) -> None:
        for row in self._catalog.committed(part, plan.log_start, MAX_OFFSET):
            start, stop = row.remote.base, row.remote.next_base
            if row.records is not None and row.records < stop - start and not is_thinned(row.remote.segment_id):
                records = counted(row.records, "record exists", "records exist")
                plan.errors.append(
                    f"only {records} at offsets {start} to {stop - 1}, and cleanup.policy=delete rules out compaction"
                )

    def _describe_topics(self, partitions: dict[PartitionId, SourcePartition]) -> ImportedTopics:
        known = sorted(self._catalog.topics(), key=lambda topic: topic.created_ms)
        return ImportedTopics(
            all_ids={topic.topic_id for topic in known},
            by_name={topic.topic: topic.topic_id for topic in known}
            | {source.name.topic: part.topic_id for part, source in partitions.items()},
            by_kafka_id={
                source.kafka_topic_id: part.topic_id for part, source in partitions.items() if source.kafka_topic_id
            },
        )

    async def _archive_offsets(self, offsets: SourceOffsets, topics: ImportedTopics) -> None:
        try:
            accepted = await self.retried(
                partial(archive_offsets, self._context.bucket, self._catalog, offsets, topics)
            )
        except BUCKET_ERRORS as error:
            self.report.fail(outcome_of(error), f"cannot write the consumer group offsets: {error}")
            return
        self.report.groups, self.report.group_offsets = count_offsets(accepted)
        outdated = {p.name for p in offsets.partitions if p.groups} - {p.name for p in accepted}
        self.report.warnings += (Notice(name, "the bucket has newer group offsets and keeps them") for name in outdated)

    async def _publish(self) -> bool:
        """Write the heads and topic files; False if that fails."""
        for attempt in range(1, _ATTEMPTS + 1):
            error = await self._tierer.publisher.flush()
            if error is None:
                return True
            if is_permanent(error) or self._fatal_error or attempt == _ATTEMPTS:
                break
            await self._back_off(attempt)
        refused = result_if_unclaimed(self._context.claim)
        outcome = outcome_of(error) if refused is None else refused.outcome
        self.report.fail(outcome, f"cannot write a partition head or topic file: {error}")
        return False

    async def _delete_superseded(self) -> None:
        """Delete the objects of replaced segments, and note any failure in the report.

        No head refers to these objects, so a failure costs only space. The next import tries again.
        """
        bucket, refusals, now_ms = self._context.bucket, self._context.refusals, self._context.now_ms()
        rows = remote_deleter.due_deletes(self._catalog, now_ms)
        delete = partial(remote_deleter.delete_segments, bucket, self._catalog, refusals, rows, now_ms=now_ms)
        try:
            failed = len(rows) - await self.blocking(delete)
            reasons = [failure.error for failure in refusals.failures()] if failed else []
        except TierdError as error:
            reasons = [str(error)]
        if reasons:
            self.report.undeleted = f"superseded objects could not be deleted: {reasons[0]}"

    async def _guarded[Result](
        self, partitions: Iterable[SourcePartition], work: Callable[[], Awaitable[Result]]
    ) -> Result | None:
        """Run *work*, and report a failure for each of *partitions*."""
        reason = self._fatal_error
        if reason is None:
            try:
                return await work()
            except (TierdError, OSError) as error:
                reason = str(error)
                self.report.fail(CommandOutcome.LOST if isinstance(error, ClaimLost) else outcome_of(error), reason)
                if not await self._context.ownership.verify():
                    self._fatal_error = reason
        self.report.errors += (Notice(partition.name, f"not completely imported: {reason}") for partition in partitions)
        return None

    async def retried[Result](self, work: Callable[[], Result]) -> Result:
        """Run *work* in a thread, and repeat it after transient errors."""
        for attempt in range(1, _ATTEMPTS):
            try:
                return await self.blocking(work)
            except TierdError as error:
                if is_permanent(error) or self._fatal_error:
                    raise
            await self._back_off(attempt)
        return await self.blocking(work)

    async def _back_off(self, attempt: int) -> None:
        options = self._context.options
        await asyncio.sleep(min(options.retry_ms * attempt, options.remote.retry_max_ms) / 1000)

    async def blocking[Result](self, work: Callable[[], Result]) -> Result:
        return await asyncio.get_running_loop().run_in_executor(self._tasks, work)


def _view(partition: SourcePartition, topic_id: Uuid) -> PartitionView:
    """Build the tierer's view of a source partition, with offsets but no segments.

    It is marked as not tiered, so that the tierer records nothing about it.
    """
    try:
        files = resolve_files(partition.directory)
        start, last = files.bases[0], files.bases[-1]
        end = measure_segment(files.segment(last)).next_offset
    except IndexError, OSError:
        start = end = 0
    return PartitionView(
        name=partition.name,
        id=PartitionId(topic_id, partition.name.partition),
        directory=partition.directory,
        settings=replace(partition.settings, remote_storage_enable=False),
        log_start=0,
        local_start=max(start, partition.log_start or 0),
        log_end=end,
        last_stable=end,
        recovery_point=end,
        leader_epoch=0,
        closed=(),
        active_base=end,
        active_bytes=0,
        active_append_ms=None,
    )


# --- Finds the archived segments whose objects are missing, with one listing for many small partitions. Blocking.
def group_for_listing(catalog: Catalog, parts: Collection[PartitionId]) -> list[ListingGroup]:
    """Group those of *parts* that have archived segments."""
    others = [row.part for row in catalog.partitions() if row.part not in parts]
    groups = plan_listings({part: catalog.count_segments(part) for part in parts}, others)
    return [group for group in groups if group.segments]


def find_damaged(bucket: Bucket, catalog: Catalog, group: ListingGroup) -> list[CatalogSegment]:
    """Return the group's committed segments that lack an object or have one of the wrong size.

    Raises RemoteUnavailable.
    """
    with reserve_for_segments(bucket, catalog, *group.parts):
        rows = {part: catalog.segments(part, CopyState.COPY_FINISHED) for part in group.parts}
        intact = {} if group.digits is None else list_intact(bucket, group.digits, rows)
        damaged: list[CatalogSegment] = []
        for suspects in (rows[part] for part in rows if part not in intact):
            faults = find_faults(suspects, list_pages(bucket, suspects))
            damaged += (row for row in suspects if row.remote.segment_id in faults)
        return damaged


# --- Uploads the planned segments of an import. Several are sent at once, but each partition's are committed in order.
_MIN_SENDING = 2


class SegmentUploads:
    """Sends the segments of all partitions within the upload window, and counts them in the report. Event loop only."""

    def __init__(self, tierer: OwnTierer, importer: _Importer) -> None:
        self._context = tierer.context
        self._publisher = tierer.publisher
        self._runner = tierer.scheduler.runner
        self._importer = importer
        self._report = importer.report
        remote = self._context.options.remote
        self._scratch = SizeGate(lambda: SCRATCH_BYTES, always=remote.copy_threads)
        at_most = min(filter(None, (remote.copy_limit, remote.requests_per_second)), default=None)
        self._sending = SizeGate(lambda: self._runner.window.size_bytes, always=_MIN_SENDING, at_most=at_most)

    async def upload(self, view: PartitionView, pending: deque[Upload], workspace: Workspace) -> None:
        """Upload one partition's *pending* segments, removing each when it is committed. Raises TierdError, OSError."""
        while pending:
            async with self._scratch.admit(pending[0].scratch_bytes):
                try:
                    await self._upload_alone(view, pending[0], workspace)
                finally:
                    if not pending[0].is_unchanged:
                        await asyncio.to_thread(workspace.discard_staged)
            pending.popleft()
            with suppress(TierdError, OSError):  # the failed segment is next, with retries and error reporting
                await self._upload_overlapped(view, pending, workspace)

    async def _upload_alone(self, view: PartitionView, upload: Upload, workspace: Workspace) -> None:
        staged = await self._importer.retried(partial(workspace.stage, upload, self._context.bucket))
        if staged is None:
            return
        directory, segment = staged
        copy = partial(self._runner.run, replace(view, directory=directory), segment, _replaced_ids(upload))
        async with self._sending.admit(segment.size_bytes):
            self._count(view, upload, segment.size_bytes, await self._importer.retried(copy))
        # Only the head records a range without records, so it is written before any later segment.
        if not segment.size_bytes and not await self._publisher.ensure_head_current(view.id):
            raise self._publisher.last_error or RemoteUnavailable(self._context.claim_status.why_not_owned)

    async def _upload_overlapped(self, view: PartitionView, pending: deque[Upload], workspace: Workspace) -> None:
        """Upload the leading segments that are non-empty source files, sending each ahead of the earlier commits."""
        sent: deque[asyncio.Task[StagedUpload]] = deque()
        try:
            while True:
                while len(sent) < min(MAX_UPLOADS_PER_PARTITION, len(pending)):
                    if not (upload := pending[len(sent)]).is_unchanged or not upload.size_bytes:
                        break
                    sent.append(asyncio.create_task(self._send(view, upload, workspace)))
                if not sent:
                    return
                replaced = await self._importer.blocking((await sent.popleft()).commit)
                upload = pending.popleft()
                self._count(view, upload, upload.size_bytes, replaced)
        except TierdError, OSError:
            for staged in await asyncio.gather(*sent, return_exceptions=True):
                if isinstance(staged, StagedUpload):
                    await self._importer.blocking(staged.discard)
            raise
        finally:
            for task in sent:
                task.cancel()
            await asyncio.gather(*sent, return_exceptions=True)

    async def _send(self, view: PartitionView, upload: Upload, workspace: Workspace) -> StagedUpload:
        def send() -> StagedUpload:
            directory, segment = workspace.locate(upload)
            return self._runner.stage(replace(view, directory=directory), segment, _replaced_ids(upload), resolve=False)

        async with self._sending.admit(upload.size_bytes):
            return await self._importer.blocking(send)

    def _count(self, view: PartitionView, upload: Upload, size_bytes: int, replaced: list[CatalogSegment]) -> None:
        self._context.losses.clear(view.id, replaced)
        self._report.segments += 1
        self._report.size_bytes += size_bytes
        self._report.replaced += upload.replaces is not None


def _replaced_ids(upload: Upload) -> set[Uuid]:
    return set() if upload.replaces is None else {upload.replaces.remote.segment_id}


# --- Plans an import without writing to the bucket or the state directory. Blocking.
def plan_import(
    sources: Sources, open_bucket: Callable[[], Bucket], catalog: Catalog | None, disk: Disk, now_ms: int
) -> ImportReport:
    """Read every segment that is not archived yet, so that the result predicts the import. The bucket is read only for
    topics that the *catalog* of an earlier import knows under an assigned id. Raises RemoteUnavailable."""
    report = ImportReport(warnings=list(sources.warnings))
    known: dict[str, set[Uuid]] = {}
    for row in catalog.partitions() if catalog is not None else ():
        known.setdefault(row.topic, set()).add(row.part.topic_id)
    for topic in group_by_topic(sources.partitions):
        topic_id = topic.kafka_topic_id
        if topic.name in known and topic_id not in known[topic.name]:
            resolution = topic.resolve_id(open_bucket(), now_ms, dry_run=True)
            topic_id = resolution.topic_id
            report.warnings += topic.new_history_warning(resolution)
        for partition in topic.partitions:
            archived = ArchivedLog()
            if catalog is not None and topic_id is not None:
                archived = read_archived_log(catalog, PartitionId(topic_id, partition.name.partition))
            try:
                try:
                    _plan(partition, archived, disk, report)
                except FileNotFoundError:  # a running broker has renamed or deleted a file
                    _plan(partition, archived, disk, report)
            except (CorruptFile, OSError) as error:
                report.errors.append(Notice(partition.name, str(error)))
    return report


def _plan(partition: SourcePartition, archived: ArchivedLog, disk: Disk, report: ImportReport) -> None:
    older = archived.log_start > (partition.log_start or 0)
    log = read_log(partition, deep_from=0 if older else archived.complete_to)
    with TemporaryDirectory(prefix="tierd-import-") as root:
        plan = plan_partition(partition, log, archived, Workspace(Path(root), disk, log))
    report.add_plan(partition.name, log, plan)
    uploads = report.planned[partition.name] = [upload for upload in plan.uploads if upload.is_certain]
    report.segments += len(uploads)
    report.size_bytes += sum(upload.size_bytes for upload in uploads)
    report.replaced += sum(upload.replaces is not None for upload in uploads)
    for upload in plan.uploads:
        if not upload.is_certain:
            offsets = f"offsets {upload.start} to {upload.stop - 1}"
            reason = f"{offsets} would be compared with the bucket, and may be replaced"
            report.warnings.append(Notice(partition.name, reason))
