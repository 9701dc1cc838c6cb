"""Follows the objects in the WAL's folder, and notices those that disappear or change. Event loop thread only."""

import logging
from collections.abc import Callable, Iterable
from functools import partial
from typing import TypeVar

from tierd.archive.wal.tail import is_void, list_wal_objects
from tierd.base.errors import CorruptFile
from tierd.remote.errors import NotFound, ObjectArchived
from tierd.remote.metadata.json_document import NewerFormat
from tierd.remote.object_keys import WAL_START, WalPosition
from tierd.remote.store import ObjectInfo
from tierd.remote.wal.preamble import Preamble, read_preamble
from tierd.tiering.core.context import TiererContext
from tierd.tiering.wal.record_keeper import WalRecordKeeper

log = logging.getLogger(__name__)

T = TypeVar("T")


class StoredObjects:
    """The last listing of the WAL. Methods that send requests raise `BUCKET_ERRORS`."""

    def __init__(self, context: TiererContext, keeper: WalRecordKeeper) -> None:
        self._context = context
        self._keeper = keeper
        self._written_bytes: dict[WalPosition, int] = {}
        """The sizes of the objects that were confirmed after the listing began."""
        self._released_before = WAL_START
        self.listed: dict[WalPosition, ObjectInfo] = {}
        """In order, including void and released objects."""
        self.is_stale = True
        """Whether the folder may have objects that are not `listed`."""
        self.last_damaged: WalPosition | None = None

    @property
    def first(self) -> WalPosition:
        """Earlier objects are released. In a full bucket, this is ahead of the record."""
        record = self._keeper.record
        return max(self._released_before, WAL_START if record is None else record.first)

    def mark_released(self, before: WalPosition) -> None:
        self._released_before = max(self._released_before, before)

    def list_needed(self) -> list[WalPosition]:
        """Return the positions from `first` on. The last confirmed one is included even if its object is missing."""
        first, newest, epoch = self.first, self._keeper.newest.position, self._context.claim.epoch
        settled = {position for position in self.listed if position <= newest or position.epoch < epoch}
        return sorted(position for position in (settled | {newest}) - {WAL_START} if position >= first)

    def is_void(self, position: WalPosition) -> bool:
        return is_void(position, self._keeper.claims)

    def record_write(self, position: WalPosition, size_bytes: int) -> None:
        self._written_bytes[position] = size_bytes

    def record_deletes(self, positions: Iterable[WalPosition]) -> None:
        for position in positions:
            self.listed.pop(position, None)
        self.is_stale = True

    def record_damage(self, position: WalPosition, why: str) -> None:
        is_new = self.last_damaged is None or position > self.last_damaged
        if is_new and position >= self.first and not self.is_void(position):
            fields = {"key": self._context.bucket.keys.wal_object(position)}
            log.error("replacing a WAL object from the local logs: %s", why, extra=fields)
            self.last_damaged = position

    async def refresh(self) -> None:
        await self._keeper.load()
        before, written_bytes = dict(self.listed), dict(self._written_bytes)
        listed = await self._context.blocking(partial(list_wal_objects, self._context.bucket))
        damaged = [at for at, info in before.items() if at not in listed or listed[at].etag != info.etag]
        damaged += [at for at, size in written_bytes.items() if at not in listed or listed[at].size != size]
        for position in sorted(damaged, reverse=True):
            self.record_damage(position, "it is missing from the bucket, or has changed")
        self._written_bytes = {at: size for at, size in self._written_bytes.items() if at not in written_bytes}
        self.listed, self.is_stale = listed, False

    async def read(self, position: WalPosition, parse: Callable[[Preamble], T]) -> T | None:
        """Apply *parse* in a thread. Return None unless the object is listed, readable and not void."""
        context, info = self._context, self.listed.get(position)
        if info is None or self.is_void(position):
            return None
        try:
            return await context.blocking(lambda: parse(read_preamble(context.bucket.store, info, position)))
        except NewerFormat:
            raise
        except (CorruptFile, NotFound, ObjectArchived) as error:
            self.record_damage(position, str(error))
            return None
