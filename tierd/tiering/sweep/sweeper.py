"""Deletes orphaned objects and abandoned multipart uploads, periodically and for `tierd sweep`."""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from functools import partial
from itertools import chain, groupby

from tierd.archive.catalog.segment_lifecycle import CopyState
from tierd.archive.catalog.segment_memory import reserve_for_segments
from tierd.base.clock import format_timestamp
from tierd.base.errors import CorruptFile, TierdError
from tierd.base.ids import PartitionId, Uuid
from tierd.base.text import counted, printable
from tierd.config.topic_settings import GIB
from tierd.remote.errors import AccessRefused, ClaimLost, RequestRefused
from tierd.remote.features.bucket_config import find_days_until_expiry, read_bucket_config
from tierd.remote.features.not_checked import UNREADABLE_VERSIONS, VersionsUnreadable
from tierd.remote.features.versioning import VersionedStore, as_version_reader
from tierd.remote.metadata.heads import load_head_as, read_head
from tierd.remote.object_keys import HeadKey, IndexKey, ObjectKind, PageKey, SegmentName, SegmentObject, WalPosition
from tierd.remote.status.failures import BUCKET_ERRORS, Operation
from tierd.remote.status.views import ClaimState
from tierd.remote.store import DeleteOutcome, ObjectInfo
from tierd.remote.transfer.priority import Priority
from tierd.storage.view import PartitionView
from tierd.tiering.core.context import TiererContext
from tierd.tiering.core.expired_offsets import list_restorable
from tierd.tiering.core.fan_out import require_ownership
from tierd.tiering.model.command_results import CommandOutcome, outcome_of
from tierd.tiering.sweep.old_versions import (
    OldVersions,
    count_old_versions,
    iter_old_versions,
    purge_versions,
    versioned_store,
)
from tierd.tiering.sweep.orphans import (
    DELETABLE,
    AgeGuard,
    KnownPartition,
    KnownPartitions,
    Leftover,
    LeftoverKind,
    find_abandoned_uploads,
    find_leftovers,
    find_wal_leftovers,
)
from tierd.tiering.sweep.purge_preparation import update_purge_record
from tierd.tiering.sweep.sweep_result import SweepResult, SweepTally, SweptRow
from tierd.tiering.sweep.wal_versions import (
    WalPurge,
    iter_old_wal_versions,
    load_wal_purge,
    search_damage,
    store_wal_purge,
)

log = logging.getLogger(__name__)

Views = Mapping[PartitionId, PartitionView]

_SWEPT_MS = "swept_ms"
_PURGE_PERMISSIONS = "tierd needs s3:ListBucketVersions and s3:GetObjectVersion to check who replaced each version"

_MIN_REPORTED_BYTES = GIB
"""Below this size, the old versions of the write-ahead log that a sweep keeps on purpose are not worth a note."""
_BATCH = 500
"""Leftovers per batch. With up to two keys besides the manifest, a request stays within the S3 limit of 1,000 keys."""
_BATCH_VERSIONS = 1_000
_ROUND_KEYS = 20_000
"""The bucket is classified and cleaned up in rounds of about this many objects or versions, which bounds memory."""


