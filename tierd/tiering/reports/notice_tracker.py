"""Follows the bucket's notices for the daemon's status, and acknowledges them. Event loop only."""

import asyncio
import logging
from collections.abc import Collection
from functools import partial

from tierd.archive.inventory.bucket_inventory import BucketInventory
from tierd.archive.inventory.open_notices import (
    NoticeReader,
    OpenNotices,
    find_open_notices,
    load_open_notices,
    save_open_notices,
)
from tierd.archive.listing.unverified_ranges import find_unverified_ranges
from tierd.base.errors import RemoteUnavailable, UsageError
from tierd.base.ids import Uuid
from tierd.base.text import printable
from tierd.remote.metadata.notices import Acknowledgement, Notice, acknowledge_notice
from tierd.remote.object_keys import NoticeKey
from tierd.remote.status.notices import OpenNotice
from tierd.remote.status.unverified import UnverifiedRange
from tierd.tiering.core.context import TiererContext

log = logging.getLogger(__name__)


class NoticeTracker:
    """Call `tick` periodically. Watch mode, whose bucket has other writers, passes its *inventory* of that bucket."""

    def __init__(self, context: TiererContext, inventory: BucketInventory | None = None) -> None:
        self._context = context
        self._inventory = inventory
        self._catalog = context.catalog if inventory is None else inventory.catalog
        self._reader = NoticeReader(context.bucket)
        self._lock = asyncio.Lock()
        self._has_read = False
        self._stored = load_open_notices(self._catalog)
        self.notices: Collection[Notice] = ()
        """All notices, including the acknowledged ones."""
        context.unverified.on_stored = self.refresh

    @property
    def open(self) -> OpenNotices:
        return self._stored.with_pending(self._context.unverified.pending.values())

    def list_unverified(self) -> tuple[UnverifiedRange, ...]:
        """Return the known unverified ranges, including the acknowledged ones. One may be listed twice."""
        return (*self.open.unverified, *find_unverified_ranges(self.notices))

    async def tick(self) -> None:
        """The only writer of a bucket reads its notices once. Raises RemoteUnavailable, DiskFull."""
        if self._context.held and (self._inventory is not None or not self._has_read):
            await self.refresh()

    async def read_open(self) -> OpenNotices:
        """Like `open`, but read the bucket's notices first if that is still to be done."""
        await self.tick()
        return self.open

    async def refresh(self) -> None:
        """Raises RemoteUnavailable, DiskFull."""
        async with self._lock:
            self.notices = await self._context.blocking(self._reader.read)
            heads = {} if self._inventory is None else self._inventory.heads
            found = find_open_notices(self.notices, heads, self._context.bucket.url)
            if found != self._stored:
                await asyncio.to_thread(save_open_notices, self._catalog, found)
                self._stored = found
            self._has_read = True

    async def acknowledge(self, topic: str, *, who: str, why: str, dry: bool) -> OpenNotices:
        """Acknowledge and return the open notices of the topics named *topic*, or those that are kept under that name.

        Raises UsageError if there are none, and RemoteUnavailable.
        """
        context, bucket = self._context, self._context.bucket
        if not context.held:
            raise RemoteUnavailable(f"the archive is not open yet: {context.claim_status.why_not_owned}")
        if not dry:
            await context.unverified.flush()
        await self.refresh()
        found = self.open
        displaced = tuple(item for item in found.notices if topic in (item.topic, item.kept_as))
        unverified = tuple(item for item in found.unverified if topic in (item.topic, f"{item.topic}.{item.topic_id}"))
        if not displaced and not unverified:
            raise UsageError(f"topic {printable(topic)} has nothing to acknowledge; see `tierd status`")
        if dry:
            return OpenNotices(displaced, unverified)
        acknowledgement = Acknowledgement(who=who, why=why, acknowledged_ms=context.now_ms())

        async def record(notice: OpenNotice | UnverifiedRange) -> None:
            key = NoticeKey(notice.topic, Uuid.parse(notice.topic_id), notice.partition, Uuid.parse(notice.notice_id))
            await context.blocking(partial(acknowledge_notice, bucket.store, bucket.keys, key, acknowledgement))

        selected: list[OpenNotice | UnverifiedRange] = [*displaced, *unverified]
        await bucket.transfers.for_each(selected, record)
        log.info("acknowledged unverified ranges or displaced records", extra={"topic": topic, "who": who, "why": why})
        await self.refresh()
        return OpenNotices(displaced, unverified)
