"""`tierd keys`: which key encrypts what, and data keys wrapped anew under the active one.

A rotation rewrites manifests and nothing else, each by compare-and-swap, then the catalog's row; the head follows. What
was done is done: a rotation that was broken off goes on with what is left.
"""

import asyncio
import logging
from collections.abc import Iterator, Sequence
from functools import partial
from itertools import groupby

from tierd.base.errors import CorruptFile, RemoteUnavailable
from tierd.remote.crc import crc32c
from tierd.remote.errors import KeyMissing, NotFound, PreconditionFailed
from tierd.remote.manifest import parse_manifest, with_data_key
from tierd.tiering.lifecycle import CopyState
from tierd.tiering.losses import list_objects
from tierd.tiering.ownership import COMMIT_WITHIN_MS
from tierd.tiering.rows import CatalogSegment
from tierd.tiering.state import TierState
from tierd.tiering.verbs import KeyUse, Outcome, PlannedRow, Report, VerbProgress, VerbResult, unclaimed

log = logging.getLogger(__name__)

_AT_A_TIME = 16
_TRIES = 3


class Rotation:
    """Event loop only; the bucket is asked in threads."""

    def __init__(self, state: TierState) -> None:
        self._state = state
        self._running = asyncio.Lock()

    def uses(self) -> tuple[KeyUse, ...]:
        """Every key of the ring, and every other one that a segment still names, by id.

        The counts are complete only while this process owns the bucket. In watch mode other nodes write segments too.
        """
        files = {path.stem: str(path) for path in self._state.options.remote.encryption.key_files}
        uses, ring = self._state.catalog.key_uses(), self._state.bucket.ring
        return tuple(
            KeyUse(
                key_id=key_id,
                file=files.get(key_id),
                active=key_id == ring.active,
                segments=uses.get(key_id, (0, 0))[0],
                bytes=uses.get(key_id, (0, 0))[1],
                complete=self._state.held and self._state.node is None,
            )
            for key_id in sorted({*ring.ids, *uses})
        )

    async def plan(self) -> VerbResult:
        """What `rotate` would do now."""
        active, refused = self._may()
        if refused is not None:
            return refused
        rows = self._state.catalog.under_other_keys(active)
        planned, missing = [], []
        for part, some in groupby(rows, lambda row: row.remote.part):
            of_part = list(some)
            first, last = of_part[0].remote, of_part[-1].remote
            size_bytes = sum(row.remote.log_bytes for row in of_part)
            planned.append(PlannedRow(part, first.topic, first.base, last.next_base, len(of_part), size_bytes))
            try:
                missing += await self._state.blocking(partial(self._find_missing_manifests, of_part))
            except RemoteUnavailable as error:
                return VerbResult(outcome=Outcome.UNAVAILABLE, detail=str(error))
        return VerbResult(
            outcome=Outcome.FAILED if missing else Outcome.DONE,
            detail=f"{len(missing)} segments would stay under their key: {missing[0]}" if missing else "",
            segments=len(rows),
            bytes=sum(row.bytes for row in planned),
            planned=tuple(planned),
        )

    async def rotate(self, report: Report) -> VerbResult:
        """Wrap every data key that is wrapped under another key under the active one."""
        async with self._running:
            active, refused = self._may()
            return await self._rotate(active, report) if refused is None else refused

    async def _rotate(self, active: str, report: Report) -> VerbResult:
        rows = self._state.catalog.under_other_keys(active)
        done: list[CatalogSegment] = []
        failed: list[CorruptFile | KeyMissing] = []
        total = sum(row.remote.log_bytes for row in rows)
        outcome, detail = Outcome.DONE, ""
        for batch in _batches(rows):
            if not await self._state.ownership.verify(COMMIT_WITHIN_MS):
                lost = unclaimed(self._state.claim)
                outcome, detail = Outcome.UNAVAILABLE, "the bucket does not answer"
                if lost is not None:
                    outcome, detail = lost.outcome, lost.detail
                break
            work = [self._state.blocking(partial(self._rewrap, row, active)) for row in batch]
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
            report(VerbProgress(len(done), len(rows), size, total))
            if outcome is not Outcome.DONE:
                break
        if failed and outcome is Outcome.DONE:
            outcome, detail = Outcome.FAILED, f"{len(failed)} segments stay under their key: {failed[0]}"
        size = sum(row.remote.log_bytes for row in done)
        log.info("data keys wrapped anew", extra={"key": active, "segments": len(done), "of": len(rows)})
        return VerbResult(outcome=outcome, detail=detail, segments=len(done), bytes=size)

    def _may(self) -> tuple[str, VerbResult | None]:
        """The active key, and why nothing may be done."""
        active = self._state.bucket.ring.active
        if active is None:
            why = "remote.encryption.key.active names no key to wrap data keys under"
            return "", VerbResult(outcome=Outcome.FAILED, detail=why)
        return active, unclaimed(self._state.claim)

    # --- in a thread -------------------------------------------------------------------------------------------------
    def _rewrap(self, row: CatalogSegment, active: str) -> None:
        """Raises CorruptFile (the manifest is missing or invalid) and RemoteUnavailable."""
        bucket, key = self._state.bucket, row.remote.manifest_key
        for _ in range(_TRIES):
            try:
                info, raw = bucket.store.get_with_info(key)
            except NotFound as error:
                if self._is_deleted(row):
                    return
                raise _missing_manifest(row) from error
            encryption = parse_manifest(raw, key).encryption
            if encryption is None:
                raise CorruptFile(key, 0, "its segment is encrypted, and it names no key")
            if encryption.key_id != active:
                raw = with_data_key(raw, bucket.ring.rewrap(encryption.data_key, active, key))
                try:
                    bucket.store.put(key, raw, crc32c=crc32c(raw), metadata=info.metadata, if_match=info.etag)
                except PreconditionFailed:
                    continue  # deleted meanwhile, or wrapped anew by a request whose answer was lost
            self._state.catalog.rewrapped(row, active, len(raw))
            return
        raise RemoteUnavailable(f"{key}: the server rejected {_TRIES} conditional writes in a row")

    def _find_missing_manifests(self, rows: Sequence[CatalogSegment]) -> list[CorruptFile]:
        """One error for each of *rows* (of one partition, ascending) whose manifest is not listed."""
        listed = {info.key for info in list_objects(self._state.bucket.store, self._state.bucket.keys, rows)}
        absent = [row for row in rows if row.remote.manifest_key not in listed]
        return [_missing_manifest(row) for row in absent if not self._is_deleted(row)]

    def _is_deleted(self, row: CatalogSegment) -> bool:
        """Whether the deletion of the segment has begun since *row* was read. It then needs no key."""
        now = self._state.catalog.segment(row.remote.part, row.remote.base, row.remote.segment_id)
        return now is None or now.state is not CopyState.COPY_FINISHED


def _missing_manifest(row: CatalogSegment) -> CorruptFile:
    reason = (
        f"the manifest is missing; keep key {row.remote.key_id!r} until the manifest is restored and rotated,"
        " or the loss is accepted with `tierd gaps accept`"
    )
    return CorruptFile(row.remote.manifest_key, 0, reason)


def _batches(rows: Sequence[CatalogSegment]) -> Iterator[Sequence[CatalogSegment]]:
    for at in range(0, len(rows), _AT_A_TIME):
        yield rows[at : at + _AT_A_TIME]
