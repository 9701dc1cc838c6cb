"""Deletes orphaned objects and abandoned multipart uploads, periodically and for `tierd sweep`."""

import asyncio
import logging
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from itertools import groupby

from tierd.base.errors import CorruptFile, RemoteUnavailable
from tierd.base.ids import PartitionId, Uuid
from tierd.base.text import counted
from tierd.remote.errors import ClaimLost
from tierd.remote.features.versioning import VersionedStore
from tierd.remote.metadata.heads import read_head
from tierd.remote.object_keys import HeadKey, ObjectKind, PageKey, SegmentName, SegmentObject
from tierd.remote.status.failures import BUCKET_ERRORS, Operation, printable
from tierd.remote.status.views import ClaimState
from tierd.remote.store import DeleteOutcome
from tierd.remote.wrappers.rate_limits import RequestPriority, request_priority
from tierd.storage.view import PartitionView
from tierd.tiering.catalog.refused_deletes import REFUSED_RETRY_MS, RefusedDelete
from tierd.tiering.catalog.segment_lifecycle import CopyState
from tierd.tiering.core.context import TiererContext
from tierd.tiering.gc.old_versions import OldVersions, iter_version_batches, purge_versions, versioned_store
from tierd.tiering.gc.orphans import (
    DELETABLE,
    AgeGuard,
    Inventories,
    Leftover,
    LeftoverKind,
    PartitionInventory,
    find_abandoned_uploads,
    find_leftovers,
)
from tierd.tiering.model.command_results import Outcome

log = logging.getLogger(__name__)

_SWEPT_MS = "swept_ms"

_BATCH = 300
"""Leftovers per batch. With up to three keys each, a request stays below the S3 limit of 1,000 keys."""
MAX_ROWS = 1000
"""Limits the rows in a result. The totals include all leftovers."""


@dataclass(frozen=True, slots=True)
class SweptRow:
    """An unused object, segment or multipart upload that a sweep found, and whether it was deleted."""

    kind: str
    keys: tuple[str, ...]
    bytes: int
    why: str
    gone: bool
    refused: str | None = None
    """Why the bucket refused to delete it."""
    until_ms: int | None = None
    """The end of the object lock, if the server reported it."""


@dataclass(frozen=True, slots=True, kw_only=True)
class SweepResult:
    outcome: Outcome
    detail: str = ""
    rows: tuple[SweptRow, ...] = ()
    found: int = 0
    """The number of leftovers of all kinds."""
    gone: int = 0
    """The number deleted, or deletable in a dry run. `bytes` is their size."""
    bytes: int = 0
    unexplained: int = 0
    versions: int | None = None
    """The number of noncurrent versions and delete markers. None if versioning is disabled or unknown."""
    version_bytes: int = 0
    refused: tuple[RefusedDelete, ...] = ()
    """All refused deletes, including those of retention."""


