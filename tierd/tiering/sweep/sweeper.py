"""Deletes orphaned objects and abandoned multipart uploads, periodically and for `tierd sweep`.

The bucket is listed once, in windows (`passes.py`), each of which the full check gets too. A scheduled pass
handles a share of the windows at each poll, and stores its position after each one (`passes.py`). It skips the
partitions that are not loaded.
"""

import asyncio
import logging
import math
from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import batched, chain
from typing import Protocol

from tierd.base.clock import format_timestamp
from tierd.base.errors import DiskFull, TierdError
from tierd.base.ids import PartitionId
from tierd.base.text import counted, printable
from tierd.config.topic_settings import GIB
from tierd.reader.catalog.unloaded_pages import NotLoaded
from tierd.reader.listing.folders import split_by_size
from tierd.remote.errors import AccessRefused, ClaimLost, RequestRefused
from tierd.remote.features.bucket_config import find_days_until_expiry, read_bucket_config
from tierd.remote.features.not_checked import UNREADABLE_VERSIONS, VersionsUnreadable
from tierd.remote.features.versioning import VersionedStore, as_version_reader
from tierd.remote.format.failures import BUCKET_ERRORS, Operation
from tierd.remote.format.views import ClaimState
from tierd.remote.object_keys import (
    HeadKey,
    IndexKey,
    ObjectKind,
    PageKey,
    SegmentName,
    SegmentObject,
    WalPosition,
    is_segment_name,
)
from tierd.remote.store import DeleteOutcome, ObjectInfo
from tierd.remote.transfer.priority import Priority
from tierd.tiering.context.fan_out import require_ownership
from tierd.tiering.context.tierer_context import TiererContext
from tierd.tiering.interface.command_results import CommandOutcome, CommandProgress, ProgressCallback, outcome_of
from tierd.tiering.sweep.old_versions import (
    OldVersions,
    WalPurge,
    count_old_versions,
    index_refused,
    iter_old_versions,
    iter_old_wal_versions,
    load_wal_purge,
    purge_versions,
    search_damage,
    store_wal_purge,
    update_purge_record,
    versioned_store,
)
from tierd.tiering.sweep.orphans import (
    DELETABLE,
    AgeGuard,
    Leftover,
    LeftoverKind,
    SweepResult,
    SweepTally,
    SweptRow,
    find_abandoned_uploads,
    find_leftovers,
    find_wal_leftovers,
)
from tierd.tiering.sweep.passes import (
    WINDOW_KEYS,
    ArchivePass,
    ListedFolder,
    ListingWindow,
    PassSchedule,
    Views,
    describe_from_head,
    describe_partitions,
    find_due_keys,
    iter_windows,
    without_known_segments,
)

log = logging.getLogger(__name__)

_PURGE_PERMISSIONS = "tierd needs s3:ListBucketVersions and s3:GetObjectVersion to check who replaced each version"

_MIN_REPORTED_BYTES = GIB
"""Below this size, the old versions of the write-ahead log that a sweep keeps on purpose are not worth a note."""
_BATCH = 500
"""Leftovers per batch. With up to two keys besides the manifest, a request stays within the S3 limit of 1,000 keys."""
_BATCH_VERSIONS = 1_000
_ROUND_KEYS = 20_000
"""Old versions are classified and purged in rounds of about this many, which bounds memory."""
_SEGMENT_KEYS = len(ObjectKind)


class SegmentCheck(Protocol):
    """The full check, which `repair/checker.py` implements."""

    async def check_listed(self, window: ListingWindow, checked_to: dict[PartitionId, int]) -> None: ...

    async def check_unlisted(self, checked_to: dict[PartitionId, int]) -> int | None: ...


@dataclass(slots=True, kw_only=True)
class _Run:
    """A pass, and what this process has found in it."""

    position: ArchivePass
    tally: SweepTally = field(default_factory=SweepTally)
    dry: bool = False
    purge: bool = False


@dataclass(slots=True, kw_only=True)
class _Command:
    """A `tierd sweep` in progress. Those with the same options are equal."""

    dry: bool
    purge: bool
    retry: bool
    reports: list[ProgressCallback] = field(compare=False)
    result: SweepResult | None = field(default=None, compare=False)

    def report(self, progress: CommandProgress) -> None:
        for report in self.reports:
            report(progress)


