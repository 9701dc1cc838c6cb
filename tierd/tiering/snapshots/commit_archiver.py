"""Follows `__consumer_offsets`, and stores the new commits before each node report. Event loop thread only.

A report's recovery points are collected first, so the history normally reaches beyond them. No failure is raised, and
a report waits only briefly, because the archiving of records must not depend on this.
"""

import asyncio
import logging
from collections.abc import Collection, Iterable, Mapping, Sequence
from contextlib import closing, suppress
from dataclasses import dataclass, field
from functools import cached_property, partial

from tierd.base.clock import Clock, Instant
from tierd.base.clock_guard import ClockGuard
from tierd.base.errors import CorruptFile, TierdError
from tierd.base.text import printable
from tierd.config.topic_names import OFFSETS_TOPIC
from tierd.config.topic_settings import HOUR_MS
from tierd.kafka_client.admin import describe_names
from tierd.reader.listing.commit_history import ListedFile, StoredHistory, list_commit_files
from tierd.remote import crc
from tierd.remote.format.commit_history import (
    INEXACT_OFFSETS,
    LOG_START,
    MAX_STEP_BACK_MS,
    CommitCoverage,
    CommitFile,
    CommitPoint,
    CommitRange,
    count_rows,
    encode_commit_file,
)
from tierd.remote.format.failures import BUCKET_ERRORS
from tierd.remote.format.kafka_snapshots import KEEP_HOURS
from tierd.remote.object_keys import CommitFileKey
from tierd.remote.stores.factory import Bucket
from tierd.tiering.context.tierer_context import TiererContext
from tierd.tiering.snapshots.commit_source import (
    CommitFilter,
    FollowedPartition,
    LogEnd,
    OffsetsTopicDenied,
    OffsetsTopicSource,
)

log = logging.getLogger(__name__)

MAX_UNWRITTEN_ROWS = 100_000
_POLL_S = 5
"""Short, in order to read a segment before Kafka compacts it."""
_DENIED_POLL_S = 60
_WAIT_S, _THOROUGH_WAIT_S = 1, 10
_READS_PER_STEP = 5
_PAUSE_PER_DECODING_TIME = 2
"""Decoding holds the interpreter lock, so a backlog gets at most a third of the time."""


