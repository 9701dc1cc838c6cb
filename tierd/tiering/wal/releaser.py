"""Releases the objects of the write-ahead log (WAL) that nothing needs. Event loop thread only.

`writer.py` explains the whole rule and its terms. To *release* objects is to advance `first` in the WAL record past
them. Readers then no longer expect them, and `WalCleaner` may delete them. `first` must never pass an object while:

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
import logging
from collections import deque
from collections.abc import Awaitable, Callable, Container, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import cache, partial
from typing import NamedTuple

from tierd.base.clock import format_utc
from tierd.base.errors import CorruptFile, DiskFull, TierdError
from tierd.base.ids import PartitionId, Uuid
from tierd.base.offset_ranges import Span, subtract
from tierd.base.retry import Backoff
from tierd.base.text import counted, format_topic_command
from tierd.reader.catalog.remote_segment import TopicState
from tierd.reader.catalog.segment_queries import MAX_OFFSET
from tierd.reader.catalog.status_queries import REFUSED_RETRY_MS, BatchRefusal, list_accepted_gaps
from tierd.reader.inventory.open_notices import OpenNotices
from tierd.reader.wal.tail import is_void, list_wal_objects
from tierd.remote.errors import BucketFull, NotFound, ObjectArchived
from tierd.remote.format.documents import NewerFormat
from tierd.remote.format.failures import Failure, Operation
from tierd.remote.format.notices import UnverifiedReason
from tierd.remote.format.wal.objects import Preamble, read_preamble
from tierd.remote.object_keys import WAL_START, WalPosition
from tierd.remote.store import ObjectInfo
from tierd.remote.transfer.priority import Priority
from tierd.storage.view import PartitionView
from tierd.tiering.context.fan_out import require_ownership
from tierd.tiering.context.tierer_context import TiererContext
from tierd.tiering.sweep.old_versions import begin_wal_purge
from tierd.tiering.upload.publisher import MetadataPublisher
from tierd.tiering.upload.scheduler import UploadScheduler
from tierd.tiering.wal.record_keeper import WalRecordKeeper
from tierd.tiering.wal.release_policy import (
    GRACE_MS,
    MAX_HOLD_MS,
    Coverage,
    Hold,
    HoldReason,
    ReleasePolicy,
    WalState,
    choose_candidate,
    find_starts,
    is_idle_since,
    needs_row,
)
from tierd.tiering.wal.writer import WalWriter

log = logging.getLogger(__name__)


# --- Follows the objects in the folder of the write-ahead log (WAL), and notices those that disappear or change.
# An object that is still needed counts as damaged if a listing lacks it, shows another ETag or size, or if its tables
# cannot be read. Only the last such position is kept: `WalCleaner` has all held records up to it written again.
#
# Event loop thread only.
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


# --- Collects the inputs of `release_policy.py`: what the bucket has of a partition apart from the write-ahead log.
# The *catalog* is the tierer's local database of segments and topics. It can be ahead of the bucket, and is lost with
# the host. A change in it therefore counts only once it is written to the bucket, in the partition's *head* (the object
# that lists its segments) or in the topic's file. Until then, the catalog marks the head or the topic as *dirty*.
#
# A *view* is the broker's description of a local log. A partition without one is offline, deleted or *retired*: a
# mirror has uploaded it completely, and no longer follows it.
#
# Event loop thread only.
@dataclass(frozen=True, slots=True)
class CoverageReader:
    context: TiererContext
    retired: Container[Uuid]
    has_writer: bool
    """Whether this run writes the WAL, and so can log records again."""

    def find(self, part: PartitionId) -> Coverage:
        view = self.context.views.get(part)
        if view is None:
            return self._find_without_log(part)
        return Coverage(
            end=self._find_stored_end(part), reason=self._find_reason(view), lost=self._list_lost(part, view)
        )

    def _find_without_log(self, part: PartitionId) -> Coverage:
        catalog = self.context.catalog
        stored_end = self._find_stored_end(part)
        topic, is_topic_dirty = catalog.topic(part.topic_id) or (None, True)
        if topic is None or topic.deleted_ms is None:
            is_retired_in_bucket = part.topic_id in self.retired and not is_topic_dirty
            end = MAX_OFFSET if is_retired_in_bucket else stored_end
            return Coverage(end=end, reason=HoldReason.OFFLINE, lost=self._list_lost(part, None))
        if is_topic_dirty:  # The bucket does not record the deletion yet, so a recovery would restore the topic.
            return Coverage(end=stored_end)
        if self._has_delete_delay_elapsed(topic, topic.deleted_ms):
            return Coverage(end=MAX_OFFSET)
        return Coverage(end=max(stored_end, catalog.erased.of(part)), is_deleted=True)

    def _find_stored_end(self, part: PartitionId) -> int:
        """Return the offset below which both the catalog and the head in the bucket account for the partition."""
        catalog = self.context.catalog
        row = catalog.partition(part)
        if row is None:
            return 0
        if not row.head_dirty:
            return row.end_offset
        written = catalog.heads.find_written(part)
        if written is None:
            return 0
        return min(row.end_offset, written.head.end_offset)

    def _find_reason(self, view: PartitionView) -> HoldReason:
        """Return why the newest records of a local log are in no segment."""
        is_copy_disabled = view.settings.remote_log_copy_disable
        if not view.settings.remote_storage_enable:
            return HoldReason.NOT_ARCHIVED
        if is_copy_disabled and not self.has_writer:  # They can be neither uploaded nor logged again.
            return HoldReason.NOT_ARCHIVED
        if self.context.paused is not None:
            return HoldReason.PAUSED
        return HoldReason.COPY_DISABLED if is_copy_disabled else HoldReason.PENDING

    def _list_lost(self, part: PartitionId, view: PartitionView | None) -> list[Span]:
        """Return the offsets that the segments or the local log have lost, unless they are no longer wanted."""
        catalog = self.context.catalog
        lost = [*self.context.losses.ranges(part), *catalog.never_uploaded.spans(part)]
        if view is not None:
            lost += [*view.lost, *view.unresolved]
        if not lost:
            return []
        row = catalog.partition(part)
        log_start = 0 if row is None else row.log_start or 0
        unwanted = [(0, log_start), *list_accepted_gaps(catalog, part), *catalog.purged.spans(part)]
        return subtract(lost, unwanted)

    def _has_delete_delay_elapsed(self, topic: TopicState, deleted_ms: int) -> bool:
        context = self.context
        delay_ms = context.options.topics.resolve(topic.topic, topic.config).tierd_delete_delay_ms
        deadline_ms = context.clock_guard.check().deadline_ms(deleted_ms, delay_ms)
        if not delay_ms:
            return True
        return deadline_ms is not None and deadline_ms <= context.now_ms()


# --- The release of the objects.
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
        if not needed or await self.describe_reuse() is not None:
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
        return not any(policy.iter_holds(position, state)) and not self._has_needed_sections(position)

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


# --- The periodic job that releases objects of the write-ahead log (WAL), and deletes them later. Event loop thread
# only.
#
# `writer.py` explains the whole rule and its terms. The job deletes an object only if all of this is true:
#
# 1. It is released (`WalReleaser`).
# 2. It has been released for `GRACE_MS`. A restore, or a copy of the bucket, may have read the heads before the
#    segments had its records. The period is measured on the monotonic clock, and begins again when the tierer restarts.
# 3. If it is *void*, a late upload of a fenced run that no recovery uses, it is also older than the age guard (24
#    hours).
# 4. A claim check that began within the last second shows that this run is not fenced.
#
# An erasure or a key rotation does not wait for 2 and 3. If the bucket refuses a delete, as it does under Object Lock,
# the object stays, `tierd status` reports it, and the delete is repeated a day later.
#
# One quiet partition, whose segment takes long to close, would hold every object. The job therefore moves held records
# elsewhere, after which the objects are released as usual. It never deletes an object just because it is old.
#
#     The held objects are                                 Their records are
#     older than `MAX_HOLD_MS`                             logged again, in new objects
#     that old, and nothing was appended since             uploaded as segments, so that no object remains
#     missing or damaged                                   logged again, which repairs the WAL from the local logs
#     left from an earlier run, and the WAL is turned off  uploaded as segments
_MOVE_WITHIN_MS = 300_000
"""How long the job may take to move the records of objects that have grown old while tierd was not running."""
_UNREPORTED = (HoldReason.COPY_DISABLED, HoldReason.PAUSED)
"""The operator has asked for these."""


class _GracePeriod(NamedTuple):
    """The objects before *first* may be deleted from the monotonic time *end_ms* on."""

    end_ms: int
    first: WalPosition


class WalCleaner:
    """The periodic job that releases and deletes WAL objects.

    It also runs if the WAL is turned off, and sends no request while no object is needed or due.
    """

    def __init__(self, releaser: WalReleaser) -> None:
        self.releaser = releaser
        self.section_holds = releaser.section_holds
        self._context = releaser.context
        self._objects = releaser.objects
        self._grace_periods: deque[_GracePeriod] = deque()
        """One for each tick within the last `GRACE_MS`, oldest first."""
        self._due_before = WAL_START
        """The grace period of the objects before this position has ended."""
        self._refusal: str | None = None
        """Why the bucket has last refused a delete."""
        self._retry_ms: dict[WalPosition, int] = {}
        """The monotonic time of the next attempt for each refused delete."""
        self._overdue_hold: Hold | None = None
        """The hold on old objects that `tierd status` reports."""
        self._overdue_since_ms: int | None = None
        """The monotonic time since which each tick has found old objects held."""
        self._context.failures.add_source(self._iter_failures)
        if releaser.writer is not None:
            releaser.writer.on_written = self._record_write
            releaser.writer.keeps_row = lambda row: needs_row(row, releaser.coverage.find(row.part))

    async def tick(self) -> None:
        """Release, delete, and move overdue records. Raise `BUCKET_ERRORS`."""
        context, objects = self._context, self._objects
        if not context.held:
            return
        if objects.is_stale or objects.list_needed():
            await objects.refresh()
        await self.releaser.release_covered()
        now_ms = self._context.clock.monotonic_ms()
        self._advance_grace_periods(now_ms)
        await self.delete(self._list_deletable(now_ms))
        await self._move_overdue_records()

    def _record_write(self, position: WalPosition, size_bytes: int) -> None:
        context = self._context
        self._objects.record_write(position, size_bytes)
        with suppress(DiskFull):  # the next object repeats it
            begin_wal_purge(context.catalog, context.bucket.url, position.epoch, context.now_ms())

    def on_sweep(self) -> WalPosition:
        """Return the position before which a sweep may delete objects too, and list them again. Thread-safe."""
        self._objects.is_stale = True
        return self._due_before

    def suspect_range(self, part: PartitionId, start: int, stop: int) -> bool:
        """Replace the objects if only the WAL has some of these corrupt offsets. Return whether that is so."""
        newest = self.releaser.keeper.newest
        row = newest.state.get(part)
        if row is None:
            return False
        segments_end = self.releaser.coverage.find(part).end
        is_only_in_wal = max(start, segments_end) < min(stop, row.logged_end)
        if is_only_in_wal:
            self._objects.record_damage(newest.position, "a verification has found it or an earlier one corrupt")
        return is_only_in_wal

    # --- deleting released objects -----------------------------------------------------------------------------------
    async def delete(self, positions: Sequence[WalPosition]) -> None:
        """Check the claim, and delete the objects. The caller must know that they are released."""
        if not positions:
            return
        context = self._context
        await require_ownership(context)
        keys = [context.bucket.keys.wal_object(position) for position in positions]
        results = await context.blocking(partial(context.bucket.store.delete, keys), Priority.BACKGROUND)
        outcomes = dict(zip(positions, results, strict=True))
        refused = {position for position, outcome in outcomes.items() if outcome.refused is not None}
        self._objects.record_deletes(outcomes.keys() - refused)
        self._retry_ms |= dict.fromkeys(refused, context.clock.monotonic_ms() + REFUSED_RETRY_MS)
        if (refusal := BatchRefusal.of(outcomes.values())) is not None:
            self._record_refusal(refusal)

    def _record_refusal(self, refusal: BatchRefusal) -> None:
        if self._refusal is None:
            fields = {"key": refusal.key, "reason": refusal.why}
            log.error("the bucket refused to delete WAL objects; retrying in one day", extra=fields)
        locked = "" if refusal.until_ms is None else f"; locked until {format_utc(refusal.until_ms)}"
        self._refusal = refusal.why + locked

    def _advance_grace_periods(self, now_ms: int) -> None:
        """Begin a period for the objects that are released by now, and apply the periods that have ended."""
        self._grace_periods.append(_GracePeriod(end_ms=now_ms + GRACE_MS, first=self._objects.first))
        while self._grace_periods and self._grace_periods[0].end_ms <= now_ms:
            self._due_before = self._grace_periods.popleft().first

    def _list_deletable(self, now_ms: int) -> list[WalPosition]:
        listed = self._objects.listed
        self._retry_ms = {position: retry_ms for position, retry_ms in self._retry_ms.items() if position in listed}
        return [position for position in listed if self._is_deletable(position, now_ms)]

    def _is_deletable(self, position: WalPosition, now_ms: int) -> bool:
        is_past_grace_period = position < self._due_before
        was_refused_recently = self._retry_ms.get(position, now_ms) > now_ms
        if not is_past_grace_period or was_refused_recently:
            return False
        return not self._objects.is_void(position) or self._is_past_age_guard(position)

    def _is_past_age_guard(self, position: WalPosition) -> bool:
        """There is no deadline while the clock guard finds the local clock wrong."""
        context = self._context
        written_ms = self._objects.listed[position].modified_ms
        deadline_ms = context.clock_guard.check().deadline_ms(written_ms, context.options.age_guard_ms)
        return deadline_ms is not None and deadline_ms <= context.now_ms()

    # --- moving held records -----------------------------------------------------------------------------------------
    async def _move_overdue_records(self) -> None:
        """Apply the table in the module's docstring, and choose the hold to report."""
        old = self._list_needed_older_than(MAX_HOLD_MS)
        last_overdue = self._find_last_overdue(old)
        holds = [] if last_overdue is None else await self.releaser.list_holds(last_overdue)
        self._overdue_hold = await self._find_reported_hold(holds if old else [])
        if last_overdue is None or not holds:
            return
        is_idle = last_overdue in old and await self.releaser.is_idle_since(last_overdue)
        try:
            await self.releaser.move_records(holds, as_segments=is_idle)
        except (TierdError, OSError) as error:
            log.warning("cannot roll the segments whose records are in old WAL objects; will retry: %s", error)

    def _find_last_overdue(self, old: Sequence[WalPosition]) -> WalPosition | None:
        """Return the position up to which the records should leave the objects, if there is one."""
        is_wal_turned_off = self.releaser.writer is None
        overdue = self._objects.list_needed() if is_wal_turned_off else list(old)
        last_damaged = self._objects.last_damaged
        if last_damaged is not None and last_damaged >= self._objects.first:
            overdue.append(last_damaged)
        return max(overdue, default=None)

    async def _find_reported_hold(self, holds: Sequence[Hold]) -> Hold | None:
        """A blocked hold is reported at once, and one that only needs an upload after twice `MAX_HOLD_MS`."""
        reported = [hold for hold in holds if hold.is_blocked]
        has_tried_to_move = self._track_overdue_ms(is_overdue=bool(holds)) >= _MOVE_WITHIN_MS
        if has_tried_to_move and (stuck := self._list_needed_older_than(2 * MAX_HOLD_MS)):
            reported += await self.releaser.list_holds(stuck[-1])
        return next((hold for hold in reported if hold.reason not in _UNREPORTED), None)

    def _track_overdue_ms(self, *, is_overdue: bool) -> int:
        """Return for how long this run has found old objects held."""
        if not is_overdue:
            self._overdue_since_ms = None
            return 0
        now_ms = self._context.clock.monotonic_ms()
        if self._overdue_since_ms is None:
            self._overdue_since_ms = now_ms
        return now_ms - self._overdue_since_ms

    def _list_needed_older_than(self, age_ms: int) -> list[WalPosition]:
        listed = self._objects.listed
        limit_ms = self._context.now_ms() - age_ms
        present = (position for position in self._objects.list_needed() if position in listed)
        return [position for position in present if listed[position].modified_ms <= limit_ms]

    def _iter_failures(self) -> Iterator[Failure]:
        if self._retry_ms:
            error = f"{counted(len(self._retry_ms), 'WAL object')}: {self._refusal}"
            yield Failure(operation=Operation.REFUSED_DELETE, error=error)
        if (hold := self._overdue_hold) is not None:
            state = hold.state
            yield Failure(
                operation=Operation.DELETE, error=str(hold), topic=state.topic, partition=state.part.partition
            )
