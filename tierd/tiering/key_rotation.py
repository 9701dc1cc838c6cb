"""`tierd keys`: reports which key encrypts which segments, and rewraps their data keys with the active key.

A rotation rewrites only manifests, each with a conditional write, and then updates the catalog row; the head is written
later. An interrupted rotation resumes with the segments that remain. A superseded segment needs its key for as long as
it is kept; see `kept_segments`.
"""

import asyncio
import logging
from collections import Counter, defaultdict
from collections.abc import Awaitable, Callable, Iterator, Sequence
from dataclasses import replace
from functools import partial
from itertools import chain, groupby, takewhile
from typing import TYPE_CHECKING

from tierd.base.errors import CorruptFile, RemoteUnavailable, TierdError
from tierd.base.ids import PartitionId
from tierd.base.text import counted
from tierd.reader.catalog.catalog import Catalog
from tierd.reader.catalog.lost_segments import is_only_copy, list_kept
from tierd.reader.catalog.schema import CatalogSegment, CopyState
from tierd.reader.listing.folders import list_pages
from tierd.remote.crc import crc32c
from tierd.remote.errors import KeyMissing, NotFound, PreconditionFailed
from tierd.remote.format.failures import BUCKET_ERRORS
from tierd.remote.format.segment.keyring import KeyRing
from tierd.remote.format.segment.manifest import parse_manifest, replace_data_key
from tierd.remote.object_keys import WalPosition
from tierd.remote.transfer.priority import Priority
from tierd.tiering.context.fan_out import FanOut, require_ownership
from tierd.tiering.context.tierer_context import TiererContext
from tierd.tiering.interface.command_results import (
    CommandOutcome,
    CommandProgress,
    CommandResult,
    KeyUsage,
    PlannedRow,
    ProgressCallback,
    result_if_unclaimed,
)

if TYPE_CHECKING:
    from tierd.tiering.wal.releaser import WalCleaner

log = logging.getLogger(__name__)

_PROGRESS_INTERVAL_MS = 100
_MAX_ATTEMPTS = 3


