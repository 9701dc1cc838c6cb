"""Records unverified ranges (LAYOUT.md, "Notices"): first in the catalog, and then in the bucket. Event loop only."""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Iterable
from functools import partial

from tierd.archive.catalog.catalog import Catalog
from tierd.archive.inventory.open_notices import load_pending_notices, save_pending_notices
from tierd.archive.listing.unverified_ranges import find_unverified_ranges
from tierd.base.clock import Clock
from tierd.base.ids import PartitionId, Uuid
from tierd.remote.metadata.notices import Notice, Unverified, create_notice
from tierd.remote.metadata.topic_histories import hash_id
from tierd.remote.status.unverified import UnverifiedOffsets, UnverifiedReason
from tierd.remote.store_factory import Bucket
from tierd.remote.transfer.priority import Priority

log = logging.getLogger(__name__)


class UnverifiedRecorder:
    """A range is *pending* from `record` until `flush` has stored it, so an outage neither blocks nor loses it."""

    def __init__(self, bucket: Bucket, catalog: Catalog, clock: Clock) -> None:
        self._bucket = bucket
        self._catalog = catalog
        self._clock = clock
        self._saving = asyncio.Lock()
        self._flushing = asyncio.Lock()
        self._seen: set[Uuid] = set()
        """The ids of the notices that this run has made durable."""
        self.pending = {notice.notice_id: notice for notice in load_pending_notices(catalog)}
        self.on_stored: Callable[[], Awaitable[None]] = partial(asyncio.sleep, 0)
        """Awaited before stored notices stop being pending, so that the status never omits one."""

    async def record(
        self, topic: str, part: PartitionId, start: int, stop: int | None, reason: UnverifiedReason
    ) -> None:
        """Like `record_all`, for one range. *stop* is None if its end is unknown."""
        await self.record_all([UnverifiedOffsets(topic, part, start, stop, reason)])

    async def record_all(self, ranges: Iterable[UnverifiedOffsets]) -> None:
        """Make the ranges durable in the catalog. Recording one again has no effect. Raises DiskFull."""
        notices = [_build_notice(offsets, self._clock.now_ms()) for offsets in ranges]
        async with self._saving:
            added = {notice.notice_id: notice for notice in notices if notice.notice_id not in self._seen}
            if added:
                await self._save(added | self.pending)
                self._seen.update(added)
        for item in find_unverified_ranges(added.values()):
            log.warning("%s", item, extra={"partition": f"{item.topic}-{item.partition}"})

    def store_now(self, offsets: UnverifiedOffsets) -> None:
        """Store a range without the catalog, for a thread that is writing to the bucket. Raises the write's errors."""
        notice = _build_notice(offsets, self._clock.now_ms())
        create_notice(self._bucket.store, self._bucket.keys, notice)
        (stored,) = find_unverified_ranges([notice])
        log.warning("%s", stored, extra={"partition": f"{stored.topic}-{stored.partition}"})

    async def flush(self) -> None:
        """Store the pending ranges. The caller has checked that it may write to the bucket.

        Raises DiskFull, and the errors of a write.
        """
        if not self.pending:
            return
        async with self._flushing:
            stored = dict(self.pending)
            if not stored:
                return
            await self._bucket.transfers.for_each(list(stored.values()), self._store)
            await self.on_stored()
            async with self._saving:
                await self._save({key: notice for key, notice in self.pending.items() if key not in stored})

    async def _store(self, notice: Notice) -> None:
        bucket = self._bucket
        await bucket.transfers.run(partial(create_notice, bucket.store, bucket.keys, notice), Priority.METADATA)

    async def _save(self, pending: dict[Uuid, Notice]) -> None:
        await asyncio.to_thread(save_pending_notices, self._catalog, pending.values())
        self.pending = pending


def _build_notice(offsets: UnverifiedOffsets, now_ms: int) -> Notice:
    """The id follows from the content, so that every node and every run creates the same object."""
    part = offsets.part
    identity = f"{part.topic_id} {part.partition} {offsets.start} {offsets.stop} {offsets.reason}"
    if offsets.epoch is not None:
        identity += f" {offsets.epoch}"
    return Notice(
        topic=offsets.topic,
        topic_id=part.topic_id,
        partition=part.partition,
        notice_id=hash_id(" ".join([identity, *offsets.groups]).encode()),
        start=offsets.start,
        stop=offsets.start if offsets.stop is None else offsets.stop,
        noticed_ms=now_ms,
        unverified=Unverified(
            reason=str(offsets.reason),
            has_unknown_end=offsets.stop is None,
            groups=offsets.groups,
            transactions=offsets.transactions,
        ),
    )
