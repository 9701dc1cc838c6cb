"""Reads ranges of committed records from the source with an ordinary librdkafka consumer. Blocking.

It joins no group and commits nothing. A range ends only when the consumer's position has passed it: a poll without
records is no evidence, because a broker also responds like that while its tiered storage is slow.
"""

from bisect import bisect_left
from collections import deque
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from itertools import groupby
from operator import itemgetter
from typing import Any

import confluent_kafka
from confluent_kafka import Consumer, KafkaError, KafkaException, Message

from tierd.base.clock import Clock
from tierd.base.ids import TopicPartition
from tierd.config.topic_settings import MIB
from tierd.kafka_client.admin import DENIED, KafkaAdmin, attempt
from tierd.storage.format.record_columns import Headers, RecordColumns
from tierd.tools.source_check.inputs import UNDECODABLE_HEADERS, ReadFailure

STALL_MS = 30_000
"""How long the source may return nothing before the assigned ranges are given up."""
_MAX_STALLS = 2
"""After this many in a row, all other ranges are given up too."""
_SLOW_MS = 3_000
_FETCH_WAIT_MS = 10
"""A fetch at the end of a log delays the next range by this long."""
_SLOW_FETCH_WAIT_MS = 1_000
"""Used after `_SLOW_MS` without progress. Before Kafka 3.9, this also limits a read from tiered storage."""
_POLL_S = 0.05
_POLL_MESSAGES = 256
"""Their objects stay in the CPU cache until they are compared."""
_AHEAD_BYTES = 8 * MIB
_AHEAD_OFFSETS = 100_000
_AHEAD_RANGES = 500
"""These limit the ranges that are buffered while an earlier one is being read."""
_CONSUMER = {
    "group.id": "tierd-verify",  # required by the client, but never joined
    "enable.auto.commit": "false",
    "enable.auto.offset.store": "false",
    "allow.auto.create.topics": "false",
    "enable.partition.eof": "true",
    "auto.offset.reset": "error",
    "client.rack": "",  # a follower may lag behind the offsets that the leader has reported
    "fetch.queue.backoff.ms": "10",
    "fetch.max.bytes": str(16 * MIB),
}
_PROBE_BYTES = 16 * 1024
_FATAL = (*DENIED, KafkaError._BAD_COMPRESSION, KafkaError._BAD_MSG, KafkaError._NOT_IMPLEMENTED)


@dataclass(frozen=True, slots=True)
class SourceRange:
    """Offsets [start, stop), which are below the last stable offset."""

    name: TopicPartition
    start: int
    stop: int
    size_bytes: int = 0
    """An estimate."""


class SourceUnreadable(Exception):
    def __init__(self, failure: ReadFailure) -> None:
        super().__init__(failure.reason)
        self.failure = failure


@dataclass(slots=True)
class RangeCursor:
    """The state of reading one range."""

    range: SourceRange
    position: int
    """Every committed record below it has been received."""
    expired_to: int = 0
    """The source has deleted the offsets below this one during the read."""
    failure: ReadFailure | None = None
    last_error: str | None = None
    is_finished: bool = False
    chunks: deque[list[Message]] = field(default_factory=deque)

    @property
    def key(self) -> tuple[str, int]:
        return self.range.name.topic, self.range.name.partition


