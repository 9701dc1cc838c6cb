"""Expiration of committed offsets and empty groups, following KIP-211.

| group | offsets that can expire | retention is counted from |
|---|---|---|
| empty | all | the time the last member left |
| never had members | all | the commit |
| classic and stable, with known subscriptions | those of unsubscribed topics | the commit |
| KIP-848 | those of unsubscribed topics | the commit, or the time the last member left |
| any other | none | |

A commit with its own expiry time uses that instead. An offset with a pending transactional commit is kept. A group
without members and offsets is deleted.
"""

import asyncio
import logging
from collections.abc import Iterator

from tierd.base.clock_guard import ClockGuard
from tierd.broker.common.tasks import iter_yielding
from tierd.broker.groups.classic.group import ClassicGroup
from tierd.broker.groups.classic.model import State
from tierd.broker.groups.coordinator import GroupCoordinator
from tierd.broker.groups.errors import CoordinatorNotAvailable
from tierd.broker.groups.shard import Shard
from tierd.wire.offset_records import CommitKey, OffsetCommit

log = logging.getLogger(__name__)

_YIELD_EVERY = 100
"""Groups processed before yielding to the event loop."""


def expired_offsets(shard: Shard, group_id: str, *, now_ms: int, retention_ms: int) -> Iterator[CommitKey]:
    """Yield the group's offsets that have expired at wall-clock time *now_ms*."""
    group = shard.groups.get(group_id)
    if group is not None and not _may_expire(group):
        return
    empty_ms = _empty_since_ms(shard, group_id)
    for (topic, partition), commit in shard.commits.get(group_id, {}).items():
        key = CommitKey(group_id, topic, partition)
        subscribed = shard.is_subscribed(group_id, topic)
        if key not in shard.pending and not subscribed and _is_expired(commit, empty_ms, now_ms, retention_ms):
            yield key


def _may_expire(group: ClassicGroup) -> bool:
    """Return whether the group's state allows expiration. One that was never joined is treated like no group."""
    if group.protocol_type is None or group.state is State.EMPTY:
        return group.is_idle
    return group.state is State.STABLE and group.subscribed_topics() is not None


def _empty_since_ms(shard: Shard, group_id: str) -> int | None:
    """Return when the last member left, or None if the group has members or never had any."""
    group, consumers = shard.groups.get(group_id), shard.consumers.get(group_id)
    if consumers is not None:
        return None if consumers.state.members else consumers.emptied_ms
    return None if group is None or group.protocol_type is None or group.members else group.changed_ms


def _is_expired(commit: OffsetCommit, empty_ms: int | None, now_ms: int, retention_ms: int) -> bool:
    if commit.expire_ms is not None:
        return now_ms >= commit.expire_ms
    # Kafka uses only the time the group became empty, but an administrator may have reset the offset since.
    return now_ms - max(commit.commit_ms, empty_ms or 0) >= retention_ms


class OffsetExpiration:
    """Checks all groups for expired offsets every *every_ms* until `stop` is called. Event loop thread only."""

    def __init__(
        self, coordinator: GroupCoordinator, clock_guard: ClockGuard, *, retention_ms: int, every_ms: int
    ) -> None:
        self._coordinator = coordinator
        self._clock_guard = clock_guard
        self._retention_ms = retention_ms
        self._every_ms = every_ms
        self._stopped = asyncio.Event()

    def stop(self) -> None:
        self._stopped.set()

    async def run(self) -> None:
        """Wait one interval before the first check, so that consumers can rejoin after a broker restart."""
        while True:
            try:
                async with asyncio.timeout(self._every_ms / 1000):
                    await self._stopped.wait()
            except TimeoutError:
                await self.step()
            else:
                return

    async def step(self) -> None:
        """Run one check. After a read or write failure, the remaining groups wait for the next one."""
        offsets = groups = 0
        try:
            for shard in await self._coordinator.load_all():
                async for group_id in iter_yielding(shard.group_ids(), _YIELD_EVERY):
                    counts = self._expire_group(shard, group_id)
                    offsets, groups = offsets + counts[0], groups + counts[1]
        except CoordinatorNotAvailable as error:
            log.warning("cannot expire offsets", extra={"why": str(error)})
        if offsets or groups:
            log.info("offsets expired", extra={"offsets": offsets, "groups": groups})

    def _expire_group(self, shard: Shard, group_id: str) -> tuple[int, int]:
        """Delete what has expired, and return the numbers of offsets and groups deleted."""
        now_ms = self._clock_guard.expiry_time_ms(self._retention_ms)
        keys = list(expired_offsets(shard, group_id, now_ms=now_ms, retention_ms=self._retention_ms))
        group, consumers = shard.groups.get(group_id), shard.consumers.get(group_id)
        empty = not consumers.state.members if consumers is not None else group is not None and group.is_idle
        delete_group = empty and shard.offsets_of(group_id) <= set(keys)
        if keys or delete_group:
            self._coordinator.delete(shard, keys, [group_id] if delete_group else ())
        return len(keys), int(delete_group)
