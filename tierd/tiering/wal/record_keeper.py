"""Knows where the WAL ends, and writes the WAL record. Event loop thread only."""

import asyncio
import logging
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial

from tierd.archive.wal.tail import WalTail, read_wal_tail
from tierd.base.errors import RemoteUnavailable
from tierd.base.ids import PartitionId
from tierd.remote.errors import PreconditionFailed
from tierd.remote.metadata.claims import OwnerClaim, list_claimed_epochs, read_claim
from tierd.remote.object_keys import WAL_START, WalPosition
from tierd.remote.wal.record import WAL_RECORD, WalRecord
from tierd.remote.wal.tables import PartitionState, encode_state
from tierd.tiering.core.context import TiererContext

log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class WalEnd:
    """The last confirmed object. Its *state* is never changed in place."""

    position: WalPosition = WAL_START
    cut_ms: int | None = None
    state: Mapping[PartitionId, PartitionState] = field(default_factory=dict)


class WalRecordKeeper:
    """Also works without `remote.wal.interval.ms`, for the WAL of an earlier run. Methods raise `BUCKET_ERRORS`."""

    def __init__(self, context: TiererContext) -> None:
        self._context = context
        self._lock = asyncio.Lock()
        self._etag: str | None = None
        self.claims: Sequence[OwnerClaim] = ()
        """The claims that the startup has read. `load` adds the later ones."""
        self.tail: WalTail | None = None
        """What `load` has found."""
        self.record: WalRecord | None = None
        """None before `load`, and while the bucket has no readable record."""
        self.newest = WalEnd()

    @property
    def is_current(self) -> bool:
        """Whether the record names the last confirmed object, if there is one."""
        return self.newest.position in (WAL_START, self.record and self.record.last)

    async def load(self) -> WalTail:
        """Read the end of the WAL, unless that is done. The claim must be held."""
        if self.tail is not None:
            return self.tail
        if not self._context.held:
            raise RemoteUnavailable(f"cannot open the WAL: {self._context.claim_status.why_not_owned}")
        claims, tail = await self._context.blocking(self._read_tail)
        return self._apply_tail(claims, tail)

    async def save(self) -> None:
        """Record the last confirmed object, and create the record if there is none."""
        await self._update(WAL_START, self._context.options.owner_interval_ms)

    async def advance_first(self, position: WalPosition) -> None:
        """Like `save`, and record that the objects before *position* are not needed. `first` never decreases."""
        await self._update(position, 0)

    def _read_tail(self) -> tuple[list[OwnerClaim], WalTail]:
        bucket, known = self._context.bucket, self.claims
        epochs = list_claimed_epochs(bucket.store, bucket.keys, known[-1].epoch if known else None)
        claims = [*known, *filter(None, (read_claim(bucket.store, bucket.keys, epoch) for epoch in epochs))]
        return claims, read_wal_tail(bucket, claims)

    def _apply_tail(self, claims: Sequence[OwnerClaim], tail: WalTail) -> WalTail:
        if self.tail is None:  # otherwise a concurrent call was faster, and objects may have followed
            self.claims, self.tail, self.record = claims, tail, tail.record
            self.newest = WalEnd(tail.state_position, tail.cut_ms, tail.state)
        return self.tail

    async def _update(self, first: WalPosition, max_check_age_ms: int) -> None:
        await self.load()
        async with self._lock:
            try:
                await self._write(first, max_check_age_ms)
            except PreconditionFailed:  # a failed write has arrived after all, or this owner is fenced
                self._etag = None
                await self._write(first, 0)

    async def _write(self, first: WalPosition, max_check_age_ms: int) -> None:
        context, bucket = self._context, self._context.bucket
        etag = self._etag
        if etag is None:
            read = partial(WAL_RECORD.now, bucket.store, bucket.keys.wal_record, _log_corrupt_record)
            _, etag = await context.blocking(read)
            max_check_age_ms = 0  # the ETag may be that of a later owner
        if not await context.ownership.verify(max_check_age_ms):
            raise RemoteUnavailable(f"cannot write the WAL record: {context.claim_status.why_not_owned}")
        record = self.record or WalRecord(first=WAL_START, created_ms=context.now_ms())
        put = partial(self._put, replace(record, first=max(record.first, first)), self.newest, etag)
        self.record, self._etag = await context.blocking(put)

    def _put(self, record: WalRecord, newest: WalEnd, etag: str | None) -> tuple[WalRecord, str]:
        """Blocking."""
        bucket = self._context.bucket
        if newest.cut_ms is not None:
            record = record.with_last(newest.position, newest.cut_ms, encode_state(newest.state.values()))
        info = WAL_RECORD.put(bucket.store, bucket.keys.wal_record, record, if_none_match=etag is None, if_match=etag)
        return record, info.etag


def _log_corrupt_record(raw: bytes, why: str) -> None:
    log.error("rewriting a corrupt WAL record: %s", why)
