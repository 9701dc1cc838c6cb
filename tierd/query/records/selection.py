"""The filters that select records of a topic. No I/O."""

import re
from collections.abc import Sequence
from dataclasses import dataclass

from tierd.base.clock import format_timestamp
from tierd.base.errors import UsageError
from tierd.base.text import printable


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
            from tierd.query.records.where_filter import WhereExpression  # slow to import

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


# --- The regular expression of `--grep`. No I/O.
_SPECIAL = re.compile(r"[][\\.+*?(){}|^$]")
_NEEDS_WHOLE_VALUE = re.compile(r"\\[Az]|\(\?[a-zA-Z]*-")
"""Anchors that do not match at a line break, and flags that may turn off multi-line mode."""
_GROUP_VALUES = 32
_SHOWN_CHARS = 200


class ValuePattern:
    """An RE2 expression that is searched in the bytes of values. Thread-safe."""

    def __init__(self, text: str) -> None:
        """Raises UsageError."""
        import re2

        options = re2.Options()
        options.log_errors, options.never_capture = False, True
        pattern = text.encode("utf-8", "surrogateescape")
        try:
            self._search = re2.compile(pattern, options).search
            self._search_lines = re2.compile(
                b"" if _NEEDS_WHOLE_VALUE.search(text) else b"(?m)" + pattern, options
            ).search
        except re2.error as error:
            reason = error.args[0].decode(errors="replace") if isinstance(error.args[0], bytes) else error.args[0]
            shown, reason = printable(text, _SHOWN_CHARS), printable(reason, _SHOWN_CHARS)
            raise UsageError(f"invalid regular expression '{shown}' (the syntax is RE2's): {reason}") from None
        self.substring = pattern if pattern and not _SPECIAL.search(text) else None
        """Set if the expression matches only these bytes."""

    def find(self, values: Sequence[bytes | None]) -> list[int]:
        """Return the indexes of the values that match. Null never matches.

        A call of RE2 costs more than searching a typical value. Groups of values are therefore searched first as lines
        of one text, which matches if any of them does.
        """
        found: list[int] = []
        for start in range(0, len(values), _GROUP_VALUES):
            group = values[start : start + _GROUP_VALUES]
            if self._search_lines(b"\n".join([value or b"" for value in group])):
                found += [at for at, value in enumerate(group, start) if value is not None and self._search(value)]
        return found
