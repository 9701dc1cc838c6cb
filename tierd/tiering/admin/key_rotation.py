"""`tierd keys`: reports which key encrypts which segments, and rewraps their data keys with the active key.

A rotation rewrites only manifests, each with a conditional write, and then updates the catalog row; the head is written
later. An interrupted rotation resumes with the segments that remain.
"""

import asyncio
import logging
from collections.abc import Iterator, Sequence
from functools import partial
from itertools import groupby

from tierd.base.errors import CorruptFile, RemoteUnavailable
from tierd.base.text import counted
from tierd.remote.crc import crc32c
from tierd.remote.errors import KeyMissing, NotFound, PreconditionFailed
from tierd.remote.segment.manifest import parse_manifest, replace_data_key
from tierd.tiering.catalog.lost_segments import list_objects
from tierd.tiering.catalog.schema import CatalogSegment
from tierd.tiering.catalog.segment_lifecycle import CopyState
from tierd.tiering.core.context import TiererContext
from tierd.tiering.core.ownership import COMMIT_WITHIN_MS
from tierd.tiering.model.command_results import (
    CommandProgress,
    CommandResult,
    KeyUsage,
    Outcome,
    PlannedRow,
    ProgressCallback,
    result_if_unclaimed,
)

log = logging.getLogger(__name__)

_BATCH_SIZE = 16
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
        uses, ring = self._context.catalog.key_uses(), self._context.bucket.ring
        return tuple(
            KeyUsage(
                key_id=key_id,
                file=files.get(key_id),
                active=key_id == ring.active,
                segments=uses.get(key_id, (0, 0))[0],
                bytes=uses.get(key_id, (0, 0))[1],
                complete=self._context.held and self._context.node is None,
            )
            for key_id in sorted({*ring.ids, *uses})
        )

    async def plan(self) -> CommandResult:
        """Return what `rotate` would do, without changing anything."""
        active, refusal = self._check_preconditions()
        if refusal is not None:
            return refusal
        rows = self._context.catalog.segments_with_other_keys(active)
        planned, missing = [], []
        for part, group in groupby(rows, lambda row: row.remote.part):
            segments = list(group)
            first, last = segments[0].remote, segments[-1].remote
            size_bytes = sum(row.remote.log_bytes for row in segments)
            planned.append(PlannedRow(part, first.topic, first.base, last.next_base, len(segments), size_bytes))
            try:
                missing += await self._context.blocking(partial(self._find_missing_manifests, segments))
            except RemoteUnavailable as error:
                return CommandResult(outcome=Outcome.UNAVAILABLE, detail=str(error))
        return CommandResult(
            outcome=Outcome.FAILED if missing else Outcome.DONE,
            detail=f"the old key would remain on {counted(len(missing), 'segment')}: {missing[0]}" if missing else "",
            segments=len(rows),
            bytes=sum(row.bytes for row in planned),
            planned=tuple(planned),
        )

    async def rotate(self, report: ProgressCallback) -> CommandResult:
        """Rewrap all data keys that are not wrapped with the active key."""
        async with self._running:
            active, refused = self._check_preconditions()
            return await self._rotate(active, report) if refused is None else refused

    async def _rotate(self, active: str, report: ProgressCallback) -> CommandResult:
        rows = self._context.catalog.segments_with_other_keys(active)
        done: list[CatalogSegment] = []
        failed: list[CorruptFile | KeyMissing] = []
        total = sum(row.remote.log_bytes for row in rows)
        outcome, detail = Outcome.DONE, ""
        for batch in _batches(rows):
            if not await self._context.ownership.verify(COMMIT_WITHIN_MS):
                lost = result_if_unclaimed(self._context.claim)
                outcome, detail = Outcome.UNAVAILABLE, "the bucket is not responding"
                if lost is not None:
                    outcome, detail = lost.outcome, lost.detail
                break
            work = [self._context.blocking(partial(self._rewrap, row, active)) for row in batch]
            results = await asyncio.gather(*work, return_exceptions=True)
            for row, result in zip(batch, results, strict=True):
                if isinstance(result, CorruptFile | KeyMissing):
                    failed.append(result)
                elif isinstance(result, RemoteUnavailable):
                    outcome, detail = Outcome.UNAVAILABLE, str(result)
                elif isinstance(result, BaseException):
                    raise result
                else:
                    done.append(row)
            size = sum(row.remote.log_bytes for row in done)
            report(CommandProgress(len(done), len(rows), size, total))
            if outcome is not Outcome.DONE:
                break
        if failed and outcome is Outcome.DONE:
            outcome, detail = Outcome.FAILED, f"the old key remains on {counted(len(failed), 'segment')}: {failed[0]}"
        size = sum(row.remote.log_bytes for row in done)
        log.info("rewrapped data keys", extra={"key": active, "segments": len(done), "of": len(rows)})
        return CommandResult(outcome=outcome, detail=detail, segments=len(done), bytes=size)

    def _check_preconditions(self) -> tuple[str, CommandResult | None]:
        """Return the id of the active key, and the command's result if rotation is not possible now."""
        active = self._context.bucket.ring.active
        if active is None:
            detail = "cannot rotate keys: remote.encryption.key.active is not set"
            return "", CommandResult(outcome=Outcome.FAILED, detail=detail)
        return active, result_if_unclaimed(self._context.claim)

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
            if encryption.key_id != active:
                raw = replace_data_key(raw, bucket.ring.rewrap(encryption.data_key, active, key))
                try:
                    bucket.store.put(key, raw, crc32c=crc32c(raw), metadata=info.metadata, if_match=info.etag)
                except PreconditionFailed:
                    continue  # deleted concurrently, or already rewrapped by a request whose response was lost
            self._context.catalog.record_rewrap(row, active, len(raw))
            return
        raise RemoteUnavailable(f"{key}: the server rejected {_MAX_ATTEMPTS} conditional writes in a row")

    def _find_missing_manifests(self, rows: Sequence[CatalogSegment]) -> list[CorruptFile]:
        """Return an error for each of *rows* (one partition, in offset order) whose manifest is not in the bucket."""
        listed = {info.key for info in list_objects(self._context.bucket.store, self._context.bucket.keys, rows)}
        absent = [row for row in rows if row.remote.manifest_key not in listed]
        return [_missing_manifest(row) for row in absent if not self._is_deleted(row)]

    def _is_deleted(self, row: CatalogSegment) -> bool:
        """Whether the deletion of the segment has begun since *row* was read. It then needs no key."""
        current = self._context.catalog.segment(row.remote.part, row.remote.base, row.remote.segment_id)
        return current is None or current.state is not CopyState.COPY_FINISHED


def _missing_manifest(row: CatalogSegment) -> CorruptFile:
    reason = (
        f"the manifest is missing; keep key {row.remote.key_id!r} until the manifest is restored and rotated,"
        " or the loss is accepted with `tierd gaps accept`"
    )
    return CorruptFile(row.remote.manifest_key, 0, reason)


def _batches(rows: Sequence[CatalogSegment]) -> Iterator[Sequence[CatalogSegment]]:
    for start in range(0, len(rows), _BATCH_SIZE):
        yield rows[start : start + _BATCH_SIZE]
