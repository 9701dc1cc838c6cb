"""Releases the objects of the write-ahead log (WAL) that nothing needs. Event loop thread only.

`writer.py` explains the whole rule and its terms. To *release* objects is to advance `first` in the WAL record past
them. Readers then no longer expect them, and `cleaner.py` may delete them. `first` must never pass an object while:

- a partition holds it (`release_policy.py`),
- it has group offsets or recovery points that are not stored elsewhere yet (`section_holds`), or
- the WAL has records whose offsets release 0.2.0, which does not know the WAL, has assigned again. They can be in no
  segment, so every object stays until the operator acknowledges the report.

`release_covered` is the periodic case, and takes what is free already. `release_now` serves an erasure or a key
rotation, which needs certain objects gone. It overrides no hold: it has the held records written to later objects or to
segments, and waits. If that is not possible, it returns the reason, and the objects stay.

If the state of an object cannot be read, the newest state is used in its place. That can only keep more.
"""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, field, replace
from functools import cache, partial

from tierd.archive.inventory.open_notices import OpenNotices
from tierd.base.backoff import Backoff
from tierd.base.ids import PartitionId
from tierd.base.shell_command import format_topic_command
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
    """Methods use the last listing of *objects*, and raise `BUCKET_ERRORS`. *writer* is None if the WAL is off."""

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
        if not needed:
            return
        if await self.describe_reuse() is not None:
            return
        policy = self._build_policy(await self._read_starts())
        count = await _count_releasable(needed, partial(self._can_release, policy))
        if count == 0:
            return
        first = _find_next(needed[count - 1])
        try:
            await self.keeper.advance_first(first)
        except BucketFull:
            # Deletes must still be able to free space, so the release is only noted in memory. The newest object
            # stays, because its state shows a reader that segments have the records of the others.
            self.objects.mark_released(min(first, self.keeper.newest.position))

    async def release_now(self, position: WalPosition) -> str | None:
        """Have the objects up to *position* released, and wait for that. Return why it is not possible, or None."""
        if position < self.objects.first:
            return None
        if (reuse := await self.describe_reuse()) is not None:
            return reuse
        if (obstacle := await self._wait_for_holds(position)) is not None:
            return obstacle
        await self.keeper.advance_first(_find_next(position))
        return None

    async def list_holds(self, position: WalPosition) -> list[Hold]:
        """Return the partitions that need the objects up to *position*."""
        state = await self._read_state(position)
        policy = self._build_policy(await self._read_starts())
        return list(policy.iter_holds(position, state))

    async def is_idle_since(self, position: WalPosition) -> bool:
        """Return whether nothing was appended after the object at *position*."""
        return is_idle_since(await self._read_state(position), self.keeper.newest.state)

    async def move_records(self, holds: Sequence[Hold], *, as_segments: bool = False) -> None:
        """Begin to store the held records in later objects, or else in segments. Safe to repeat."""
        if self.writer is None or as_segments:
            await self._upload_as_segments(holds)
        else:
            self.writer.log_again([hold.state.part for hold in holds if not hold.is_blocked])

    async def _upload_as_segments(self, holds: Sequence[Hold]) -> None:
        """Roll the active segments that have held records, and have them uploaded despite any copy lag."""
        ends = {hold.state.part: hold.state.logged_end for hold in holds if hold.reason is HoldReason.PENDING}
        to_roll = []
        for part, logged_end in ends.items():
            view = self.context.views.get(part)
            if view is not None and view.active_base < logged_end:
                to_roll.append(part)
        if to_roll:
            await self.context.local.roll_segments(tuple(to_roll))
        self.scheduler.expedite(ends)

    async def describe_reuse(self) -> str | None:
        """Describe the records that only the WAL has because a run of release 0.2.0 has reused their offsets."""
        notices = await self.read_notices()
        for notice in notices.unverified:
            if notice.reason == UnverifiedReason.WAL_REUSED:
                remedy = f"see `tierd status`, and run {format_topic_command('gaps acknowledge', notice.topic)}"
                return f"the WAL has records of {notice.topic}-{notice.partition} whose offsets were reused; {remedy}"
        return None

    async def _wait_for_holds(self, position: WalPosition) -> str | None:
        """Move records until nothing needs the objects up to *position*. Return what still does, or None."""
        clock = self.context.clock
        stall_limit_ms = _STALL_MS + _STALL_INTERVALS * (self.context.options.remote.wal_interval_ms or 0)
        state = await self._read_state(position)
        starts = await self._read_starts()
        previous_count: int | None = None
        last_progress_ms = clock.monotonic_ms()
        delays_s = _POLL.delays_s()
        while True:
            # An uploaded segment ends a hold only once the head in the bucket has it.
            if (error := await self.publisher.flush()) is not None:
                return f"a partition head or topic file is not in the bucket: {error}"
            holds = list(self._build_policy(starts).iter_holds(position, state))
            if not holds and not self._has_needed_sections(position):
                return None
            for hold in holds:
                if hold.is_blocked:
                    return str(hold)
            if len(holds) != previous_count:
                previous_count = len(holds)
                last_progress_ms = clock.monotonic_ms()
            else:
                has_stalled = clock.monotonic_ms() - last_progress_ms > stall_limit_ms
                if has_stalled or not self.context.held:
                    return str(holds[0]) if holds else _SECTIONS_NEEDED
            await self.move_records(holds)
            await asyncio.sleep(next(delays_s))

    async def _can_release(self, policy: ReleasePolicy, position: WalPosition) -> bool:
        """Return whether nothing needs the objects up to *position*."""
        state = await self._read_state(position)
        if any(policy.iter_holds(position, state)):
            return False
        return not self._has_needed_sections(position)

    def _has_needed_sections(self, position: WalPosition) -> bool:
        return any(is_needed(position) for is_needed in self.section_holds)

    def _build_policy(self, starts: dict[PartitionId, int]) -> ReleasePolicy:
        """A policy looks up each partition's coverage once, so build a new one to see progress."""
        return ReleasePolicy(find_coverage=cache(self.coverage.find), newest=self.keeper.newest.state, starts=starts)

    async def _read_state(self, position: WalPosition) -> WalState:
        """Return the state of an object, or the newest state if that is unreadable."""
        if position == self.keeper.newest.position:
            return self.keeper.newest.state
        state = await self.objects.read(position, Preamble.parse_state)
        return self.keeper.newest.state if state is None else state

    async def _read_starts(self) -> dict[PartitionId, int]:
        """Return where the WAL begins for each partition. If that is unreadable, every earlier loss is a hold."""
        oldest = min(self.objects.list_needed(), default=WAL_START)
        starts = await self.objects.read(oldest, _parse_starts)
        return starts or {}


def _parse_starts(preamble: Preamble) -> dict[PartitionId, int]:
    return find_starts(preamble.parse_state(), preamble.parse_ranges())


async def _count_releasable(
    positions: Sequence[WalPosition], can_release: Callable[[WalPosition], Awaitable[bool]]
) -> int:
    """Return how many of the first *positions* can be released, by bisection."""
    released = 0  # The objects before this index can be released.
    held = len(positions)  # Those from this index on cannot.
    while released < held:
        index = choose_candidate(released, held, len(positions))
        if await can_release(positions[index]):
            released = index + 1
        else:
            held = index
    return released


def _find_next(position: WalPosition) -> WalPosition:
    return replace(position, sequence=position.sequence + 1)