class CommitArchiver:
    def __init__(self, context: TiererContext) -> None:
        self.tracks_unwritten = False
        self.unwritten = UnwrittenCommits()
        """Empty unless `tracks_unwritten` is set."""
        self.changed_ms = 0
        """The wall clock time at which the last new entry was read."""
        self._context = context
        self._writer = HistoryWriter(context.bucket, context.options.node_id, context.clock, context.clock_guard)
        self._partitions: dict[int, FollowedPartition] = {}
        self._partition_count: int | None = None
        self._points: dict[int, CommitPoint] = {}
        self._since_ms: int | None = None
        self._advanced_ms: dict[int, int] = {}
        """By followed partition, the monotonic time of its last point, or at which it was assigned."""
        self._error: Exception | None = None
        self._hanging: Collection[str] = ()
        self._logged_problem: str | None = None
        self._is_running = False
        self._is_requested = asyncio.Event()
        self._is_write_requested = False
        self._is_thorough = False
        self._next_step_done = asyncio.Event()

    # --- the node report ---------------------------------------------------------------------------------------------
    def load(self, previous: CommitCoverage) -> None:
        """Continue from the report of an earlier run."""
        self._points = {point.partition: point for point in previous.points} | self._points
        self._partition_count = self._partition_count or previous.partition_count
        self._since_ms = self._since_ms or previous.since_ms

    async def flush(self, *, is_thorough: bool) -> CommitCoverage:
        """Try to store all commits so far. *is_thorough* waits longer, and writes a checkpoint."""
        self._is_thorough |= is_thorough
        self._is_write_requested = True
        await self._await_step(_THOROUGH_WAIT_S if is_thorough else _WAIT_S)
        return self.describe({})

    async def catch_up(self) -> None:
        """Try to read all commits so far into `unwritten`."""
        if not isinstance(self._error, OffsetsTopicDenied):
            await self._await_step(_WAIT_S)

    async def _await_step(self, timeout_s: float) -> None:
        self._is_requested.set()
        if self._is_running:
            with suppress(TimeoutError):
                async with asyncio.timeout(timeout_s):
                    await self._next_step_done.wait()

    def describe(self, later_points: Mapping[int, CommitPoint]) -> CommitCoverage:
        """Return the coverage of the stored files, with *later_points* in place of theirs."""
        points = tuple(sorted({**self._points, **later_points}.values()))
        return CommitCoverage(
            partition_count=self._partition_count,
            points=points,
            since_ms=self._since_ms,
            problem=self._describe_problem(),
        )

    def notes(self) -> list[str]:
        problem = self._describe_problem()
        return [] if problem is None else [f"{INEXACT_OFFSETS}: {problem}"]

    def _describe_problem(self) -> str | None:
        error = None if self._error is None else printable(str(self._error))
        if isinstance(self._error, OffsetsTopicDenied | CorruptFile):
            return error
        now_ms = self._context.clock.monotonic_ms()
        stalled = [number for number, time_ms in self._advanced_ms.items() if now_ms - time_ms > MAX_STEP_BACK_MS]
        if stalled and self._context.outages.current() is None:
            return f"{OFFSETS_TOPIC}-{min(stalled)} has not been read to its end" + (f": {error}" if error else "")
        if self._hanging:
            groups = describe_names("group", self._hanging)
            return f"a hanging transaction has offsets of {groups}; see kafka-transactions.sh find-hanging"
        return None

    # --- following the topic -----------------------------------------------------------------------------------------
    async def run(self, source: OffsetsTopicSource) -> None:
        """Run until cancelled."""
        self._is_running = True
        with closing(source):
            while True:
                has_backlog = await self.step(source)
                delay_s = _DENIED_POLL_S if isinstance(self._error, OffsetsTopicDenied) else _POLL_S
                with suppress(TimeoutError):
                    async with asyncio.timeout(0 if has_backlog else delay_s):
                        await self._is_requested.wait()

    async def step(self, source: OffsetsTopicSource) -> bool:
        """Read the new commits, and store them if `flush` has been called. Return whether more can be read at once."""
        is_requested, done = self._is_write_requested, self._next_step_done
        self._is_write_requested = False
        self._is_requested.clear()
        self._next_step_done = asyncio.Event()
        has_backlog = False
        try:
            if self._context.held and not self._context.stopping:
                has_backlog = await self._follow(source, writes=is_requested)
        except Exception as error:
            is_expected = isinstance(error, TierdError | OSError) or self._context.stopping
            if not is_expected and type(error) is not type(self._error):
                log.warning("cannot archive %s", OFFSETS_TOPIC, exc_info=error)
            self._error = error
        done.set()
        if (problem := self._describe_problem()) not in (None, self._logged_problem):
            log.warning("%s", *self.notes())
        self._logged_problem = problem
        return has_backlog

    async def _follow(self, source: OffsetsTopicSource, *, writes: bool) -> bool:
        clock = self._context.clock
        for _ in range(_READS_PER_STEP):
            if sum(item.unwritten_rows for item in self._partitions.values()) >= MAX_UNWRITTEN_ROWS:
                await self._write({})  # while this fails, the rest waits in Kafka
            requested_at = Instant.now(clock)
            topic = await source.describe()
            self._partition_count = topic.partition_count
            await self._assign(topic.assigned)
            advanced, decoding_ms = await self._read(source, topic.ends)
            complete = {number for number, end in topic.ends.items() if self._partitions[number].has_reached(end)}
            for number in complete:
                self._partitions[number].record_reached(topic.ends[number], requested_at)
            if not (has_backlog := bool(advanced - complete)):
                break
            await asyncio.sleep(_PAUSE_PER_DECODING_TIME * decoding_ms / 1000)
        writes |= self.tracks_unwritten and any(item.awaits_checkpoint for item in self._partitions.values())
        confirmed: set[int] = set()
        if self._partitions and (writes or self.tracks_unwritten):
            confirmed = topic.ends.keys() & await source.confirm_leaders()
        if self._partitions and writes:
            # A busy partition may be behind in every step that writes, and catch up only in those that follow.
            times = {number: self._partitions[number].find_complete_at(topic.ends[number]) for number in confirmed}
            await self._write({number: at.to_wall_ms(clock) for number, at in times.items() if at is not None})
        if self.tracks_unwritten:
            current = (self._partitions[number] for number in sorted(complete & confirmed))
            self.unwritten = self.unwritten.advance(current, requested_at.to_wall_ms(clock))
        return has_backlog

    async def _assign(self, numbers: Collection[int]) -> None:
        context, options = self._context, self._context.options
        patterns = options.watch or options.mirror
        assert patterns is not None
        selection = CommitFilter(patterns.include, patterns.exclude, keeps_epochs=options.mirror is None)
        self._advanced_ms = {n: self._advanced_ms.get(n, context.clock.monotonic_ms()) for n in numbers}
        self._partitions = {n: p for n, p in self._partitions.items() if n in numbers and p.selection == selection}
        if added := sorted(set(numbers) - self._partitions.keys()):
            self._partitions |= await context.blocking(partial(self._resume, added, selection))

    def _resume(self, numbers: Collection[int], selection: CommitFilter) -> dict[int, FollowedPartition]:
        """Continue the history of an earlier run, or of another node. Blocking."""
        now_ms = self._context.clock.now_ms()
        stored = StoredHistory(self._context.bucket)
        stored.load(now_ms, now_ms, later_files=1)
        return {number: FollowedPartition(number, selection, stored.assemble_latest(number)) for number in numbers}

    async def _read(self, source: OffsetsTopicSource, ends: Mapping[int, LogEnd]) -> tuple[set[int], int]:
        """Read once, the shortest backlog first. Return the partitions that have advanced, and the decoding time."""
        partitions, clock = self._partitions, self._context.clock
        behind = [number for number, end in ends.items() if not partitions[number].has_reached(end)]
        behind.sort(key=lambda number: ends[number].high_watermark - partitions[number].position.offset)
        offsets = {n: offset for n in behind if (offset := partitions[n].find_read_offset(ends[n])) is not None}
        records = await source.read(offsets) if offsets else {}
        advanced, corruption, started_ms = set(), None, clock.monotonic_ms()
        for number in behind:
            partition = partitions[number]
            position, was_loading = partition.position, partition.is_loading
            unwritten_rows = partition.unwritten_rows
            try:
                await asyncio.to_thread(partition.apply, records.get(number, memoryview(b"")), ends[number])
            except CorruptFile as error:
                corruption = error
            if (partition.position, partition.is_loading) != (position, was_loading):
                advanced.add(number)
            if was_loading or partition.unwritten_rows > unwritten_rows:
                self.changed_ms = clock.now_ms()
            if was_loading and not self._has_recent_point(number):
                self._since_ms = clock.now_ms()
        self._error = corruption
        return advanced, clock.monotonic_ms() - started_ms

    def _has_recent_point(self, number: int) -> bool:
        point = self._points.get(number)
        return point is not None and self._context.clock.now_ms() - point.time_ms <= MAX_STEP_BACK_MS

    async def _write(self, complete_ms: Mapping[int, int]) -> None:
        renews, self._is_thorough = self._is_thorough, False
        loaded = [item for item in self._partitions.values() if not item.is_loading]

        def write() -> tuple[list[CommitPoint], set[str]]:
            points = self._writer.write(loaded, complete_ms, renews=renews)
            current = (item for item in loaded if item.number in complete_ms)
            return points, {group for item in current for group in item.find_hanging_groups(complete_ms[item.number])}

        points, self._hanging = await self._context.blocking(write)
        for point in points:
            previous = self._points.get(point.partition)
            if previous is None or previous.time_ms != point.time_ms:
                self._advanced_ms[point.partition] = self._context.clock.monotonic_ms()
            self._points[point.partition] = point


