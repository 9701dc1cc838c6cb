"""Knows where the write-ahead log (WAL) ends, and writes the WAL record. Event loop thread only.

`writer.py` explains the whole rule and its terms. A listing cannot show that objects are missing at either end of the
WAL. The *WAL record* is one small object that names both ends:

- The objects before `first` are released, so their absence is no damage. `first` never decreases.
- `last` was uploaded, and the record has a copy of its state. If the newest objects disappear, a recovery thus still
  knows which offsets they had. `last` may lag behind the newest object, by about a minute under load.

The record is the only object of the WAL that is overwritten, so a fenced run must never replace its successor's
version. Each write is therefore conditional on the ETag of this run's previous write. If the run has no such ETag, or
the condition fails, it reads the current one and *then* checks its claim. A successor writes its fence before it writes
the record, so a check that passes proves that the ETag is not a successor's.
"""

import asyncio
import logging
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial

from tierd.base.errors import RemoteUnavailable
from tierd.base.ids import PartitionId
from tierd.reader.wal.group_offsets import NO_VERSION, GroupVersion, WalGroups
from tierd.reader.wal.tail import WalTail, read_wal_tail
from tierd.remote.errors import PreconditionFailed
from tierd.remote.format.claims import OwnerClaim, list_claimed_epochs, read_claim
from tierd.remote.format.group_offsets import parse_groups
from tierd.remote.format.wal.objects import WAL_RECORD, WalRecord
from tierd.remote.format.wal.sections import GROUPS, GroupSection, parse_group_section
from tierd.remote.format.wal.tables import Cut, PartitionState, WalSection, encode_state
from tierd.remote.object_keys import WAL_START, WalPosition
from tierd.tiering.context.tierer_context import TiererContext
from tierd.tiering.startup.bucket_reconciler import Reconciliation

log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class WalEnd:
    """The last object that is known to be uploaded. Its *state* is never changed in place."""

    position: WalPosition = WAL_START
    cut_ms: int | None = None
    state: Mapping[PartitionId, PartitionState] = field(default_factory=dict)


class WalRecordKeeper:
    """The writer of the WAL record, which knows where the WAL ends.

    It also works if the WAL is turned off, for that of an earlier run. Methods raise `BUCKET_ERRORS`.
    """

    def __init__(self, context: TiererContext) -> None:
        self._context = context
        self._lock = asyncio.Lock()
        self._etag: str | None = None
        """The ETag of this process's last write of the record. None if the current one must be read."""
        self.claims: Sequence[OwnerClaim] = ()
        """The claims that the startup has read. `load` adds the later ones."""
        self.tail: WalTail | None = None
        """What `load` has found."""
        self.record: WalRecord | None = None
        """None before `load`, and while the bucket has no readable record."""
        self.newest = WalEnd()

    @property
    def is_current(self) -> bool:
        """Whether the record names the newest object, if there is one."""
        if self.newest.position == WAL_START:
            return True
        return self.record is not None and self.record.last == self.newest.position

    async def load(self) -> WalTail:
        """Read the end of the WAL, unless that is done. The claim must be held."""
        if self.tail is not None:
            return self.tail
        if not self._context.held:
            raise RemoteUnavailable(f"cannot open the WAL: {self._context.claim_status.why_not_owned}")
        claims, tail = await self._context.blocking(self._read_tail)
        return self._apply_tail(claims, tail)

    async def save(self) -> None:
        """Record the newest object, and create the record if there is none. A recent claim check is enough."""
        await self._update(first=WAL_START, max_check_age_ms=self._context.options.owner_interval_ms)

    async def advance_first(self, position: WalPosition) -> None:
        """Like `save`, and release the objects before *position*. This always checks the claim."""
        await self._update(first=position, max_check_age_ms=0)

    def _read_tail(self) -> tuple[list[OwnerClaim], WalTail]:
        """Read the new claims and the end of the write-ahead log. Blocking."""
        bucket = self._context.bucket
        claims = list(self.claims)
        last_known_epoch = claims[-1].epoch if claims else None
        for epoch in list_claimed_epochs(bucket.store, bucket.keys, after=last_known_epoch):
            claim = read_claim(bucket.store, bucket.keys, epoch)
            if claim is not None:
                claims.append(claim)
        return claims, read_wal_tail(bucket, claims)

    def _apply_tail(self, claims: Sequence[OwnerClaim], tail: WalTail) -> WalTail:
        if self.tail is None:  # Otherwise a concurrent call was faster, and objects may have followed.
            self.claims = claims
            self.tail = tail
            self.record = tail.record
            self.newest = WalEnd(tail.state_position, tail.cut_ms, tail.state)
        return self.tail

    async def _update(self, *, first: WalPosition, max_check_age_ms: int) -> None:
        await self.load()
        async with self._lock:
            try:
                await self._write(first, max_check_age_ms)
            except PreconditionFailed:  # A failed write has arrived after all, or this run is fenced.
                self._etag = None
                await self._write(first, max_check_age_ms=0)

    async def _write(self, first: WalPosition, max_check_age_ms: int) -> None:
        context = self._context
        etag = self._etag
        if etag is None:
            etag = await context.blocking(self._read_etag)
            max_check_age_ms = 0  # The ETag may be that of a successor, so the check must follow the read.
        if not await context.ownership.verify(max_check_age_ms):
            raise RemoteUnavailable(f"cannot write tierd/wal.json: {context.claim_status.why_not_owned}")
        record = self.record or WalRecord(first=WAL_START, created_ms=context.now_ms())
        record = replace(record, first=max(record.first, first))
        self.record, self._etag = await context.blocking(partial(self._put, record, self.newest, etag))

    def _read_etag(self) -> str | None:
        """Return the ETag of the record, even if it is corrupt, or None if there is no record. Blocking."""
        bucket = self._context.bucket
        _, etag = WAL_RECORD.now(bucket.store, bucket.keys.wal_record, _log_corrupt_record)
        return etag

    def _put(self, record: WalRecord, newest: WalEnd, etag: str | None) -> tuple[WalRecord, str]:
        """Write *record* with *newest* as its `last`, and return it with its new ETag. Blocking."""
        bucket = self._context.bucket
        if newest.cut_ms is not None:
            record = record.with_last(newest.position, newest.cut_ms, encode_state(newest.state.values()))
        info = WAL_RECORD.put(bucket.store, bucket.keys.wal_record, record, if_none_match=etag is None, if_match=etag)
        return record, info.etag


