"""Follows the bucket's notices for the status of a watch mode node, and acknowledges them. Event loop only."""

import asyncio
import logging
from collections.abc import Collection
from functools import partial

from tierd.archive.inventory.bucket_inventory import BucketInventory
from tierd.archive.inventory.open_notices import NoticeReader, find_open_notices, load_open_notices, save_open_notices
from tierd.base.errors import RemoteUnavailable, UsageError
from tierd.base.ids import Uuid
from tierd.remote.metadata.displaced_topics import is_displaced
from tierd.remote.metadata.notices import Acknowledgement, Notice, acknowledge_notice
from tierd.remote.object_keys import NoticeKey
from tierd.remote.status.failures import printable
from tierd.remote.status.notices import OpenNotice
from tierd.tiering.core.context import TiererContext

log = logging.getLogger(__name__)


class NoticeTracker:
    """Call `tick` at the interval of the bucket scans."""

    def __init__(self, context: TiererContext, inventory: BucketInventory) -> None:
        self._context = context
        self._inventory = inventory
        self._reader = NoticeReader(context.bucket)
        self._lock = asyncio.Lock()
        self.notices: Collection[Notice] = ()
        """All notices, including the acknowledged ones."""
        self.open = load_open_notices(inventory.catalog)

    async def tick(self) -> None:
        """A bucket without displaced records costs no request. Raises RemoteUnavailable, DiskFull."""
        heads = self._inventory.heads.values()
        if heads and (self.open or any(is_displaced(head.topic, head.topic_id) for head in heads)):
            await self.refresh()

    async def refresh(self) -> None:
        """Raises RemoteUnavailable, DiskFull."""
        async with self._lock:
            self.notices = await self._context.blocking(self._read)
            found = find_open_notices(self.notices, self._inventory.heads, self._context.bucket.url)
            if found != self.open:
                await asyncio.to_thread(save_open_notices, self._inventory.catalog, found)
                self.open = found

    def _read(self) -> Collection[Notice]:
        with self._context.bucket.transfers.group() as group:
            return self._reader.read(group)

    async def acknowledge(self, topic: str, *, who: str, why: str, dry: bool) -> tuple[OpenNotice, ...]:
        """Acknowledge and return the open notices of the topics named *topic*, or those that are kept under that name.

        Raises UsageError if there are none, and RemoteUnavailable.
        """
        context, bucket = self._context, self._context.bucket
        if not context.held:
            raise RemoteUnavailable(f"the archive is not open yet: {context.claim_status.why_not_owned}")
        await self.refresh()
        selected = tuple(notice for notice in self.open if topic in (notice.topic, notice.kept_as))
        if not selected:
            raise UsageError(f"topic {printable(topic)} has nothing to acknowledge; see `tierd status`")
        if dry:
            return selected
        acknowledgement = Acknowledgement(who=who, why=why, acknowledged_ms=context.now_ms())

        async def record(notice: OpenNotice) -> None:
            key = NoticeKey(notice.topic, Uuid.parse(notice.topic_id), notice.partition, Uuid.parse(notice.notice_id))
            await context.blocking(partial(acknowledge_notice, bucket.store, bucket.keys, key, acknowledgement))

        await bucket.transfers.for_each(selected, record)
        log.info("displaced records acknowledged", extra={"topic": topic, "who": who, "why": why})
        await self.refresh()
        return selected
