"""Reads the source's topics, offsets, groups and records with librdkafka."""

import time
import warnings
from bisect import bisect_left
from collections import deque
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import closing
from dataclasses import dataclass, field
from functools import partial
from itertools import groupby
from operator import itemgetter
from typing import Any

import confluent_kafka
from confluent_kafka import Consumer, IsolationLevel, KafkaError, KafkaException, Message
from confluent_kafka.admin import OffsetSpec

from tierd.base.clock import Clock
from tierd.base.ids import NO_ID, TopicPartition, Uuid
from tierd.checks.source.inputs import UNDECODABLE_HEADERS, ReadFailure, SourceGroup, SourceLog, SourceTopic
from tierd.config.topic_settings import MIB
from tierd.kafka_client.admin import DENIED, KafkaAdmin, attempt, omit_errors
from tierd.kafka_client.cluster_requests import NO_START_OFFSET, SHARE, ClusterRequests, GroupListing
from tierd.kafka_client.group_offset_client import GroupOffsetClient, GroupResult
from tierd.kafka_client.source_cluster import RequestFailed
from tierd.storage.format.record_columns import Headers, RecordColumns

# --- Reads the topics, offsets and groups of the source with librdkafka's admin client. Blocking. It changes nothing.
_ATTEMPTS = 3
_RETRY_S = 0.5
_GROUP_BATCH = 250
_NOT_CLASSIC = "Dead"
"""The state that DescribeGroups reports for a group of any protocol but the classic one."""