class Sweeper:
    """Deletes orphaned objects and abandoned multipart uploads from the bucket.

    Runs on the event loop; requests run in threads.
    """

    def __init__(self, context: TiererContext, blocking_reason: Callable[[], str | None]) -> None:
        self._context = context
        self._blocking_reason = blocking_reason
        self._lock = asyncio.Lock()

    async def tick(self) -> None:
        """Sweep if the interval has elapsed. The time of the last sweep is stored, so restarts do not affect it."""
        context, every_ms = self._context, self._context.options.remote.sweep_interval_ms
        last, now_ms = context.catalog.get(_SWEPT_MS), context.now_ms()
        if not every_ms or (last is not None and 0 <= now_ms - int(last) < every_ms):
            return
        result = await self.run(dry=False, purge=context.options.remote.sweep_versions)
        if result.outcome is not Outcome.DONE:
            log.info("the scheduled sweep did not complete: %s", result.detail)

    async def run(self, *, dry: bool, purge: bool = False, retry: bool = False) -> SweepResult:
        """Sweep now. *purge* also deletes noncurrent versions, and *retry* makes refused deletes due at once."""
        if not await self._context.ownership.verify():
            return self._not_owned(_result(()))
        if (reason := self._blocking_reason()) is not None:
            return SweepResult(outcome=Outcome.FAILED, detail=reason)
        async with self._lock:
            if retry and not dry:
                await self._context.blocking(self._context.refusals.retry)
            return await self._run(dry=dry, purge=purge)

    async def _run(self, *, dry: bool, purge: bool) -> SweepResult:
        context, views = self._context, dict(self._context.views)
        rows: list[SweptRow] = []
        try:
            found = await context.blocking(lambda: self._find_leftovers(views))
            for start in range(0, len(found), _BATCH):
                batch = found[start : start + _BATCH]
                if dry:
                    rows += [_swept_row(leftover, None) for leftover in batch]
                elif await context.ownership.verify():
                    rows += await context.blocking(partial(self._delete, batch))
                else:
                    raise ClaimLost(context.claim.detail)
            versions, version_bytes = await self._sweep_versions(views, rows, dry=dry, purge=purge)
        except ClaimLost:
            return self._not_owned(_result(rows))
        except BUCKET_ERRORS as error:
            if not dry:
                context.failures.failed(Operation.SWEEP, error)
            outcome = Outcome.UNAVAILABLE if isinstance(error, RemoteUnavailable) else Outcome.FAILED
            return replace(_result(rows), outcome=outcome, detail=printable(str(error)))
        result = replace(_result(rows), versions=versions, version_bytes=version_bytes)
        if not dry:
            self._record_sweep(result, rows)
        return replace(result, refused=tuple(context.refusals.current()))

    async def _sweep_versions(
        self, views: Mapping[PartitionId, PartitionView], rows: list[SweptRow], *, dry: bool, purge: bool
    ) -> tuple[int | None, int]:
        """Return the number and size of noncurrent versions. With *purge*, delete them and add to *rows*."""
        context = self._context
        store = await context.blocking(lambda: versioned_store(context.bucket))
        if store is None:
            return None, 0
        versions = size_bytes = 0
        load_inventories = partial(self._inventories, views=views, read_heads=False)
        batches = iter_version_batches(store, context.bucket, load_inventories, self._guard(), self._is_ours)
        while (batch := await context.blocking(partial(self._next_batch, batches))) is not None:
            versions += sum(len(entry.versions) + len(entry.markers) for entry in batch)
            size_bytes += sum(entry.bytes for entry in batch)
            if not purge:
                continue
            if not dry and not await context.ownership.verify():
                raise ClaimLost(context.claim.detail)
            rows += await context.blocking(partial(self._purge, store, batch, dry=dry))
        return versions, size_bytes

    def _record_sweep(self, result: SweepResult, rows: Sequence[SweptRow]) -> None:
        context = self._context
        context.failures.succeeded(Operation.SWEEP)
        context.refusals.record_sweep(_summarize_refusals(rows, context.now_ms()))
        context.catalog.put(_SWEPT_MS, str(context.now_ms()))
        if result.gone or result.unexplained:
            fields = {"deleted": result.gone, "bytes": result.bytes, "unexplained": result.unexplained}
            log.info("sweep completed", extra=fields)

    def _not_owned(self, result: SweepResult) -> SweepResult:
        outcome = Outcome.LOST if self._context.claim.state is ClaimState.LOST else Outcome.UNAVAILABLE
        return replace(result, outcome=outcome, detail=self._context.claim_status.why_not_owned)

    # --- in a thread -------------------------------------------------------------------------------------------------
    @request_priority(RequestPriority.LATER)
    def _find_leftovers(self, views: Mapping[PartitionId, PartitionView]) -> list[Leftover]:
        keys, store = self._context.bucket.keys, self._context.bucket.store
        found: list[Leftover] = []
        for _, folder in groupby(store.list(keys.prefix), lambda info: info.key.rpartition("/")[0]):
            listed = [info for info in folder if self._is_ours(info.key)]
            inventories = self._inventories((info.key for info in listed), views)
            found += find_leftovers(keys, listed, inventories, self._guard())
        uploads = [upload for upload in store.list_uploads(keys.prefix) if self._is_ours(upload.key)]
        known = self._inventories((upload.key for upload in uploads), views)
        return found + find_abandoned_uploads(keys, uploads, known, self._guard())

    def _is_ours(self, key: str) -> bool:
        """Return False for the objects of partitions that another tierd owns."""
        match self._context.bucket.keys.parse(key):
            case SegmentObject(name=SegmentName(topic_id=topic_id, partition=partition)):
                return self._context.ownership.owns(PartitionId(topic_id, partition))
            case HeadKey(topic_id=topic_id, partition=partition) | PageKey(topic_id=topic_id, partition=partition):
                return self._context.ownership.owns(PartitionId(topic_id, partition))
        return True

    @request_priority(RequestPriority.LATER)
    def _next_batch(self, batches: Iterator[list[OldVersions]]) -> list[OldVersions] | None:
        return next(batches, None)

    @request_priority(RequestPriority.LATER)
    def _purge(self, store: VersionedStore, batch: Sequence[OldVersions], *, dry: bool) -> list[SweptRow]:
        refused = {} if dry else purge_versions(store, batch)
        return [_purged_row(versions, refused.get(versions.key)) for versions in batch]

    def _guard(self) -> AgeGuard:
        return AgeGuard(self._context.now_ms(), self._context.options.age_guard_ms)

    def _inventories(
        self, listed: Iterable[str], views: Mapping[PartitionId, PartitionView], *, read_heads: bool = True
    ) -> Inventories:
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
            elif isinstance(key, HeadKey | PageKey):
                part = PartitionId(key.topic_id, key.partition)
                topics[part] = key.topic
                if read_heads and isinstance(key, PageKey):
                    segments.setdefault(part, set()).add(key.page_id)
        return {
            part: self._inventory(part, topic, segments.get(part, set()), views.get(part))
            for part, topic in topics.items()
        }

    def _inventory(
        self, part: PartitionId, topic: str, listed: set[Uuid], view: PartitionView | None
    ) -> PartitionInventory:
        context = self._context
        row, rows = context.catalog.partition(part), context.catalog.segments(part)
        lost = context.losses.ids(part)
        known = context.catalog.topic(part.topic_id)
        ids = frozenset(segment.remote.segment_id for segment in rows)
        committed = [segment.remote for segment in rows if segment.state is CopyState.COPY_FINISHED]
        log_start = row.log_start or 0 if row is not None else 0
        return PartitionInventory(
            rows=ids,
            committed=frozenset(segment.segment_id for segment in committed),
            ranges=[(segment.base, segment.next_base) for segment in committed if segment.segment_id not in lost],
            accepted=context.catalog.gaps.spans(part),
            log_start=log_start if view is None else max(log_start, view.log_start),
            local=None if view is None else (view.local_start, view.log_end),
            in_head=self._ids_in_head(part, topic) if listed - ids else frozenset(),
            in_catalog=row is not None,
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

    @request_priority(RequestPriority.LATER)
    def _delete(self, batch: Sequence[Leftover]) -> list[SweptRow]:
        """Delete the manifests first, in a separate request, so that no reader finds a manifest without its data."""
        store = self._context.bucket.store
        deletable = [leftover for leftover in batch if leftover.kind in DELETABLE]
        for leftover in deletable:
            if leftover.upload_id is not None:
                store.abort_upload(leftover.keys[0], leftover.upload_id)
        objects = [leftover for leftover in deletable if leftover.upload_id is None]
        manifests = store.delete([leftover.keys[0] for leftover in objects if _is_manifest(leftover.keys[0])])
        refused = _refused(manifests)
        ready = [leftover for leftover in objects if leftover.keys[0] not in refused]
        refused |= _refused(store.delete([key for leftover in ready for key in leftover.keys if not _is_manifest(key)]))
        return [
            _swept_row(leftover, next((refused[key] for key in leftover.keys if key in refused), None))
            for leftover in batch
        ]


def _summarize_refusals(rows: Sequence[SweptRow], now_ms: int) -> RefusedDelete | None:
    refused = [row for row in rows if row.refused is not None]
    if not refused:
        return None
    return RefusedDelete(
        where="the sweep",
        objects=f"{len(refused)} leftovers",
        bytes=sum(row.bytes for row in refused),
        why=refused[0].refused or "",
        until_ms=max((row.until_ms for row in refused if row.until_ms is not None), default=None),
        again_ms=now_ms + REFUSED_RETRY_MS,
    )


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


def _result(rows: Sequence[SweptRow]) -> SweepResult:
    """Summarize *rows* as the result of a sweep. Unexplained objects are listed first, then refused deletes."""
    gone = [row for row in rows if row.gone]
    refused = [row for row in rows if row.refused is not None]
    ordered = sorted(rows, key=lambda row: (row.kind != LeftoverKind.UNEXPLAINED, row.refused is None))
    return SweepResult(
        outcome=Outcome.FAILED if refused else Outcome.DONE,
        detail=f"the bucket refused {counted(len(refused), 'delete')}: {refused[0].refused}" if refused else "",
        rows=tuple(ordered[:MAX_ROWS]),
        found=len(rows),
        gone=len(gone),
        bytes=sum(row.bytes for row in gone),
        unexplained=sum(row.kind == LeftoverKind.UNEXPLAINED for row in rows),
    )