class KeyRotation:
    """Implements `tierd keys list` and `tierd keys rotate`. Event loop thread only; bucket requests run in threads."""

    def __init__(self, context: TiererContext) -> None:
        self._context = context
        self._running = asyncio.Lock()

    def list_keys(self) -> tuple[KeyUsage, ...]:
        """Return the keys in the key ring and any other keys that segments still use, sorted by id.

        The counts are complete only while this process owns the bucket. In watch mode other nodes write segments too.
        """
        files = {path.stem: str(path) for path in self._context.options.remote.encryption.key_files}
        uses, ring = self._count_uses(), self._context.bucket.ring
        return tuple(
            KeyUsage(
                key_id=key_id,
                file=files.get(key_id),
                active=key_id == ring.active,
                segments=uses.get(key_id, (0, 0))[0],
                bytes=uses.get(key_id, (0, 0))[1],
                complete=self._context.held and self._context.owns_logs,
            )
            for key_id in sorted({*ring.ids, *uses})
        )

    async def read_keys(self) -> tuple[KeyUsage, ...]:
        """Like `list_keys`, with any uses that only the bucket shows."""
        await self._context.pages.load_all()
        return self.list_keys()

    async def plan(self) -> CommandResult:
        """Return what `rotate` would do, without changing anything."""
        return await self._run(self._plan)

    async def rotate(self, report: ProgressCallback) -> CommandResult:
        """Rewrap all data keys that are not wrapped with the active key."""
        async with self._running:
            return await self._run(partial(self._rotate, report=report))

    async def _run(self, work: Callable[[str], Awaitable[CommandResult]]) -> CommandResult:
        if (active := self._context.bucket.ring.active) is None:
            detail = "cannot rotate keys: no key is active (remote.encryption.key.active)"
            return CommandResult(outcome=CommandOutcome.FAILED, detail=detail)
        if (refusal := result_if_unclaimed(self._context.claim)) is not None:
            return refusal
        try:
            await self._context.pages.load_all()
            await self._begin(active)
            return await work(active)
        except RemoteUnavailable as error:
            return CommandResult(outcome=CommandOutcome.UNAVAILABLE, detail=str(error))

    async def _plan(self, active: str) -> CommandResult:
        planned: list[PlannedRow] = []
        missing: dict[PartitionId, tuple[int, CorruptFile]] = {}
        errors: list[TierdError] = []

        async def find_missing(rows: Sequence[CatalogSegment]) -> None:
            planned.append(row := _planned_row(rows))
            if found := await self._context.blocking(partial(self._find_missing_manifests, rows), Priority.BACKGROUND):
                missing[row.part] = len(found), found[0]

        fan_out = FanOut(self._context)
        await fan_out.for_each(self._pending(active), find_missing, lambda _, error: errors.append(error))
        if (failure := self._failure(fan_out, errors)) is not None:
            return failure
        detail = ""
        if missing:
            segments = counted(sum(number for number, _ in missing.values()), "segment")
            detail = f"the old key would remain on {segments}: {missing[min(missing)][1]}"
        return CommandResult(
            outcome=CommandOutcome.FAILED if missing else CommandOutcome.DONE,
            detail=detail,
            segments=sum(row.segments for row in planned),
            bytes=sum(row.bytes for row in planned),
            planned=tuple(sorted(planned, key=lambda row: row.part)),
        )

    async def _rotate(self, active: str, report: ProgressCallback) -> CommandResult:
        context = self._context
        total = await asyncio.to_thread(lambda: [_planned_row(rows) for rows in self._pending(active)])
        total_segments, total_bytes = sum(row.segments for row in total), sum(row.bytes for row in total)
        segments = size = 0
        reported_ms = context.clock.monotonic_ms() - _PROGRESS_INTERVAL_MS
        unusable: list[TierdError] = []
        errors: list[TierdError] = []

        async def rewrap(row: CatalogSegment) -> None:
            nonlocal segments, size, reported_ms
            await require_ownership(context)
            try:
                await context.blocking(partial(self._rewrap, row, active), Priority.BACKGROUND)
            except (CorruptFile, KeyMissing) as error:
                unusable.append(error.with_traceback(None))
                return
            segments, size = segments + 1, size + row.remote.log_bytes
            if context.clock.monotonic_ms() >= reported_ms + _PROGRESS_INTERVAL_MS:
                reported_ms = context.clock.monotonic_ms()
                report(CommandProgress(segments, max(segments, total_segments), size, max(size, total_bytes)))

        fan_out = FanOut(context)
        rows = takewhile(lambda _: not errors, chain.from_iterable(self._pending(active)))
        await fan_out.for_each(rows, rewrap, lambda _, error: errors.append(error))
        report(CommandProgress(segments, max(segments, total_segments), size, max(size, total_bytes)))
        result = self._failure(fan_out, errors) or CommandResult(outcome=CommandOutcome.DONE)
        if result.outcome is CommandOutcome.DONE:
            await self._finish(active)
        if unusable and result.outcome is CommandOutcome.DONE:
            detail = f"the old key remains on {counted(len(unusable), 'segment')}: {unusable[0]}"
            result = CommandResult(outcome=CommandOutcome.FAILED, detail=detail)
        log.info("rewrapped data keys", extra={"key": active, "segments": segments, "of": total_segments})
        return replace(result, segments=segments, bytes=size)

    def _count_uses(self) -> dict[str, tuple[int, int]]:
        uses = self._context.catalog.key_uses()
        for row in list_kept(self._context.catalog):
            add_key_use(uses, row.remote.key_id, row.remote.stored_bytes)
        return uses

    async def _begin(self, active: str) -> None:
        """Load what `_pending` needs apart from the catalog. Raises TierdError."""

    async def _finish(self, active: str) -> None:
        """Store what `_record_rewrap` has deferred. Raises TierdError."""

    def _pending(self, active: str) -> Iterator[list[CatalogSegment]]:
        """Yield the segments whose data key is wrapped with another key than *active*, one partition at a time."""
        catalog = self._context.catalog
        kept: dict[PartitionId, list[CatalogSegment]] = {}
        for row in list_kept(catalog):
            kept.setdefault(row.remote.part, []).append(row)
        for part in sorted({*catalog.partitions_with_other_keys(active), *kept}):
            rows = catalog.segments(part, CopyState.COPY_FINISHED) + kept.get(part, [])
            rows.sort(key=lambda row: row.remote.base)
            if rows := [row for row in rows if row.remote.key_id not in (None, active)]:
                yield rows

    def _failure(self, fan_out: FanOut, errors: Sequence[TierdError]) -> CommandResult | None:
        """Return the result of a pass that did not complete. Raises its error unless the bucket was unavailable."""
        error = next(iter(errors), fan_out.aborted)
        if error is None:
            return None
        if not isinstance(error, RemoteUnavailable):
            raise error
        return result_if_unclaimed(self._context.claim) or CommandResult(
            outcome=CommandOutcome.UNAVAILABLE, detail=str(error)
        )

    # --- blocking ----------------------------------------------------------------------------------------------------
    def _rewrap(self, row: CatalogSegment, active: str) -> None:
        """Re-encrypt the data key in the segment's manifest with the key *active*, and update the catalog.

        Raises CorruptFile (the manifest is missing or invalid) and RemoteUnavailable.
        """
        bucket, key = self._context.bucket, row.remote.manifest_key
        for _ in range(_MAX_ATTEMPTS):
            try:
                info, raw = bucket.store.get_with_info(key)
            except NotFound as error:
                if self._is_deleted(row):
                    return
                raise _missing_manifest(row) from error
            encryption = parse_manifest(raw, key).encryption
            if encryption is None:
                raise CorruptFile(key, 0, "the segment is encrypted, but its manifest names no key")
            if encryption.key_id == active:
                self._context.catalog.record_manifest(row.remote, None, None)  # an eviction confirms it first
            else:
                was_intact = crc32c(raw) == row.manifest_crc
                raw = replace_data_key(raw, bucket.ring.rewrap(encryption.data_key, active, key))
                try:
                    info = bucket.store.put(key, raw, crc32c=crc32c(raw), metadata=info.metadata, if_match=info.etag)
                except PreconditionFailed:
                    continue  # deleted concurrently, or already rewrapped by a request whose response was lost
                if was_intact:
                    self._context.catalog.record_manifest(row.remote, info.etag or None, crc32c(raw))
            self._record_rewrap(row, active, len(raw))
            return
        raise RemoteUnavailable(
            f"{key}: the server rejected {_MAX_ATTEMPTS} conditional writes in a row; repeat the command"
        )

    def _record_rewrap(self, row: CatalogSegment, active: str, manifest_bytes: int) -> None:
        self._context.catalog.record_rewrap(row, active, manifest_bytes)

    def _find_missing_manifests(self, rows: Sequence[CatalogSegment]) -> list[CorruptFile]:
        """Return an error for each of *rows* (one partition, in offset order) whose manifest is not in the bucket."""
        listed = {info.key for info in list_pages(self._context.bucket, rows)}
        absent = [row for row in rows if row.remote.manifest_key not in listed]
        return [_missing_manifest(row) for row in absent if not self._is_deleted(row)]

    def _is_deleted(self, row: CatalogSegment) -> bool:
        """Whether the deletion of the segment has begun since *row* was read. It then needs no key."""
        catalog = self._context.catalog
        current = catalog.segment(row.remote.part, row.remote.base, row.remote.segment_id)
        return current is None or not (current.state is CopyState.COPY_FINISHED or is_only_copy(catalog, current))