class SourceReader:
    """Reads ranges in the given order, and fetches the next small ones meanwhile. Use it from one thread."""

    def __init__(
        self,
        admin: KafkaAdmin,
        clock: Clock,
        ranges: Iterable[SourceRange],
        *,
        first_only: bool,
        with_aborted: bool = False,
    ) -> None:
        """With *first_only*, each range ends after its first record."""
        self._admin = admin
        self._clock = clock
        self._first_only = first_only
        self._isolation = "read_uncommitted" if with_aborted else "read_committed"
        self._waiting = deque(RangeCursor(item, item.start) for item in ranges)
        self._window: deque[RangeCursor] = deque()
        self._assigned: dict[tuple[str, int], RangeCursor] = {}
        self._consumer: Consumer | None = None
        self._fetch_wait_ms = _FETCH_WAIT_MS
        self._progress_ms = 0
        self._stalls = 0

    def close(self) -> None:
        if self._consumer is not None:
            self._consumer.close()
            self._consumer = None

    def __iter__(self) -> Iterator[RangeCursor]:
        """Yield the cursor of each range, for `read`. Advancing abandons the previous one."""
        while self._window or self._waiting:
            self._extend_window()
            yield self._window[0]
            self._finish([self._window.popleft()])

    def read(self, cursor: RangeCursor) -> Iterator[list[Message]]:
        """Yield the committed records of the current range. Raises SourceUnreadable after those that were read."""
        while cursor.chunks or not cursor.is_finished:
            self._progress_ms = self._clock.monotonic_ms()  # the caller's time is not the source's
            while not cursor.chunks and not cursor.is_finished:
                self._poll()
            if cursor.chunks:
                yield cursor.chunks.popleft()
        if cursor.failure is not None:
            raise SourceUnreadable(cursor.failure)

    def _extend_window(self) -> None:
        """Assign further ranges once half of the window is read, because each assignment interrupts the fetching."""
        ahead = [cursor.range for cursor in self._window]
        if ahead and not _fits(ahead, share=0.5):
            return
        added: dict[tuple[str, int], RangeCursor] = {}
        while self._waiting:
            cursor = self._waiting[0]
            is_free = cursor.key not in self._assigned and cursor.key not in added
            if self._window and not (is_free and _fits([*ahead, cursor.range], share=1)):
                break
            added[cursor.key] = self._waiting.popleft()
            ahead.append(cursor.range)
            self._window.append(cursor)
        if self._stalls >= _MAX_STALLS:
            self._fail(list(added.values()), "not attempted, because the source has stopped returning records")
        elif added:
            self._assign(list(added.values()))

    def _assign(self, cursors: Sequence[RangeCursor]) -> None:
        positions = [confluent_kafka.TopicPartition(*cursor.key, cursor.position) for cursor in cursors]
        self._open().incremental_assign(positions)
        self._assigned |= {cursor.key: cursor for cursor in cursors}

    def _open(self) -> Consumer:
        if self._consumer is None:
            fetch_bytes = _PROBE_BYTES if self._first_only else 2 * MIB
            sizes = {"fetch.wait.max.ms": str(self._fetch_wait_ms), "max.partition.fetch.bytes": str(fetch_bytes)}
            properties = self._admin.properties | _CONSUMER | sizes | {"isolation.level": self._isolation}
            try:
                self._consumer = self._admin.create_client(Consumer, properties)
                self._consumer.list_topics(timeout=self._admin.timeout_s)  # otherwise each topic waits for its leaders
            except KafkaException as error:
                raise self._admin.explain_unavailable(error.args[0]) from error
        return self._consumer

    def _unassign(self, cursors: Iterable[RangeCursor]) -> None:
        if keys := [cursor.key for cursor in cursors if self._assigned.get(cursor.key) is cursor]:
            self._open().incremental_unassign([confluent_kafka.TopicPartition(*key) for key in keys])
            for key in keys:
                del self._assigned[key]

    def _finish(self, cursors: Sequence[RangeCursor]) -> None:
        self._unassign(cursors)
        for cursor in cursors:
            cursor.is_finished = True

    def _fail(self, cursors: Sequence[RangeCursor], reason: str) -> None:
        for cursor in cursors:
            cursor.failure = ReadFailure(cursor.last_error or reason)
        self._finish(cursors)

    def _poll(self) -> None:
        consumer = self._open()
        messages = consumer.consume(_POLL_MESSAGES, 0) or consumer.consume(1, _POLL_S)
        if not messages:
            self._check_positions()
            return
        touched: dict[tuple[str, int], RangeCursor] = {}
        for topic, partition, run in _split_by_partition(messages):
            if (cursor := self._assigned.get((topic, partition))) is not None:
                touched[cursor.key] = cursor
                self._receive(cursor, run)
        self._finish([cursor for cursor in touched.values() if self._is_complete(cursor)])
        self._check_stall()

    def _is_complete(self, cursor: RangeCursor) -> bool:
        return cursor.position >= cursor.range.stop or (self._first_only and bool(cursor.chunks))

    def _receive(self, cursor: RangeCursor, messages: list[Message]) -> None:
        if not any(map(Message.error, messages)):
            self._add_records(cursor, messages)
            return
        for has_error, run in groupby(messages, lambda message: message.error() is not None):
            if not has_error:
                self._add_records(cursor, list(run))
                continue
            for message in run:
                if not cursor.is_finished and not self._is_complete(cursor):
                    self._handle_error(cursor, message)

    def _add_records(self, cursor: RangeCursor, messages: list[Any]) -> None:
        if cursor.is_finished:
            return
        first = bisect_left(messages, cursor.position, key=Message.offset)  # type: ignore[arg-type]
        stop = bisect_left(messages, cursor.range.stop, key=Message.offset)  # type: ignore[arg-type]
        if first < stop:
            cursor.chunks.append(messages[first:stop])
        self._advance(cursor, messages[-1].offset() + 1)

    def _handle_error(self, cursor: RangeCursor, message: Any) -> None:
        error: KafkaError = message.error()
        if error.code() == KafkaError._PARTITION_EOF:  # the position equals the broker's last stable offset
            self._advance(cursor, message.offset())
            return
        cursor.last_error = self._admin.format_error(error)
        if error.code() == KafkaError._AUTO_OFFSET_RESET:
            self._skip_expired(cursor)
        elif error.code() in _FATAL:
            self._fail([cursor], cursor.last_error)

    def _skip_expired(self, cursor: RangeCursor) -> None:
        """Continue at the log start offset, if the source's retention has passed the position."""
        partition = confluent_kafka.TopicPartition(*cursor.key)
        bounds = attempt(self._open().get_watermark_offsets, partition, self._admin.timeout_s)
        if not isinstance(bounds, tuple) or bounds[0] <= cursor.position:
            self._fail([cursor], "the offset is out of range")
            return
        cursor.expired_to = bounds[0]
        self._advance(cursor, bounds[0])
        self._unassign([cursor])
        if not self._is_complete(cursor):
            self._assign([cursor])

    def _advance(self, cursor: RangeCursor, position: int) -> None:
        if position > cursor.position:
            cursor.position = position
            cursor.last_error = None
            self._progress_ms = self._clock.monotonic_ms()
            self._stalls = 0

    def _check_positions(self) -> None:
        """Transaction markers move the position without a message."""
        for item in self._open().position([confluent_kafka.TopicPartition(*key) for key in self._assigned]):
            self._advance(self._assigned[item.topic, item.partition], item.offset)
        self._finish([cursor for cursor in self._assigned.values() if self._is_complete(cursor)])
        self._check_stall()

    def _check_stall(self) -> None:
        stalled_ms = self._clock.monotonic_ms() - self._progress_ms
        cursors = list(self._assigned.values())
        if stalled_ms >= STALL_MS:
            self._stalls += 1
            self._fail(cursors, f"it returned no records for {STALL_MS // 1000} s")
        elif stalled_ms >= _SLOW_MS and self._fetch_wait_ms < _SLOW_FETCH_WAIT_MS and cursors:
            self._fetch_wait_ms = _SLOW_FETCH_WAIT_MS
            self.close()
            self._assign(cursors)