class SourceCluster:
    """Every method raises ClusterUnavailable if the cluster as a whole does not respond."""

    def __init__(self, admin: KafkaAdmin) -> None:
        self.admin = admin
        self.requests = ClusterRequests(admin.properties, admin.timeout_s)

    def list_topics(self) -> tuple[str | None, list[str]]:
        """Return the cluster id, and the names of the topics that the user may describe."""
        metadata = self._call(self.admin.fetch_metadata)
        return metadata.cluster_id, sorted(metadata.topics)

    def read_topics(self, names: Collection[str]) -> dict[str, SourceTopic | ReadFailure]:
        """Describe the topics, except those that no longer exist."""
        described = self._query(self.admin.describe_topics, names)
        topics = {name: topic for name, topic in described.items() if not isinstance(topic, KafkaError)}
        configs = self._query(self.admin.describe_configs, topics)
        logs = self._read_logs([TopicPartition(name, n) for name in topics for n in range(topics[name].partitions)])
        found: dict[str, SourceTopic | ReadFailure] = {}
        for name, topic in described.items():
            if isinstance(topic, KafkaError):
                if topic.code() != KafkaError.UNKNOWN_TOPIC_OR_PART:
                    found[name] = self._to_failure(topic)
                continue
            config = configs[name]
            policy = None if isinstance(config, KafkaError) else config.get("cleanup.policy")
            found[name] = SourceTopic(
                name=name,
                topic_id=None if topic.id == NO_ID else topic.id,
                cleanup_policy=None if policy is None else policy.value,
                logs=[logs[TopicPartition(name, number)] for number in range(topic.partitions)],
            )
        return found

    def find_replaced(self, topic_ids: Mapping[str, Uuid | None]) -> set[str]:
        """Return the names of the topics that have been deleted, and possibly created again."""
        replaced = set()
        for name, topic in self._query(self.admin.describe_topics, topic_ids).items():
            if isinstance(topic, KafkaError):
                is_replaced = topic.code() == KafkaError.UNKNOWN_TOPIC_OR_PART
            else:
                is_replaced = topic.id != (topic_ids[name] or NO_ID)
            if is_replaced:
                replaced.add(name)
        return replaced

    def read_first_timestamps(self, partitions: Collection[TopicPartition]) -> dict[TopicPartition, int]:
        """Return the timestamp of the first record of each partition that has one and responds."""
        if not partitions:
            return {}
        found = omit_errors(self.admin.list_offsets(partitions, partial(OffsetSpec.for_timestamp, 0)))
        return {name: first.timestamp for name, first in found.items() if first.timestamp >= 0}

    def read_groups(self) -> tuple[list[SourceGroup], list[str]]:
        """Return the groups of all protocols, and the errors that may hide further ones."""
        client, errors = self.admin.open(), list[str]()
        others = self._list_non_classic_groups(errors)
        listing = self._call(lambda: client.list_consumer_groups(request_timeout=self.admin.timeout_s).result())
        errors += [self.admin.format_error(error) for error in listing.errors if error.code() not in DENIED]
        consumers = {group.group_id for group in listing.valid}
        others = set() if errors else others - consumers
        if others:  # a consumer group that was deleted between the two listings is not in a third
            others &= self._list_non_classic_groups(errors)
        names = sorted(filter(None, consumers | others))  # librdkafka cannot query the empty group id
        results: dict[str, GroupResult] = {}
        with closing(GroupOffsetClient(self.admin.properties, self.admin.timeout_s)) as offsets:
            for start in range(0, len(names), _GROUP_BATCH):
                results |= self._query(offsets.fetch, names[start : start + _GROUP_BATCH])
        groups = [
            SourceGroup(name=name, is_consumer_group=name in consumers, offsets=self._to_offsets(results[name]))
            for name in names
        ]
        shares = self._read_share_groups({group.name for group in groups if group.name in others and not group.offsets})
        return [shares.get(group.name, group) for group in groups], errors

    def _read_share_groups(self, candidates: set[str]) -> dict[str, SourceGroup]:
        """Return the share groups among *candidates*. If their types are unknown, return each with that failure."""
        try:
            listing = self.requests.list_groups() if candidates else GroupListing({})
            if listing.failures:
                raise listing.failures[0]
            names = candidates & listing.select(SHARE)
            results = self.requests.describe_share_offsets(names) if names else {}
        except RequestFailed as failure:
            results = dict.fromkeys(candidates, failure)
        return {
            name: SourceGroup(name=name, is_consumer_group=False, is_share_group=True, offsets=_to_starts(result))
            for name, result in results.items()
        }

    def _list_non_classic_groups(self, errors: list[str]) -> set[str]:
        """List the groups that do not use the classic protocol.

        Only the deprecated `list_groups` includes the groups of the Streams and share protocols.
        """
        try:
            with warnings.catch_warnings(action="ignore", category=DeprecationWarning):
                groups = self.admin.open().list_groups(timeout=self.admin.timeout_s)
        except KafkaException as error:
            if error.args[0].code() == KafkaError._UNSUPPORTED_FEATURE:  # MSK Serverless lacks version 0
                return self._list_all_groups(errors)
            errors.append(self.admin.format_error(error.args[0]))
            return set()
        return {str(group.id) for group in groups if group.state == _NOT_CLASSIC}

    def _list_all_groups(self, errors: list[str]) -> set[str]:
        try:
            listing = self.requests.list_groups()
        except RequestFailed as failure:
            errors.append(str(failure))
            return set()
        errors += map(str, listing.failures)
        return set(listing.groups)

    def _to_offsets(self, result: GroupResult) -> Mapping[TopicPartition, int] | ReadFailure:
        if isinstance(result, KafkaError):
            return {} if result.code() == KafkaError.GROUP_ID_NOT_FOUND else self._to_failure(result)
        if (error := next((entry.error for entry in result if entry.error is not None), None)) is not None:
            return self._to_failure(error)
        return {TopicPartition(entry.topic, entry.partition): entry.offset for entry in result if entry.offset >= 0}

    def _read_logs(self, names: Collection[TopicPartition]) -> dict[TopicPartition, SourceLog | ReadFailure]:
        return {
            name: self._to_failure(log) if isinstance(log, KafkaError) else log
            for name, log in self._query(self._list_bounds, names).items()
        }

    def _list_bounds(self, names: Collection[TopicPartition]) -> dict[TopicPartition, SourceLog | KafkaError]:
        """The offsets are queried in ascending order, so that they stay in order while the log grows.

        The last stable offset is then queried again. Only a transaction keeps it below an earlier high watermark.
        """
        offsets: dict[TopicPartition, list[int]] = {name: [] for name in names}
        found: dict[TopicPartition, SourceLog | KafkaError] = {}
        for spec, isolation in (
            (OffsetSpec.earliest, IsolationLevel.READ_UNCOMMITTED),
            (OffsetSpec.latest, IsolationLevel.READ_COMMITTED),
            (OffsetSpec.latest, IsolationLevel.READ_UNCOMMITTED),
            (OffsetSpec.latest, IsolationLevel.READ_COMMITTED),
        ):
            for name, result in self.admin.list_offsets(list(offsets), spec, isolation).items():
                if isinstance(result, KafkaError) or result.offset < 0:
                    found[name] = result if isinstance(result, KafkaError) else KafkaError(KafkaError._NO_OFFSET)
                    del offsets[name]
                else:
                    offsets[name].append(result.offset)
        for name, (start, stable, stop, later_stable) in offsets.items():
            found[name] = SourceLog(start, stable, stop, has_open_transaction=stable == later_stable < stop)
        return found

    def _query[Key, Value](
        self, query: Callable[[Collection[Key]], Mapping[Key, Value | KafkaError]], keys: Iterable[Key]
    ) -> dict[Key, Value | KafkaError]:
        """Repeat the query for the keys that have failed, because a leader or a coordinator may have moved."""
        found: dict[Key, Value | KafkaError] = {}
        remaining = list(keys)
        for number in range(_ATTEMPTS):
            if not remaining:
                break
            if number:
                time.sleep(_RETRY_S * number)
                self._call(self.admin.fetch_metadata)
            found |= self._call(partial(query, remaining))
            remaining = [key for key in remaining if _may_succeed_later(found[key])]
        return found

    def _call[Value](self, request: Callable[[], Value]) -> Value:
        try:
            return request()
        except KafkaException as error:
            raise self.admin.explain_unavailable(error.args[0]) from error

    def _to_failure(self, error: KafkaError) -> ReadFailure:
        return ReadFailure(self.admin.format_error(error))


def _may_succeed_later(result: object) -> bool:
    return isinstance(result, KafkaError) and result.code() not in DENIED


def _to_starts(result: Mapping[TopicPartition, int] | RequestFailed) -> Mapping[TopicPartition, int] | ReadFailure:
    if isinstance(result, RequestFailed):
        return ReadFailure(str(result))
    return {name: offset for name, offset in result.items() if offset != NO_START_OFFSET}


# --- Reads ranges of committed records from the source with an ordinary librdkafka consumer. Blocking.
# It joins no group and commits nothing. A range ends only when the consumer's position has passed it: a poll without
# records is no evidence, because a broker also responds like that while its tiered storage is slow.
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
