"""Click parameter types: paths, partitions, offset ranges, percentages, sizes, durations, times and months."""

import re
from typing import Any

import click

from tierd.base.clock import SystemClock
from tierd.config.times import parse_time_ms
from tierd.config.units import parse_bytes, parse_ms

_PARTITION = re.compile(r"(?P<topic>.+)-(?P<partition>[0-9]{1,10})")
_OFFSETS = re.compile(r"(?P<first>[0-9]{1,18})(-(?P<last>[0-9]{1,18}))?")
_MONTH = re.compile(r"[0-9]{4}-(0[1-9]|1[0-2])")
_URL = re.compile(r"[a-z][a-z0-9+.-]*://|file:|s3:", re.IGNORECASE)


class LocalPathType(click.Path):
    """A path. A URL is rejected, because it would be a valid relative path such as `s3:/bucket`."""

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        if isinstance(value, str) and (scheme := _URL.match(value)):
            remedy = "omit the prefix" if scheme[0].lower().startswith("file:") else "only the bucket is given as a URL"
            self.fail(f"it takes a local path, not a URL ({scheme[0]}...); {remedy}", param, ctx)
        return super().convert(value, param, ctx)


class PartitionType(click.ParamType[tuple[str, int]]):
    """A topic and partition number, such as `orders-0`."""

    name = "partition"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> tuple[str, int]:
        match = _PARTITION.fullmatch(str(value))
        if match is None:
            self.fail(f"{value!r} is not TOPIC-PARTITION, such as orders-0", param, ctx)
        return match["topic"], int(match["partition"])


class PartitionListType(click.ParamType[tuple[int, ...]]):
    """Partition numbers, such as `3` or `0,3`."""

    name = "partitions"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> tuple[int, ...]:
        numbers = [number.strip() for number in str(value).split(",")]
        if not all(re.fullmatch(r"[0-9]{1,10}", number) for number in numbers):
            self.fail(f"{value!r} is not a partition number or a list such as 0,3", param, ctx)
        return tuple(map(int, numbers))


class OffsetRangeType(click.ParamType[tuple[int, int]]):
    """An inclusive offset range, such as `100-199`, as reports print it. It is converted to a half-open range."""

    name = "offsets"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> tuple[int, int]:
        match = _OFFSETS.fullmatch(str(value))
        if match is None or int(match["last"] or match["first"]) < int(match["first"]):
            self.fail(f"{value!r} is not FIRST-LAST, such as 100-199", param, ctx)
        return int(match["first"]), int(match["last"] or match["first"]) + 1


class PercentType(click.ParamType[float]):
    """A percentage, such as `12.5%` or `12.5`."""

    name = "percent"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> float:
        try:
            percent = float(str(value).removesuffix("%"))
        except ValueError:
            percent = 0.0
        if not 0.01 <= percent <= 100:
            self.fail(f"{value!r} is not a percentage from 0.01% to 100%", param, ctx)
        return percent


class SizeType(click.ParamType[int]):
    """A size of at least *minimum* bytes, such as `10GiB` or `1024`."""

    name = "bytes"

    def __init__(self, minimum: int = 0) -> None:
        self._minimum = minimum

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> int:
        try:
            size = parse_bytes(str(value))
        except ValueError as error:
            self.fail(str(error), param, ctx)
        if size < self._minimum:
            self.fail(f"{value} is less than {self._minimum}", param, ctx)
        return size


class DurationType(click.ParamType[int]):
    """A duration, such as `7d`, or a number of milliseconds."""

    name = "duration"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> int:
        if isinstance(value, int):
            return value
        try:
            duration_ms = parse_ms(value)
        except ValueError as error:
            self.fail(str(error), param, ctx)
        if duration_ms < 0:
            self.fail(f"{value} is negative", param, ctx)
        return duration_ms


class GivenTime(int):
    """Epoch milliseconds with the text that the user wrote, by which a repeated command recognizes a relative time."""

    text = ""


class TimeType(click.ParamType[int]):
    """A time in ISO 8601 or epoch milliseconds, or an age such as `2h`. It is converted to epoch milliseconds."""

    name = "time"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> int:
        try:
            time = GivenTime(parse_time_ms(str(value), SystemClock().now_ms()))
        except ValueError as error:
            self.fail(f"{value!r}: {error}", param, ctx)
        time.text = str(value).strip()
        return time


class MonthType(click.ParamType[str]):
    """A calendar month, such as `2026-12`."""

    name = "month"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> str:
        if _MONTH.fullmatch(str(value)) is None:
            self.fail(f"{value!r} is not a month, such as 2026-12", param, ctx)
        return str(value)
