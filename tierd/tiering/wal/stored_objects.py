"""Follows the objects in the folder of the write-ahead log (WAL), and notices those that disappear or change.

An object that is still needed counts as damaged if a listing lacks it, shows another ETag or size, or if its tables
cannot be read. Only the last such position is kept: `cleaner.py` has all held records up to it written again.

Event loop thread only.
"""

import logging
from collections.abc import Callable, Iterable, Iterator, Mapping
from functools import partial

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


class StoredObjects:
    """The last listing of the WAL. Methods that send requests raise `BUCKET_ERRORS`."""

    def __init__(self, context: TiererContext, keeper: WalRecordKeeper) -> None:
        self._context = context
        self._keeper = keeper
        self._written_bytes: dict[WalPosition, int] = {}
        """The sizes of the objects that were confirmed after the listing began."""
        self._released_before = WAL_START
        """The release that a full bucket has kept out of the WAL record."""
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
        """Return the positions that are not released, in order. The newest is included even if its object is missing.

        A later object of this run is left out, because its upload is in progress or has been reported as failed.
        """
        newest = self._keeper.newest.position
        epoch = self._context.claim.epoch
        settled = {position for position in self.listed if position <= newest or position.epoch < epoch}
        settled.add(newest)
        settled.discard(WAL_START)
        first = self.first
        return sorted(position for position in settled if position >= first)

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
        """List the folder, and compare it with the previous listing and the uploads that had ended by now."""
        await self._keeper.load()
        previous = dict(self.listed)
        written_bytes = dict(self._written_bytes)
        listed = await self._context.blocking(partial(list_wal_objects, self._context.bucket))
        for position in sorted(_find_damaged(listed, previous, written_bytes), reverse=True):
            self.record_damage(position, "it is missing from the bucket, or has changed")
        for position in written_bytes:
            self._written_bytes.pop(position, None)
        self.listed = listed
        self.is_stale = False

    async def read[T](self, position: WalPosition, parse: Callable[[Preamble], T]) -> T | None:
        """Apply *parse* in a thread. Return None unless the object is listed, readable and not void."""
        context = self._context
        info = self.listed.get(position)
        if info is None or self.is_void(position):
            return None
        try:
            return await context.blocking(lambda: parse(read_preamble(context.bucket.store, info, position)))
        except NewerFormat:
            raise
        except (CorruptFile, NotFound, ObjectArchived) as error:
            self.record_damage(position, str(error))
            return None


def _find_damaged(
    listed: Mapping[WalPosition, ObjectInfo],
    previous: Mapping[WalPosition, ObjectInfo],
    written_bytes: Mapping[WalPosition, int],
) -> Iterator[WalPosition]:
    for position, info in previous.items():
        if position not in listed or listed[position].etag != info.etag:
            yield position
    for position, size_bytes in written_bytes.items():
        if position not in listed or listed[position].size != size_bytes:
            yield position
