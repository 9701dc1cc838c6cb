"""Describes deleted records whose objects still exist, and until when they do. No I/O."""

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass

from tierd.base.clock import format_timestamp
from tierd.base.offset_ranges import covers
from tierd.base.text import counted, format_topic_command
from tierd.config.topic_definitions import TopicConfigError, check_overrides
from tierd.config.topic_settings import DAY_MS
from tierd.reader.catalog.remote_segment import RemoteSegment
from tierd.reader.inventory.head_summary import HeadSummary
from tierd.remote.format.topic_files import TopicFile

_DELAY = "tierd.delete.delay.ms"
_MAX_LISTED_PARTITIONS = 3


@dataclass(frozen=True, slots=True, order=True)
class Deadline:
    """The time from which tierd deletes objects."""

    time_ms: int
    is_estimate: bool = False
    """Whether the bucket does not record it, because an earlier release deleted the data."""

    def __str__(self) -> str:
        return f"{'about ' if self.is_estimate else ''}{format_timestamp(self.time_ms)}"


@dataclass(frozen=True, slots=True, kw_only=True)
class DeletedRange:
    """Offsets [start, stop) of a partition that are deleted, but still have objects."""

    partition: int
    start: int
    stop: int
    size_bytes: int
    """The size of their segments."""
    deadline: Deadline | None
    """Of the segment that is deleted first. None if each is kept, or stays with its live records."""
    last_deadline: Deadline | None
    """Of the segment that is deleted last."""
    kept_from: int | None = None
    """The first offset whose delete is cancelled, or whose objects were put back."""


@dataclass(frozen=True, slots=True)
class DeletedSegments:
    """The segments that have the deleted offsets [start, stop) of a partition, each with its deadline."""

    partition: int
    start: int = 0
    stop: int = 0
    segments: Sequence[tuple[RemoteSegment, Deadline | None]] = ()

    def select(
        self, may_match: Callable[[RemoteSegment], bool] = lambda _: True, start: int = 0, stop: int | None = None
    ) -> DeletedRange | None:
        """Return the part that is in the offsets [start, stop) and in segments that *may_match*, if there is any."""
        start, stop = max(start, self.start), self.stop if stop is None else min(stop, self.stop)
        found = [
            (segment, deadline)
            for segment, deadline in self.segments
            if max(start, segment.base) < min(stop, segment.next_base) and may_match(segment)
        ]
        if not found:
            return None
        deadlines = [deadline for _, deadline in found if deadline is not None]
        kept = (max(start, item.base) for item, deadline in found if deadline is None and item.next_base <= self.stop)
        return DeletedRange(
            partition=self.partition,
            start=max(start, found[0][0].base),
            stop=min(stop, found[-1][0].next_base),
            size_bytes=sum(segment.size_bytes for segment, _ in found),
            deadline=min(deadlines, default=None),
            last_deadline=max(deadlines, default=None),
            kept_from=next(kept, None),
        )


def topic_deadline(tombstone: TopicFile) -> Deadline:
    if tombstone.delete_due_ms is not None:
        return Deadline(tombstone.delete_due_ms)
    return Deadline((tombstone.deleted_ms or 0) + _assumed_delay_ms(tombstone.config), is_estimate=True)


def segment_deadlines(
    segments: Sequence[RemoteSegment], head: HeadSummary, config: Mapping[str, str], tombstone: TopicFile | None
) -> Iterator[Deadline | None]:
    """Yield the deadline of each segment, or None if it has live records, is kept, or was put back."""
    of_topic = None if tombstone is None else topic_deadline(tombstone)
    estimate = Deadline(head.updated_ms + _assumed_delay_ms(config), is_estimate=True)
    for segment in segments:
        if segment.next_base > head.stored_from or not covers(head.spans, segment.base, segment.next_base):
            yield of_topic
            continue
        recorded = (Deadline(item.due_ms) for item in head.pending_deletes if segment.next_base <= item.stop)
        own = next(recorded, estimate)
        yield min(own, of_topic or own)


def _assumed_delay_ms(config: Mapping[str, str]) -> int:
    """A topic file has only the topic's explicit settings, not those of tierd.toml."""
    try:
        return int(check_overrides({_DELAY: config[_DELAY]})[_DELAY])
    except KeyError, ValueError, TopicConfigError:
        return DAY_MS


def describe_deadline(ranges: Sequence[DeletedRange], now_ms: int) -> str:
    """Return a phrase such as `recoverable until TIME`."""
    first = min((item.deadline for item in ranges if item.deadline is not None), default=None)
    last = max((item.last_deadline for item in ranges if item.last_deadline is not None), default=None)
    has_kept = any(item.kept_from is not None for item in ranges)
    if first is None or last is None:
        return (
            "recoverable, with no delete pending"
            if has_kept
            else "recoverable until the rest of their segment is deleted"
        )
    if has_kept:
        return f"recoverable; some are due for removal from {first}, and the others have no delete pending"
    newest = "" if str(first) == str(last) or last.time_ms <= now_ms else f" (the newest until {last})"
    if first.time_ms <= now_ms:
        return f"still recoverable, but due for removal since {first}{newest}"
    return f"recoverable until {first}{newest}"


def describe_deleted_records(topic: str, ranges: Sequence[DeletedRange], now_ms: int) -> Iterator[str]:
    """Yield a sentence for each range, or one for all if they are many."""
    if len(ranges) > _MAX_LISTED_PARTITIONS:
        offsets = counted(sum(item.stop - item.start for item in ranges), "offset")
        where = f"in {counted(len(ranges), 'partition')} ({format_topic_command('ls', topic)} lists them)"
        yield f"topic {topic}: {offsets} {where} are deleted, {describe_deadline(ranges, now_ms)}"
        return
    for item in ranges:
        offsets = f"offsets {item.start} to {item.stop - 1} are"
        offsets = f"offset {item.start} is" if item.stop == item.start + 1 else offsets
        yield f"{topic}-{item.partition}: {offsets} deleted, {describe_deadline([item], now_ms)}"


def describe_deleted_topic(tombstone: TopicFile, ranges: Sequence[DeletedRange], now_ms: int) -> str:
    """Return a phrase such as `was deleted at TIME and is recoverable until TIME`."""
    state = f"is {describe_deadline(ranges, now_ms)}" if ranges else "the bucket has none of its records"
    return f"was deleted at {format_timestamp(tombstone.deleted_ms or 0)} and {state}"
