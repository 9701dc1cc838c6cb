"""What a recovery has taken from the write-ahead log. No I/O. The field names are JSON keys."""

from collections.abc import Iterator
from dataclasses import dataclass

from tierd.base.clock import format_timestamp
from tierd.base.offset_ranges import Span, subtract
from tierd.base.text import counted


@dataclass(frozen=True, slots=True, kw_only=True)
class WalPartition:
    """The WAL continues the partition's segments with offsets [start, stop)."""

    topic: str
    topic_id: str
    partition: int
    start: int
    stop: int
    bytes: int
    filled: tuple[Span, ...] = ()
    """The earlier offsets whose segments are missing, and that the WAL has."""
    lost: tuple[Span, ...]
    unlogged: Span | None
    """Offsets that existed at the cut, but had not reached the bucket."""


@dataclass(frozen=True, slots=True, kw_only=True)
class WalReport:
    """A report of what a recovery has taken from the write-ahead log.

    It covers the selected topics, before any limit such as `--until` applies.
    """

    cut_ms: int | None
    partitions: tuple[WalPartition, ...]
    warnings: tuple[str, ...]
    failures: tuple[str, ...]
    """Why the result is incomplete, other than lost offsets. Those are gaps, which every reader reports."""

    def describe(self) -> str:
        added = [item for item in self.partitions if item.bytes]
        spans = (span for item in added for span in subtract([*item.filled, (item.start, item.stop)], item.lost))
        offsets = sum(stop - start for start, stop in spans)
        content = f"{counted(offsets, 'offset')} of {counted(len(added), 'partition')}" if added else "no records"
        time = "an unknown time" if self.cut_ms is None else format_timestamp(self.cut_ms)
        return f"the write-ahead log adds {content} to the segments; it was last written at {time}"

    def lines(self) -> Iterator[str]:
        if self.cut_ms is not None:
            yield self.describe()
        yield from (f"WARNING: {text}" for text in self.warnings)
        yield from (f"FAILURE: {text}" for text in self.failures)