class Sweeper:
    """Deletes orphaned objects and abandoned multipart uploads from the bucket.

    Runs on the event loop. The bucket is listed once, page by page; heads are read and batches deleted in parallel.
    """

    def __init__(
        self,
        context: TiererContext,
        blocking_reason: Callable[[], str | None],
        retry_refused: Callable[[], Awaitable[int]],
    ) -> None:
        self._context = context
        self._blocking_reason = blocking_reason
        self._retry_refused = retry_refused
        self._lock = asyncio.Lock()
        self.on_wal_objects: Callable[[], WalPosition | None] = lambda: None
        """Called in a thread if the bucket has WAL objects. Returns the position before which they are deletable."""

    async def tick(self) -> None:
        """Sweep if the interval has elapsed. The time of the last sweep is stored, so restarts do not affect it."""
        context, every_ms = self._context, self._context.options.remote.sweep_interval_ms
        last, now_ms = context.catalog.get(_SWEPT_MS), context.now_ms()
        if not every_ms or (last is not None and 0 <= now_ms - int(last) < every_ms):
            return
        result = await self.run(dry=False, purge=context.options.remote.sweep_versions)
        if result.outcome is not CommandOutcome.DONE:
            log.info("the scheduled sweep did not complete: %s", result.detail)

    async def run(self, *, dry: bool, purge: bool = False, retry: bool = False) -> SweepResult:
        """Sweep now. *purge* also deletes noncurrent versions, and *retry* repeats the refused deletes of segments."""
        if not await self._context.ownership.verify():
            return self._not_owned(SweepTally().result())
        if (reason := self._blocking_reason()) is not None:
            return SweepResult(outcome=CommandOutcome.FAILED, detail=reason)
        async with self._lock:
            return await self._run(dry=dry, purge=purge, retry=retry and not dry)

    async def _run(self, *, dry: bool, purge: bool, retry: bool) -> SweepResult:
        context, views, tally = self._context, dict(self._context.views), SweepTally()
        try:
            refused = await self._retry_refused() if retry else 0
            await self._sweep_leftovers(views, tally, dry=dry)
            await self._sweep_versions(views, tally, dry=dry, purge=purge)
        except ClaimLost:
            return self._not_owned(tally.result())
        except BUCKET_ERRORS as error:
            if not dry:
                context.failures.failed(Operation.SWEEP, error)
            return replace(tally.result(), outcome=outcome_of(error), detail=printable(str(error)))
        result = tally.result()
        if not dry:
            self._record_sweep(result, tally)
        if refused and result.outcome is CommandOutcome.DONE:
            result = replace(
                result, outcome=CommandOutcome.FAILED, detail=f"cannot delete {counted(refused, 'segment')}"
            )
        return replace(result, refused=tuple(context.refusals.current()))

    async def _sweep_leftovers(self, views: Views, tally: SweepTally, *, dry: bool) -> None:
        rounds = self._iter_leftovers(views)
        while (found := await self._in_background(partial(next, rounds, None))) is not None:
            deletable = [] if dry else [leftover for leftover in found if leftover.kind in DELETABLE]
            tally.add(_swept_row(leftover, None) for leftover in found if dry or leftover.kind not in DELETABLE)
            batches = (deletable[start : start + _BATCH] for start in range(0, len(deletable), _BATCH))
            await self._delete_batches(batches, self._delete, tally)

    async def _sweep_versions(self, views: Views, tally: SweepTally, *, dry: bool, purge: bool) -> None:
        """Count the noncurrent versions. Delete those of the WAL or, with *purge*, all that tierd has superseded."""
        bucket = self._context.bucket
        store = await self._in_background(partial(versioned_store, bucket))
        if (wal := load_wal_purge(self._context.catalog)) is not None:
            wal = replace(wal, obstacle=None, kept_bytes=None)
            if store is not None and not purge:
                wal = await self._purge_wal_versions(store, wal, tally, dry=dry)
            if not dry:
                store_wal_purge(self._context.catalog, wal)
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
        bucket = self._context.bucket
        reader = as_version_reader(bucket.store)
        assert reader is not None
        tally.add_versions(0, 0)
        record = await self._in_background(partial(update_purge_record, bucket, reader, self._guard(), dry=dry))
        tally.damage = record.damage
        load_partitions = partial(self._load_partitions, views=views, read_heads=False)
        listed = iter_old_versions(reader, bucket.keys, load_partitions, record, self._is_ours)
        rounds = _chunks(listed, _count_versions, _ROUND_KEYS)
        while (found := await self._in_background(partial(next, rounds, None))) is not None:
            tally.add_versions(sum(map(_count_versions, found)), sum(old.bytes for old in found))
            tally.add(_purged_row(old, None) for old in found if dry or not old.deletable)
            deletable = [] if dry else [old for old in found if old.deletable]
            batches = _chunks(deletable, _count_versions, _BATCH_VERSIONS)
            await self._delete_batches(batches, partial(_purge, store), tally)

    async def _purge_wal_versions(
        self, store: VersionedStore, wal: WalPurge, tally: SweepTally, *, dry: bool
    ) -> WalPurge:
        """Return *wal* with the outcome. This purge runs by default, so a refusal is a note and not a failure."""
        bucket = self._context.bucket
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
        batches = _chunks(listed, _count_versions, _BATCH_VERSIONS)
        while (batch := await self._in_background(partial(next, batches, None))) is not None:
            why_kept = why_kept or next((old.why for old in batch if not old.deletable), None)
            deletable = [] if refusal else [old for old in batch if old.deletable]
            rows = [_purged_row(old, None) for old in deletable]
            if deletable and not dry:
                await require_ownership(self._context)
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
        context = self._context

        async def run(batch: list[Item]) -> None:
            if not await context.ownership.verify():
                raise ClaimLost(context.claim.detail)
            tally.add(await self._in_background(partial(delete, batch)))

        await context.bucket.transfers.for_each(batches, run)

    async def _in_background[Item](self, work: Callable[[], Item]) -> Item:
        return await self._context.blocking(work, Priority.BACKGROUND)

    def _record_sweep(self, result: SweepResult, tally: SweepTally) -> None:
        context = self._context
        if tally.purge_error is None:
            context.failures.succeeded(Operation.SWEEP)
        else:
            context.failures.failed(Operation.SWEEP, tally.purge_error)
        if result.damage and result.kept_version_bytes:
            latest = result.damage[-1]
            where = {"key": printable(latest.key), "change": latest.why, "at": format_timestamp(latest.first_ms)}
            log.warning("keeping old versions, because another client may have damaged the archive", extra=where)
        context.refusals.record_sweep(tally.refused_deletes(context.now_ms()))
        context.catalog.put(_SWEPT_MS, str(context.now_ms()))
        if result.gone or result.unexplained:
            fields = {"deleted": result.gone, "bytes": result.bytes, "unexplained": result.unexplained}
            log.info("sweep completed", extra=fields)

    def _not_owned(self, result: SweepResult) -> SweepResult:
        outcome = CommandOutcome.LOST if self._context.claim.state is ClaimState.LOST else CommandOutcome.UNAVAILABLE
        return replace(result, outcome=outcome, detail=self._context.claim_status.why_not_owned)

    # --- in a thread -------------------------------------------------------------------------------------------------
    def _iter_leftovers(self, views: Views) -> Iterator[list[Leftover]]:
        """Yield the leftovers of each round, and finally the abandoned uploads. A round consists of whole folders."""
        bucket = self._context.bucket
        uploads = [upload for upload in bucket.store.list_uploads(bucket.keys.prefix) if self._is_ours(upload.key)]
        known = self._load_partitions((upload.key for upload in uploads), views, read_heads=False)
        abandoned = find_abandoned_uploads(bucket.keys, uploads, known, self._guard())
        by_folder = groupby(bucket.store.list(bucket.keys.prefix), lambda info: info.key.rpartition("/")[0])
        folders = ([info for info in folder if self._is_ours(info.key)] for _, folder in by_folder)
        for listed in _chunks(folders, len, _ROUND_KEYS):
            with bucket.transfers.group() as group:
                found = list(chain.from_iterable(group.imap(partial(self._classify, views=views), listed)))
            yield found
        yield abandoned

    def _classify(self, folder: Sequence[ObjectInfo], views: Views) -> list[Leftover]:
        keys = self._context.bucket.keys
        partitions = dict(self._load_partitions((info.key for info in folder), views))
        if folder and isinstance(name := keys.parse(folder[0].key), IndexKey):
            part = PartitionId(name.topic_id, name.partition)
            if not self._context.ownership.owns(part):
                partitions[part] = self._describe_from_head(name)
        found = find_leftovers(keys, folder, partitions, self._guard())
        if folder and folder[0].key.startswith(keys.wal_folder):
            found += find_wal_leftovers(keys, folder, self.on_wal_objects(), self._guard())
        return found

    def _describe_from_head(self, name: IndexKey) -> KnownPartition:
        """Any instance may sweep a key index, because a topic that Kafka has deleted has no leader."""
        bucket = self._context.bucket
        key = bucket.keys.head(name.topic, name.topic_id, name.partition)
        head, _ = load_head_as(bucket.store, key, lambda stored: stored, on_rotten=lambda raw, why: None)
        return KnownPartition() if head is None else KnownPartition(log_start=head.log_start, erased_to=head.erased_end)

    def _is_ours(self, key: str) -> bool:
        """Return False for the objects of partitions that another tierd owns, except for their key index."""
        match self._context.bucket.keys.parse(key):
            case SegmentObject(name=SegmentName(topic_id=topic_id, partition=partition)):
                return self._context.ownership.owns(PartitionId(topic_id, partition))
            case HeadKey() | PageKey() as name:
                return self._context.ownership.owns(PartitionId(name.topic_id, name.partition))
        return True

    def _guard(self) -> AgeGuard:
        return AgeGuard(self._context.now_ms(), self._context.options.age_guard_ms)

    def _load_partitions(self, listed: Iterable[str], views: Views, *, read_heads: bool = True) -> KnownPartitions:
        """Describe the partitions of the *listed* keys. With *read_heads*, read their heads where necessary.

        The catalog must be read after the listing: an upload creates its row before it sends any data.
        """
        topics: dict[PartitionId, str] = {}
        segments: dict[PartitionId, set[Uuid]] = {}
        for key in map(self._context.bucket.keys.parse, listed):
            if isinstance(key, SegmentObject):
                part = PartitionId(key.name.topic_id, key.name.partition)
                topics[part] = key.name.topic
                if read_heads:
                    segments.setdefault(part, set()).add(key.name.segment_id)
            elif isinstance(key, HeadKey | PageKey | IndexKey):
                part = PartitionId(key.topic_id, key.partition)
                topics[part] = key.topic
                if read_heads and isinstance(key, PageKey):
                    segments.setdefault(part, set()).add(key.page_id)
        return {
            part: self._reserve_and_load(part, topic, segments.get(part, set()), views.get(part))
            for part, topic in topics.items()
        }

    def _reserve_and_load(
        self, part: PartitionId, topic: str, listed: set[Uuid], view: PartitionView | None
    ) -> KnownPartition:
        with reserve_for_segments(self._context.bucket, self._context.catalog, part):
            return self._load_partition(part, topic, listed, view)

    def _load_partition(
        self, part: PartitionId, topic: str, listed: set[Uuid], view: PartitionView | None
    ) -> KnownPartition:
        context = self._context
        row, rows = context.catalog.partition(part), context.catalog.segments(part)
        lost = context.losses.ids(part)
        known = context.catalog.topic(part.topic_id)
        ids = frozenset(segment.remote.segment_id for segment in rows)
        committed = [segment.remote for segment in rows if segment.state is CopyState.COPY_FINISHED]
        log_start = row.log_start or 0 if row is not None else 0
        return KnownPartition(
            rows=ids,
            committed=frozenset(segment.segment_id for segment in committed),
            ranges=[(segment.base, segment.next_base) for segment in committed if segment.segment_id not in lost],
            accepted=context.catalog.gaps.spans(part),
            log_start=log_start if view is None else max(log_start, view.log_start),
            erased_to=context.catalog.erased.of(part),
            local=None if view is None else (view.local_start, view.log_end),
            in_head=self._ids_in_head(part, topic) if listed - ids else frozenset(),
            in_catalog=row is not None,
            restorable=() if view is None else list_restorable(context.catalog, view),
            retention_ms=None if view is None else view.settings.retention_ms,
            live=view is not None or (known is not None and known[0].deleted_ms is None),
            deleted=known is not None and known[0].deleted_ms is not None and not known[1],
        )

    def _ids_in_head(self, part: PartitionId, topic: str) -> frozenset[Uuid] | None:
        bucket = self._context.bucket
        try:
            stored = read_head(bucket.store, bucket.keys, topic, part.topic_id, part.partition)
        except CorruptFile:
            return None
        if stored is None:
            return frozenset()
        head = stored.head
        return frozenset(entry.segment_id for entry in head.entries) | {page.page_id for page in head.pages}

    def _delete(self, batch: Sequence[Leftover]) -> list[SweptRow]:
        """Delete the manifests first, in a separate request, so that no reader finds a manifest without its data."""
        store = self._context.bucket.store
        uploads = [(leftover.keys[0], leftover.upload_id) for leftover in batch if leftover.upload_id is not None]
        with self._context.bucket.transfers.group() as group:
            list(group.imap_unordered(lambda upload: store.abort_upload(*upload), uploads))
        objects = [leftover for leftover in batch if leftover.upload_id is None]
        manifests = store.delete([leftover.keys[0] for leftover in objects if _is_manifest(leftover.keys[0])])
        refused = _refused(manifests)
        ready = [leftover for leftover in objects if leftover.keys[0] not in refused]
        refused |= _refused(store.delete([key for leftover in ready for key in leftover.keys if not _is_manifest(key)]))
        return [
            _swept_row(leftover, next((refused[key] for key in leftover.keys if key in refused), None))
            for leftover in batch
        ]


def _purge(store: VersionedStore, batch: Sequence[OldVersions]) -> list[SweptRow]:
    refused = purge_versions(store, batch)
    return [_purged_row(versions, refused.get(versions.key)) for versions in batch]


def _count_versions(old: OldVersions) -> int:
    return len(old.versions) + len(old.markers)


def _chunks[Item](items: Iterable[Item], size_of: Callable[[Item], int], limit: int) -> Iterator[list[Item]]:
    """Yield runs of *items* whose sizes add up to at most *limit*. A larger item is yielded alone."""
    chunk: list[Item] = []
    total = 0
    for item in items:
        if chunk and total + size_of(item) > limit:
            yield chunk
            chunk, total = [], 0
        chunk.append(item)
        total += size_of(item)
    if chunk:
        yield chunk


def _is_manifest(key: str) -> bool:
    return key.endswith(ObjectKind.MANIFEST)


def _refused(outcomes: Iterable[DeleteOutcome]) -> dict[str, DeleteOutcome]:
    return {outcome.key: outcome for outcome in outcomes if outcome.refused is not None}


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