def _log_corrupt_record(raw: bytes, why: str) -> None:
    log.error("rewriting the corrupt tierd/wal.json: %s", why)


# --- Tracks which WAL objects have group offsets that no group file has yet. Event loop only.
class WalGroupTracker:
    """A tracker of the WAL objects with group offsets that no group file has yet.

    It observes the cuts as a `SectionProvider` that adds no section.
    """

    def __init__(self) -> None:
        self.recovered: WalGroups | None = None
        """The offsets that the broker restores from the WAL. They take the place of the newest group file."""
        self._stored = NO_VERSION
        self._needed: dict[GroupVersion, WalPosition] = {}
        """The first object of each version after the stored one, in order."""
        self._section: GroupSection | None = None

    def load(self, found: Reconciliation, epoch: int) -> None:
        """Objects from before the tierer's start are needed until its first group file or full section."""
        self.recovered = found.wal_groups
        self._stored = found.group_file_version
        self._needed = {GroupVersion(epoch, 0): WAL_START} if found.has_groups_in_wal else {}

    def is_needed(self, last: WalPosition) -> bool:
        """Return whether a recovery of the offsets needs any object up to *last*."""
        return bool(self._needed) and next(iter(self._needed.values())) <= last

    def on_file_stored(self, raw: bytes, epoch: int, *, writes_wal: bool = True) -> None:
        self.recovered = None
        revision = (
            parse_groups(raw, "the new backup of the group offsets", max_groups=0).revision if writes_wal else None
        )
        self._stored = GroupVersion.of_file(epoch, revision)
        self._needed = {version: first for version, first in self._needed.items() if version > self._stored}

    async def build_sections(self, cut: Cut, state: object) -> Sequence[WalSection]:
        raw = next((section.data for section in cut.sections if section.name == GROUPS), None)
        self._section = None if raw is None else parse_group_section(raw, "the new WAL object", max_groups=0)
        return ()

    def on_confirmed(self, position: WalPosition | None) -> None:
        section = self._section
        if position is None or section is None:
            return
        if section.since is None:
            self._needed = {}
        version = GroupVersion(position.epoch, section.revision)
        if version > self._stored and section.file.log_ends:  # without `__consumer_offsets`, no file is written
            self._needed.setdefault(version, position)