@dataclass(eq=False)
class Sweeper:
    """Deletes orphaned objects and abandoned multipart uploads from the bucket, and drives the full check.

    Runs on the event loop. Heads are read and batches deleted in parallel.
    """

    context: TiererContext
    check: SegmentCheck
    blocking_reason: Callable[[], str | None]
    retry_refused: Callable[[], Awaitable[int]]
    on_wal_objects: Callable[[], WalPosition | None] = lambda: None
    """Called in a thread if the bucket has WAL objects. Returns the position before which they are deletable."""
    _scheduled: _Run | None = None
    _command: _Command | None = None
    _has_failed: bool = False
    """Whether a bucket error is reported, which the next progress clears."""
    _lock: asyncio.Lock = field(default_factory=asyncio.Lock)

    def __post_init__(self) -> None:
        self._schedule = PassSchedule(self.context.catalog)

    def plan_first_poll(self) -> int:
        """Return the delay of the first `tick` in milliseconds, so that restarts do not postpone it."""
        return self._schedule.plan_first_poll(self.context.now_ms(), self.context.options.sweep_poll_ms)

    async def tick(self) -> None:
        """Advance the scheduled pass, or begin one if it is due. Restarts affect neither its time nor its position."""
        context = self.context
        if not context.held or self._lock.locked():
            return
        async with self._lock:
            options = context.options
            self._schedule.record_poll(context.now_ms())
            interval_ms = options.remote.sweep_interval_ms if self.blocking_reason() is None else 0
            if (run := self._find_scheduled(interval_ms)) is None or not await context.ownership.verify():
                return
            run.position.is_sweep &= bool(interval_ms)
            run.purge = options.remote.sweep_versions
            try:
                await self._advance_scheduled(run, interval_ms)
            except (ClaimLost, NotLoaded) as error:
                log.info("the scheduled sweep is postponed: %s", error)
            except BUCKET_ERRORS as error:
                if run.position.is_sweep and context.held:
                    self._record_failure(error)
                log.info("the scheduled %s did not complete: %s", _name(run.position), printable(str(error)))

    def _find_scheduled(self, interval_ms: int) -> _Run | None:
        if self._scheduled is None:
            now_ms, poll_ms = self.context.now_ms(), self.context.options.sweep_poll_ms
            position = self._schedule.load() or self._schedule.begin_if_due(now_ms, interval_ms, poll_ms)
            self._scheduled = None if position is None else _Run(position=position)
        return self._scheduled

    async def _advance_scheduled(self, run: _Run, interval_ms: int) -> None:
        context, position = self.context, run.position
        total_keys = await asyncio.to_thread(self._estimate_keys, list(context.views))
        elapsed_ms = context.now_ms() - position.started_ms
        due_keys = find_due_keys(total_keys, elapsed_ms, interval_ms, context.options.sweep_poll_ms)

        def save() -> None:
            with suppress(DiskFull):  # the check must go on, and a restart only repeats some of it
                if (refused := run.tally.refused_deletes(context.now_ms())) is not None:
                    context.refusals.record_sweep(refused)
                    position.has_refusals = True
                self._schedule.save(position)

        is_complete = await self._advance(run, max(due_keys, position.keys + WINDOW_KEYS), save)
        if self._has_failed:
            self._has_failed = False
            context.failures.succeeded(Operation.SWEEP)
        if is_complete:
            self._finish(run)
        else:
            fields = {"objects": position.keys, "expected": max(total_keys, position.keys)}
            log.info("%s in progress", _name(position), extra=fields)

    async def run(
        self, *, dry: bool, purge: bool = False, retry: bool = False, report: ProgressCallback = lambda _: None
    ) -> SweepResult:
        """Make a whole pass now, at full speed, or the rest of an interrupted one. A *dry* one omits the full check.

        *purge* also deletes noncurrent versions, and *retry* repeats the refused deletes of segments. A call
        shares the success of an equal one in progress, whose client may have been interrupted.
        """
        if not await self.context.ownership.verify():
            return self._not_owned(SweepTally().result())
        if (reason := self.blocking_reason()) is not None:
            return SweepResult(outcome=CommandOutcome.FAILED, detail=reason)
        command = _Command(dry=dry, purge=purge, retry=retry, reports=[report])
        if shared := self._command if self._command == command else None:
            shared.reports.append(report)
        async with self._lock:
            if shared and shared.result and shared.result.outcome is CommandOutcome.DONE:
                return shared.result
            now_ms = self.context.now_ms()
            position = ArchivePass(started_ms=now_ms, is_sweep=True) if dry else self._schedule.begin_requested(now_ms)
            self._command = command
            try:
                run = _Run(position=position, dry=dry, purge=purge)
                command.result = await self._run(run, command.report, retry=retry and not dry)
                return command.result
            finally:
                self._command = None

    async def _run(self, run: _Run, report: ProgressCallback, *, retry: bool) -> SweepResult:
        context = self.context
        try:
            await context.pages.load_all()
            refused = await self.retry_refused() if retry else 0
            total = await asyncio.to_thread(self._estimate_keys, list(context.views)) // _SEGMENT_KEYS

            def save_and_report() -> None:
                if not run.dry and not run.tally.needs_attention:  # otherwise a repetition must find that again
                    with suppress(DiskFull):
                        self._schedule.save(run.position)
                report(CommandProgress(min(run.position.keys // _SEGMENT_KEYS, total), total, 0, 0))

            await self._advance(run, math.inf, save_and_report)
        except ClaimLost:
            return self._not_owned(run.tally.result())
        except BUCKET_ERRORS as error:
            if not context.held:
                return self._not_owned(run.tally.result())
            if not run.dry and not isinstance(error, NotLoaded):
                self._record_failure(error)
            return replace(run.tally.result(), outcome=outcome_of(error), detail=printable(str(error)))
        result = run.tally.result()
        if not run.dry:
            self._finish(run)
        if refused and result.outcome is CommandOutcome.DONE:
            result = replace(
                result, outcome=CommandOutcome.FAILED, detail=f"cannot delete {counted(refused, 'segment')}"
            )
        return replace(result, refused=tuple(context.refusals.current()))

    async def _advance(self, run: _Run, max_keys: float, on_step: Callable[[], None]) -> bool:
        """Continue the pass until it has listed *max_keys* in all. Return whether it is complete."""
        position, views = run.position, dict(self.context.views)
        if position.is_sweep and not position.is_listed:
            await self._sweep_listing(run, views, max_keys, on_step)
            if not position.is_listed:
                return False
        while not run.dry and (segments := await self.check.check_unlisted(position.checked_to)) is not None:
            position.keys += _SEGMENT_KEYS * segments
            on_step()
            if position.keys >= max_keys:
                return False
        if position.is_sweep:
            await self._sweep_versions(views, run.tally, dry=run.dry, purge=run.purge)
        return True

    async def _sweep_listing(self, run: _Run, views: Views, max_keys: float, on_step: Callable[[], None]) -> None:
        position, keys = run.position, self.context.bucket.keys
        if position.after is None:
            await self._remove(await self._in_background(partial(self._find_abandoned_uploads, views)), run)
        after = None if position.after is None else keys.prefix + position.after
        windows = iter_windows(self.context.bucket.store, keys, after)
        while not position.is_listed and position.keys < max_keys:
            window = await self._in_background(partial(next, windows))
            await self._remove(await self._in_background(partial(self._classify_window, window, views)), run)
            if not run.dry:
                await self.check.check_listed(window, position.checked_to)
            position.keys += window.key_count
            position.is_listed = window.resume_after is None
            position.after = window.resume_after and window.resume_after.removeprefix(keys.prefix)
            on_step()

    async def _remove(self, found: Sequence[Leftover], run: _Run) -> None:
        deletable = [] if run.dry else [leftover for leftover in found if leftover.kind in DELETABLE]
        run.tally.add(_swept_row(leftover, None) for leftover in found if run.dry or leftover.kind not in DELETABLE)
        await self._delete_batches(map(list, batched(deletable, _BATCH, strict=False)), self._delete, run.tally)

    async def _sweep_versions(self, views: Views, tally: SweepTally, *, dry: bool, purge: bool) -> None:
        """Count the noncurrent versions. Delete those of the WAL or, with *purge*, all that tierd has superseded."""
        bucket = self.context.bucket
        store = await self._in_background(partial(versioned_store, bucket))
        if (wal := load_wal_purge(self.context.catalog)) is not None:
            wal = replace(wal, obstacle=None, kept_bytes=None)
            if store is not None and not purge:
                wal = await self._purge_wal_versions(store, wal, tally, dry=dry)
            if not dry:
                store_wal_purge(self.context.catalog, wal)
        if store is None:
            return
        try:
            if purge:
                await self._purge_versions(store, views, tally, dry=dry)
            else:
                count = partial(count_old_versions, store, bucket.keys, self._guard(), self._is_ours)
                tally.add_versions(*await self._in_background(count))
        except VersionsUnreadable:
            tally.skip_versions(UNREADABLE_VERSIONS.advice, was_purge=purge)
        except (AccessRefused, RequestRefused) as error:
            if isinstance(error, AccessRefused) and not error.denied:
                raise
            cause = printable(str(error))
            if purge:
                tally.purge_error = TierdError(f"cannot delete old versions: {cause}; {_PURGE_PERMISSIONS}")
            else:
                log.warning("cannot list old object versions: %s", cause)
                tally.skip_versions(f"cannot list old versions: {cause}", was_purge=False)

    async def _purge_versions(self, store: VersionedStore, views: Views, tally: SweepTally, *, dry: bool) -> None:
        bucket = self.context.bucket
        reader = as_version_reader(bucket.store)
        assert reader is not None
        tally.add_versions(0, 0)
        record = await self._in_background(partial(update_purge_record, bucket, reader, self._guard(), dry=dry))
        tally.damage = record.damage
        load_partitions = partial(describe_partitions, self.context, views=views, read_heads=False)
        listed = iter_old_versions(reader, bucket.keys, load_partitions, record, self._is_ours)
        rounds = split_by_size(listed, _count_versions, _ROUND_KEYS)
        while (found := await self._in_background(partial(next, rounds, None))) is not None:
            tally.add_versions(sum(map(_count_versions, found)), sum(old.bytes for old in found))
            tally.add(_purged_row(old, None) for old in found if dry or not old.deletable)
            deletable = [] if dry else [old for old in found if old.deletable]
            batches = split_by_size(deletable, _count_versions, _BATCH_VERSIONS)
            await self._delete_batches(batches, partial(_purge, store), tally)

    async def _purge_wal_versions(
        self, store: VersionedStore, wal: WalPurge, tally: SweepTally, *, dry: bool
    ) -> WalPurge:
        """Return *wal* with the outcome. This purge runs by default, so a refusal is a note and not a failure."""
        bucket = self.context.bucket
        reader = as_version_reader(bucket.store)
        assert reader is not None
        try:
            wal = await self._in_background(partial(search_damage, bucket, reader, wal, self._guard()))
            wal = await self._delete_wal_versions(
                store, iter_old_wal_versions(reader, bucket.keys, wal), wal, tally, dry=dry
            )
        except (VersionsUnreadable, AccessRefused, RequestRefused) as error:
            if isinstance(error, AccessRefused) and not error.denied:
                raise
            wal = replace(wal, obstacle=f"they cannot be read: {printable(str(error))}")
        if wal.obstacle is None:
            return wal
        config = await self._in_background(partial(read_bucket_config, bucket.store))
        has_rule = config is not None and not config.lock and find_days_until_expiry(config, bucket.keys.wal_folder)
        return replace(wal, obstacle=None) if has_rule else wal

    async def _delete_wal_versions(
        self, store: VersionedStore, listed: Iterable[OldVersions], wal: WalPurge, tally: SweepTally, *, dry: bool
    ) -> WalPurge:
        """Delete the oldest first. After a refusal, the others are only counted, because their locks end later."""
        kept_bytes, refusal, why_kept = 0, None, None
        batches = split_by_size(listed, _count_versions, _BATCH_VERSIONS)
        while (batch := await self._in_background(partial(next, batches, None))) is not None:
            why_kept = why_kept or next((old.why for old in batch if not old.deletable), None)
            deletable = [] if refusal else [old for old in batch if old.deletable]
            rows = [_purged_row(old, None) for old in deletable]
            if deletable and not dry:
                await require_ownership(self.context)
                rows = await self._in_background(partial(_purge, store, deletable))
            refusal = refusal or next(
                (f"the bucket refuses the delete: {row.refused}" for row in rows if row.refused), None
            )
            tally.add(row for row in rows if row.gone)
            kept_bytes += sum(old.bytes for old in batch) - sum(row.bytes for row in rows if row.gone)
        obstacle = refusal or (why_kept if kept_bytes >= _MIN_REPORTED_BYTES else None)
        return replace(wal, obstacle=obstacle, kept_bytes=kept_bytes)

    async def _delete_batches[Item](
        self, batches: Iterable[list[Item]], delete: Callable[[list[Item]], list[SweptRow]], tally: SweepTally
    ) -> None:
        """Run *delete* for all *batches* in parallel, each after an ownership check. Raises ClaimLost if that fails."""
        context = self.context

        async def run(batch: list[Item]) -> None:
            if not await context.ownership.verify():
                raise ClaimLost(context.claim.detail)
            tally.add(await self._in_background(partial(delete, batch)))

        await context.bucket.transfers.for_each(batches, run)

    async def _in_background[Item](self, work: Callable[[], Item]) -> Item:
        return await self.context.blocking(work, Priority.BACKGROUND)

    def _record_failure(self, error: BaseException) -> None:
        self._has_failed = True
        self.context.failures.failed(Operation.SWEEP, error)

    def _finish(self, run: _Run) -> None:
        self._scheduled = None
        if run.position.is_sweep:
            self._record_sweep(run)
        self._schedule.finish(run.position)

    def _record_sweep(self, run: _Run) -> None:
        context, tally, result = self.context, run.tally, run.tally.result()
        self._has_failed = False
        if tally.purge_error is None:
            context.failures.succeeded(Operation.SWEEP)
        else:
            context.failures.failed(Operation.SWEEP, tally.purge_error)
        if result.damage and result.kept_version_bytes:
            latest = result.damage[-1]
            where = {"key": printable(latest.key), "change": latest.why, "at": format_timestamp(latest.first_ms)}
            log.warning("keeping old versions, because another client may have damaged the archive", extra=where)
        refused = tally.refused_deletes(context.now_ms())
        if refused is not None or not run.position.has_refusals:  # otherwise those from before a restart stay
            context.refusals.record_sweep(refused)
        if result.gone or result.unexplained:
            fields = {"deleted": result.gone, "bytes": result.bytes, "unexplained": result.unexplained}
            log.info("sweep completed", extra=fields)

    def _not_owned(self, result: SweepResult) -> SweepResult:
        outcome = CommandOutcome.LOST if self.context.claim.state is ClaimState.LOST else CommandOutcome.UNAVAILABLE
        return replace(result, outcome=outcome, detail=self.context.claim_status.why_not_owned)

    # --- in a thread -------------------------------------------------------------------------------------------------
    def _estimate_keys(self, parts: Iterable[PartitionId]) -> int:
        """The last pass has also counted the objects that the catalog does not know, such as those of other nodes."""
        segments = sum(map(self.context.catalog.count_segments, parts))
        return max(_SEGMENT_KEYS * segments, self._schedule.last_key_count)

    def _find_abandoned_uploads(self, views: Views) -> list[Leftover]:
        bucket = self.context.bucket
        uploads = [upload for upload in bucket.store.list_uploads(bucket.keys.prefix) if self._is_ours(upload.key)]
        known = describe_partitions(self.context, (upload.key for upload in uploads), views, read_heads=False)
        return find_abandoned_uploads(bucket.keys, uploads, known, self._guard())

    def _classify_window(self, window: ListingWindow, views: Views) -> list[Leftover]:
        unknown = filter(None, map(self._select_unknown, window.folders))
        with self.context.bucket.transfers.group() as group:
            return list(chain.from_iterable(group.imap(partial(self._classify, views=views), unknown)))

    def _select_unknown(self, folder: ListedFolder) -> list[ObjectInfo]:
        """Return the objects that may be leftovers."""
        if folder.part is not None and not self._manages(folder.part):
            return [info for info in folder.objects if not is_segment_name(info.key.rpartition("/")[2])]
        return [info for info in without_known_segments(self.context, folder) if self._is_ours(info.key)]

    def _classify(self, folder: Sequence[ObjectInfo], views: Views) -> list[Leftover]:
        context, keys = self.context, self.context.bucket.keys
        partitions = describe_partitions(context, (info.key for info in folder), views, read_heads=True)
        if isinstance(name := keys.parse(folder[0].key), IndexKey):
            part = PartitionId(name.topic_id, name.partition)
            if not context.ownership.owns(part):
                partitions[part] = describe_from_head(context.bucket, name)
        found = find_leftovers(keys, folder, partitions, self._guard())
        if folder[0].key.startswith(keys.wal_folder):
            found += find_wal_leftovers(keys, folder, self.on_wal_objects(), self._guard())
        return found

    def _is_ours(self, key: str) -> bool:
        """Return False for the objects of partitions that this sweep does not manage, except for their key index."""
        match self.context.bucket.keys.parse(key):
            case SegmentObject(name=SegmentName(topic_id=topic_id, partition=partition)):
                return self._manages(PartitionId(topic_id, partition))
            case HeadKey() | PageKey() as name:
                return self._manages(PartitionId(name.topic_id, name.partition))
        return True

    def _manages(self, part: PartitionId) -> bool:
        """Return False if another tierd owns the partition, or if the catalog does not have all its segments yet."""
        return self.context.ownership.owns(part) and self.context.catalog.is_loaded(part)

    def _guard(self) -> AgeGuard:
        return AgeGuard(self.context.now_ms(), self.context.options.age_guard_ms)

    def _delete(self, batch: Sequence[Leftover]) -> list[SweptRow]:
        """Delete the manifests first, in a separate request, so that no reader finds a manifest without its data."""
        store = self.context.bucket.store
        uploads = [(leftover.keys[0], leftover.upload_id) for leftover in batch if leftover.upload_id is not None]
        with self.context.bucket.transfers.group() as group:
            list(group.imap_unordered(lambda upload: store.abort_upload(*upload), uploads))
        objects = [leftover for leftover in batch if leftover.upload_id is None]
        manifests = [leftover.keys[0] for leftover in objects if _is_manifest(leftover.keys[0])]
        refused = index_refused(store.delete(manifests))
        ready = [leftover for leftover in objects if leftover.keys[0] not in refused]
        data_keys = [key for leftover in ready for key in leftover.keys if not _is_manifest(key)]
        refused |= index_refused(store.delete(data_keys))
        return [
            _swept_row(leftover, next((refused[key] for key in leftover.keys if key in refused), None))
            for leftover in batch
        ]


def _name(position: ArchivePass) -> str:
    return "sweep" if position.is_sweep else "full check"


def _purge(store: VersionedStore, batch: Sequence[OldVersions]) -> list[SweptRow]:
    refused = purge_versions(store, batch)
    return [_purged_row(versions, refused.get(versions.key)) for versions in batch]


def _count_versions(old: OldVersions) -> int:
    return len(old.versions) + len(old.markers)


def _is_manifest(key: str) -> bool:
    return key.endswith(ObjectKind.MANIFEST)


def _swept_row(leftover: Leftover, refused: DeleteOutcome | None) -> SweptRow:
    row = SweptRow(leftover.kind.value, leftover.keys, leftover.bytes, leftover.why, leftover.kind in DELETABLE)
    if refused is not None:
        log.error("the bucket refused a delete", extra={"key": leftover.keys[0], "reason": refused.refused})
    return _with_refusal(row, refused)


def _purged_row(versions: OldVersions, refused: DeleteOutcome | None) -> SweptRow:
    row = SweptRow(LeftoverKind.VERSION.value, (versions.key,), versions.bytes, versions.why, versions.deletable)
    return _with_refusal(row, refused)


def _with_refusal(row: SweptRow, refused: DeleteOutcome | None) -> SweptRow:
    return row if refused is None else replace(row, gone=False, refused=refused.refused, until_ms=refused.until_ms)