def warn_of_missing_kept_keys(catalog: Catalog, ring: KeyRing) -> None:
    """Superseded segments are not read, so a missing key of those that are kept does not prevent a startup."""
    uses = Counter(row.remote.key_id for row in list_kept(catalog) if row.remote.key_id is not None)
    for key_id in sorted(uses.keys() - ring.ids):
        log.warning(
            "remote.encryption.key.files lacks key %r, which %s for the only copy of some records; add its file again, "
            "and run `tierd keys rotate`",
            key_id,
            counted(uses[key_id], "superseded segment needs", "superseded segments need"),
        )


def add_key_use(uses: dict[str, tuple[int, int]], key_id: str | None, stored_bytes: int | None) -> None:
    """Count one segment in a result of `Catalog.key_uses`, if it is encrypted."""
    if key_id is not None:
        segments, size_bytes = uses.get(key_id, (0, 0))
        uses[key_id] = segments + 1, size_bytes + (stored_bytes or 0)


def _missing_manifest(row: CatalogSegment) -> CorruptFile:
    reason = (
        f"the manifest is missing; keep key {row.remote.key_id!r} until the manifest is restored and rotated,"
        " or the loss is accepted with `tierd gaps accept`"
    )
    return CorruptFile(row.remote.manifest_key, 0, reason)