# --- Writes one node's files of the commit history, and deletes its obsolete ones. Blocking.
MAX_FILES_PER_CHECKPOINT = 100
MIN_ROWS_PER_CHECKPOINT = 100_000
_CHECK_INTERVAL_MS = 10 * 60_000


class HistoryWriter:
    """Calls must not overlap. They raise the bucket's errors, and can then be repeated."""

    def __init__(self, bucket: Bucket, node: int, clock: Clock, clock_guard: ClockGuard) -> None:
        self._bucket = bucket
        self._node = node
        self._clock = clock
        self._clock_guard = clock_guard
        self._sequence = 0
        self._etags: dict[str, str] = {}
        """By key, the last checkpoint file and those after it."""
        self._rows_until_checkpoint = 0
        self._checked_ms = clock.monotonic_ms()

    def write(
        self, partitions: Sequence[FollowedPartition], complete_ms: Mapping[int, int], *, renews: bool
    ) -> list[CommitPoint]:
        """Store what is new, and return the points of the partitions that have a time in *complete_ms*.

        *renews* writes a checkpoint, so that the points depend on no earlier file.
        """
        complete = [item for item in partitions if item.number in complete_ms]
        if renews:
            self._etags = {}
        if self._etags and self._clock.monotonic_ms() - self._checked_ms >= _CHECK_INTERVAL_MS:
            self._check_files()
        used = [item for item in partitions if item.position != LOG_START or item.stored_position is None]
        lacks_checkpoint = any(not (item.has_checkpoint and self._etags) for item in used)
        if lacks_checkpoint or any(item.unwritten_rows for item in used):
            is_due = len(self._etags) >= MAX_FILES_PER_CHECKPOINT or self._rows_until_checkpoint <= 0
            points = [CommitPoint(item.number, item.position, complete_ms[item.number]) for item in complete]
            self._write_file(partitions, points, is_checkpoint=lacks_checkpoint or is_due)
        stored = ((item.number, item.stored_position) for item in complete)
        return [
            CommitPoint(number, position, complete_ms[number]) for number, position in stored if position is not None
        ]

    def _write_file(
        self, partitions: Sequence[FollowedPartition], points: Sequence[CommitPoint], *, is_checkpoint: bool
    ) -> None:
        listed = self._list() if is_checkpoint else []
        self._sequence = max([self._sequence, *(file.name.sequence for file in listed)]) + 1
        name = CommitFileKey(self._node, self._sequence, self._clock.now_ms(), is_checkpoint)
        ranges = [found for item in partitions for found in item.list_ranges(with_checkpoint=is_checkpoint)]
        raw = encode_commit_file(CommitFile(points, ranges))
        info = self._bucket.store.put(self._bucket.keys.commit_file(name), raw, crc32c=crc.crc32c(raw))
        for item in partitions:
            item.record_written(with_checkpoint=is_checkpoint)
        if is_checkpoint:
            checkpoint_rows = sum(count_rows(item.entries) for item in ranges if item.start is None)
            self._rows_until_checkpoint = max(2 * checkpoint_rows, MIN_ROWS_PER_CHECKPOINT)
            self._etags = {info.key: info.etag}
            self._prune(listed, info.modified_ms)
        else:
            self._rows_until_checkpoint -= sum(count_rows(item.entries) for item in ranges)
            self._etags[info.key] = info.etag

    def _check_files(self) -> None:
        """Make a checkpoint due if another client has deleted or replaced a file that is still needed."""
        before_first = min(self._etags)[:-1]
        listed = self._bucket.store.list(self._bucket.keys.commits_folder(self._node), start_after=before_first)
        if damaged := self._etags.items() - {(info.key, info.etag) for info in listed}:
            log.warning("writing a new checkpoint of the commit history: %s is missing or changed", min(damaged)[0])
            self._etags = {}
        self._checked_ms = self._clock.monotonic_ms()

    def _prune(self, listed: Sequence[ListedFile], now_ms: int) -> None:
        """Delete the files before the last checkpoint that is older than `KEEP_HOURS`."""
        first_needed = 0
        for at, file in enumerate(listed):
            if now_ms - file.info.modified_ms <= KEEP_HOURS * HOUR_MS:
                break
            if file.name.is_checkpoint:
                first_needed = at
        if first_needed and self._clock_guard.check().is_trusted:
            try:
                self._bucket.store.delete([file.info.key for file in listed[:first_needed]])
            except BUCKET_ERRORS as error:  # costs only space, and the next checkpoint repeats it
                log.warning("cannot delete old files of the commit history: %s", error)

    def _list(self) -> list[ListedFile]:
        return list_commit_files(self._bucket, self._bucket.keys.commits_folder(self._node))