def _fits(ranges: Sequence[SourceRange], *, share: float) -> bool:
    if len(ranges) > share * _AHEAD_RANGES or sum(item.size_bytes for item in ranges) > share * _AHEAD_BYTES:
        return False
    return sum(item.stop - item.start for item in ranges if item.size_bytes) <= share * _AHEAD_OFFSETS


def _split_by_partition(messages: list[Message]) -> Iterator[tuple[Any, Any, list[Message]]]:
    for topic, of_topic in groupby(messages, Message.topic):
        for partition, run in groupby(of_topic, Message.partition):
            yield topic, partition, list(run)


def to_columns(messages: Sequence[Message]) -> RecordColumns:
    """Convert records to the form in which the archive's reader returns them."""
    columns: list[list[Any]] = [
        list(map(Message.offset, messages)),
        list(map(itemgetter(1), map(Message.timestamp, messages))),
        list(map(Message.key, messages)),
        list(map(Message.value, messages)),
        _list_headers(messages),
    ]
    return RecordColumns(*columns)


def _list_headers(messages: Sequence[Message]) -> list[Headers]:
    """Return the headers of each message.

    For a name that is not UTF-8, `Message.headers` sets an exception but also returns a list with a NULL in it.

    A call through `map` turns that into SystemError. A direct or a second call can crash the interpreter.
    """
    found: list[Headers] = []
    remaining: Iterator[Any] = map(Message.headers, messages)
    while len(found) < len(messages):
        try:
            for headers in remaining:
                found.append(tuple(headers) if headers else ())
        except SystemError:
            found.append(UNDECODABLE_HEADERS)
    return found