def _planned_row(rows: Sequence[CatalogSegment]) -> PlannedRow:
    first, last = rows[0].remote, rows[-1].remote
    size_bytes = sum(row.remote.log_bytes for row in rows)
    return PlannedRow(first.part, first.topic, first.base, last.next_base, len(rows), size_bytes)


# --- Extends `tierd keys` to the write-ahead log. Its objects are replaced, because none is ever rewritten.
class WalKeyRotation(KeyRotation):
    def __init__(self, cleaner: WalCleaner) -> None:
        super().__init__(cleaner.releaser.context)
        self._cleaner = cleaner
        self._objects = cleaner.releaser.objects
        self._has_checked_keys = False

    async def check_keys(self) -> None:
        """Once per run, have the objects replaced whose key is no longer configured. A periodic job."""
        if self._has_checked_keys or not self._context.held:
            return
        for key_id, positions in (await self._group_objects()).items():
            if key_id not in self._context.bucket.ring.ids:
                self._objects.record_damage(positions[-1], f"remote.encryption.key.files lacks its key {key_id!r}")
        self._has_checked_keys = True

    async def read_keys(self) -> tuple[KeyUsage, ...]:
        try:
            keys = {key.key_id: key for key in await super().read_keys()}
            by_key = await self._group_objects()
        except BUCKET_ERRORS:
            return tuple(replace(key, complete=False) for key in self.list_keys())
        for key_id, positions in by_key.items():
            key = keys.get(key_id) or KeyUsage(key_id=key_id, file=None, active=False, segments=0, bytes=0)
            keys[key_id] = replace(key, wal_objects=len(positions))
        return tuple(keys[key_id] for key_id in sorted(keys))

    async def _plan(self, active: str) -> CommandResult:
        result = await super()._plan(active)
        if result.outcome is not CommandOutcome.DONE or not (outdated := await self._list_outdated(active)):
            return result
        return replace(result, detail=f"{counted(len(outdated), 'WAL object')} would be replaced")

    async def _rotate(self, active: str, report: ProgressCallback) -> CommandResult:
        result = await super()._rotate(active, report)
        if result.outcome is not CommandOutcome.DONE or not (outdated := await self._list_outdated(active)):
            return result
        objects = counted(len(outdated), "WAL object")
        if (obstacle := await self._cleaner.releaser.release_now(max(outdated))) is not None:
            return replace(
                result, outcome=CommandOutcome.FAILED, detail=f"the old key remains on {objects}: {obstacle}"
            )
        await self._cleaner.delete(outdated)
        if not self._objects.listed.keys().isdisjoint(outdated):
            detail = "the old key remains on WAL objects that the bucket refuses to delete; see `tierd status`"
            return replace(result, outcome=CommandOutcome.FAILED, detail=detail)
        return replace(result, detail=f"replaced {objects}")

    async def _list_outdated(self, active: str) -> list[WalPosition]:
        by_key = await self._group_objects()
        return [position for key_id, positions in by_key.items() if key_id != active for position in positions]

    async def _group_objects(self) -> dict[str, list[WalPosition]]:
        """Return the encrypted objects by key id. The active key is fixed for a run, so one header per epoch tells."""
        objects = self._objects
        by_key: dict[str, list[WalPosition]] = defaultdict(list)
        if objects.is_stale or objects.list_needed():
            await objects.refresh()
        valid = [position for position in objects.listed if not objects.is_void(position)]
        for _, group in groupby(valid, lambda position: position.epoch):
            positions = list(group)
            if (key_id := await self._read_key_id(positions)) is not None:
                by_key[key_id] += positions
        return by_key

    async def _read_key_id(self, positions: list[WalPosition]) -> str | None:
        for position in positions:
            header = await self._objects.read(position, lambda preamble: preamble.header)
            if header is not None and header.data_bytes:
                return None if header.encryption is None else header.encryption.key_id
        return None