# --- The end of the commit history that no file has yet, for a mirror's write-ahead log. No I/O.
@dataclass(frozen=True)
class UnwrittenCommits:
    """By partition, the latest point, and the range that leads there from a stored file if one is needed."""

    points: Mapping[int, CommitPoint] = field(default_factory=dict)
    ranges: Mapping[int, CommitRange] = field(default_factory=dict)

    def advance(self, complete: Iterable[FollowedPartition], time_ms: int) -> UnwrittenCommits:
        """Return the state in which these partitions were *complete* at *time_ms*."""
        points, ranges = dict(self.points), dict(self.ranges)
        for item in complete:
            if item.stored_position is not None:
                points[item.number] = CommitPoint(item.number, item.stored_position, time_ms)
                ranges.pop(item.number, None)
            elif (unwritten := next(item.list_ranges(with_checkpoint=False), None)) is not None:
                points[item.number] = CommitPoint(item.number, unwritten.stop, time_ms)
                ranges[item.number] = unwritten
        return UnwrittenCommits(points, ranges)

    @cached_property
    def encoded(self) -> bytes | None:
        """A commit file, or None if the points need none. Raises LimitExceeded."""
        file = CommitFile(list(self.points.values()), list(self.ranges.values()))
        return encode_commit_file(file) if self.ranges else None
