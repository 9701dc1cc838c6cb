"""The filters that select records of a topic. No I/O."""

from dataclasses import dataclass

from tierd.archive.records.value_pattern import ValuePattern
from tierd.base.clock import format_timestamp
from tierd.base.errors import UsageError


@dataclass(frozen=True, slots=True, kw_only=True)
class Selection:
    """A record is selected if it passes every filter. Ranges are half-open, and None means no bound."""

    partitions: tuple[int, ...] | None = None
    since_ms: int | None = None
    until_ms: int | None = None
    from_offset: int | None = None
    to_offset: int | None = None
    key: bytes | None = None
    headers: tuple[tuple[bytes, bytes], ...] = ()
    """A record must have a header with each of these names and values."""
    grep: str | None = None
    """A regular expression in RE2 syntax that must match a part of the value."""
    limit: int | None = None
    """The number of records in all partitions together."""
    read_committed: bool = True
    max_lateness_ms: int | None = None
    """Ends a partition after the first data batch with a timestamp this far past `until_ms`."""
    where: str | None = None
    """A JMESPath expression that must be true for the record."""
    latest_per_key: bool = False
    """Selects only the last record of each key in the ranges, unless it is a tombstone. The other filters follow."""
    decoding: tuple[str, ...] = ()
    """The options with which `where` and `latest_per_key` see decoded records. Empty if they see the stored bytes."""

    def __post_init__(self) -> None:
        """Raise UsageError for a negative or reversed range, an invalid expression, or filters that conflict."""
        numbers = {
            "partition": min(self.partitions or (0,)),
            "start offset": self.from_offset,
            "end offset": self.to_offset,
            "limit": self.limit,
            "maximum lateness": self.max_lateness_ms,
        }
        for name, number in numbers.items():
            if number is not None and number < 0:
                raise UsageError(f"the {name} must not be negative, got {number}")
        ranges = (("time", self.since_ms, self.until_ms), ("offset", self.from_offset, self.to_offset))
        for name, start, stop in ranges:
            if start is not None and stop is not None and stop < start:
                first, last = map(format_timestamp if name == "time" else str, (start, stop))
                raise UsageError(f"the {name} range ends at {last}, before its start at {first}: swap the bounds")
        if self.max_lateness_ms is not None and self.until_ms is None:
            raise UsageError("a maximum lateness requires an end time (--until)")
        if self.grep is not None:
            ValuePattern(self.grep)
        self.check_where(is_decoded=True)
        if self.latest_per_key and not self.read_committed:
            raise UsageError("--latest-per-key gives the committed state, so it cannot be used with read_uncommitted")

    def check_where(self, *, is_decoded: bool) -> None:
        """Raise UsageError for an invalid expression. Only decoded records have the fields about their schemas."""
        if self.where is not None:
            from tierd.archive.records.where_expression import WhereExpression  # slow to import

            WhereExpression(self.where, is_decoded=is_decoded)

    def select_partitions(self, count: int) -> list[int]:
        """Return the selected ones among the *count* partitions of a topic, ascending."""
        return list(range(count)) if self.partitions is None else sorted({n for n in self.partitions if n < count})

    @property
    def filters_contents(self) -> bool:
        """Whether the key, headers or value of a record can exclude it."""
        has_expression = self.grep is not None or self.where is not None
        return self.key is not None or bool(self.headers) or has_expression or self.latest_per_key

    @property
    def horizon_ms(self) -> int | None:
        """The timestamp after whose first occurrence a partition has no selected record, or None if there is none."""
        if self.until_ms is None or self.max_lateness_ms is None:
            return None
        return self.until_ms + self.max_lateness_ms
