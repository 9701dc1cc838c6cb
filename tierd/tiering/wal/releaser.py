"""Advances the WAL's `first`, and moves records out of the objects that must go. Event loop thread only."""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, field, replace
from functools import cache, partial

from tierd.archive.inventory.open_notices import OpenNotices
from tierd.base.backoff import Backoff
from tierd.base.ids import PartitionId
from tierd.remote.errors import BucketFull
from tierd.remote.object_keys import WAL_START, WalPosition
from tierd.remote.status.unverified import UnverifiedReason
from tierd.remote.wal.preamble import Preamble
from tierd.tiering.core.context import TiererContext
from tierd.tiering.metadata.publisher import MetadataPublisher
from tierd.tiering.upload.scheduler import UploadScheduler
from tierd.tiering.wal.coverage import CoverageReader
from tierd.tiering.wal.record_keeper import WalRecordKeeper
from tierd.tiering.wal.release_policy import (
    Hold,
    HoldReason,
    ReleasePolicy,
    WalState,
    choose_candidate,
    find_starts,
    is_idle_since,
)
from tierd.tiering.wal.stored_objects import StoredObjects
from tierd.tiering.wal.writer import WalWriter

_POLL = Backoff(100, 2_000)
_STALL_MS = 120_000
"""With a few WAL intervals, how long a command waits for the next partition to release the objects."""
_STALL_INTERVALS = 3
_SECTIONS_NEEDED = "the WAL has group offsets or recovery points that are not stored elsewhere yet"


@dataclass(frozen=True, slots=True, kw_only=True)
class WalReleaser:
    """Methods use the last listing of *objects*, and raise `BUCKET_ERRORS`."""

    context: TiererContext
    keeper: WalRecordKeeper
    writer: WalWriter | None
    objects: StoredObjects
    coverage: CoverageReader
    publisher: MetadataPublisher
    scheduler: UploadScheduler
    read_notices: Callable[[], Awaitable[OpenNotices]]
    section_holds: list[Callable[[WalPosition], bool]] = field(default_factory=list)
    """Each returns whether a section of the objects up to a position is still needed."""

    async def release_covered(self) -> None:
        """Release the objects that nothing needs. The number of reads is logarithmic in that of the objects."""
        needed = self.objects.list_needed()
        if not needed or await self.describe_reuse() is not None:
            return
        policy = self._build_policy(await self._read_starts())
        released = await _count_released(needed, partial(self._is_released, policy))
        if not released:
            return
        first = _find_next(needed[released - 1])
        try:
            await self.keeper.advance_first(first)
        except BucketFull:  # readers need only the newest state to see that segments have the rest
            self.objects.mark_released(min(first, self.keeper.newest.position))

    async def release_now(self, position: WalPosition) -> str | None:
        """Have the objects up to *position* released, and wait for that. Return why it is not possible, or None."""
        if position < self.objects.first:
            return None
        obstacle = await self.describe_reuse() or await self._wait_for_holds(position)
        if obstacle is None:
            await self.keeper.advance_first(_find_next(position))
        return obstacle

    async def list_holds(self, position: WalPosition) -> list[Hold]:
        state, starts = await self._read_state(position), await self._read_starts()
        return list(self._build_policy(starts).iter_holds(position, state))

    async def is_idle_since(self, position: WalPosition) -> bool:
        return is_idle_since(await self._read_state(position), self.keeper.newest.state)

    async def move_records(self, holds: Sequence[Hold], *, as_segments: bool = False) -> None:
        """Begin to store the held records in later objects, or else in segments. Safe to repeat."""
        if self.writer is not None and not as_segments:
            self.writer.log_again([hold.state.part for hold in holds if not hold.is_blocked])
            return
        ends = {hold.state.part: hold.state.logged_end for hold in holds if hold.reason is HoldReason.PENDING}
        views = filter(None, map(self.context.views.get, ends))
        if active := tuple(view.id for view in views if view.active_base < ends[view.id]):
            await self.context.local.roll_segments(active)
        self.scheduler.expedite(ends)

    async def describe_reuse(self) -> str | None:
        """Describe the records that only the WAL has because a run of release 0.2.0 has reused their offsets."""
        for item in (await self.read_notices()).unverified:
            if item.reason == UnverifiedReason.WAL_REUSED:
                remedy = f"see `tierd status`, and run `tierd gaps acknowledge {item.topic}`"
                return f"the WAL has records of {item.topic}-{item.partition} whose offsets were reused; {remedy}"
        return None

    async def _wait_for_holds(self, position: WalPosition) -> str | None:
        clock = self.context.clock
        limit_ms = _STALL_MS + _STALL_INTERVALS * (self.context.options.remote.wal_interval_ms or 0)
        state, starts = await self._read_state(position), await self._read_starts()
        remaining, progress_ms = None, clock.monotonic_ms()
        delays_s = _POLL.delays_s()
        while True:
            if (error := await self.publisher.flush()) is not None:
                return f"a partition head or topic file is not in the bucket: {error}"
            holds = list(self._build_policy(starts).iter_holds(position, state))
            if not holds and not self._has_needed_sections(position):
                return None
            if blocked := next((hold for hold in holds if hold.is_blocked), None):
                return str(blocked)
            if len(holds) != remaining:
                remaining, progress_ms = len(holds), clock.monotonic_ms()
            elif clock.monotonic_ms() - progress_ms > limit_ms or not self.context.held:
                return str(holds[0]) if holds else _SECTIONS_NEEDED
            await self.move_records(holds)
            await asyncio.sleep(next(delays_s))

    async def _is_released(self, policy: ReleasePolicy, position: WalPosition) -> bool:
        is_held = any(policy.iter_holds(position, await self._read_state(position)))
        return not is_held and not self._has_needed_sections(position)

    def _has_needed_sections(self, position: WalPosition) -> bool:
        return any(is_needed(position) for is_needed in self.section_holds)

    def _build_policy(self, starts: dict[PartitionId, int]) -> ReleasePolicy:
        return ReleasePolicy(cache(self.coverage.find), self.keeper.newest.state, starts)

    async def _read_state(self, position: WalPosition) -> WalState:
        """The newest state stands in for an unreadable one, and can only hold more."""
        is_newest = position == self.keeper.newest.position
        state = None if is_newest else await self.objects.read(position, Preamble.parse_state)
        return self.keeper.newest.state if state is None else state

    async def _read_starts(self) -> dict[PartitionId, int]:
        oldest = min(self.objects.list_needed(), default=WAL_START)
        return (
            await self.objects.read(oldest, lambda found: find_starts(found.parse_state(), found.parse_ranges())) or {}
        )


async def _count_released(
    positions: Sequence[WalPosition], is_released: Callable[[WalPosition], Awaitable[bool]]
) -> int:
    released, held = 0, len(positions)
    while released < held:
        index = choose_candidate(released, held, len(positions))
        if await is_released(positions[index]):
            released = index + 1
        else:
            held = index
    return released


def _find_next(position: WalPosition) -> WalPosition:
    return replace(position, sequence=position.sequence + 1)
