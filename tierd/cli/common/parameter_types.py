"""The types of all command-line parameters. Each delegates to the parser in `tierd.config` that settings use too."""

import math
import os
import re
from abc import abstractmethod
from base64 import b64decode
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import replace
from enum import Enum
from fractions import Fraction
from pathlib import Path
from typing import Any

import click

from tierd.base.clock import SystemClock
from tierd.config.location_types import Addresses, HostPort
from tierd.config.problems import quote_value
from tierd.config.times import parse_time_ms
from tierd.config.units import (
    normalize,
    parse_byte_rate,
    parse_bytes,
    parse_choice,
    parse_integer,
    parse_list,
    parse_ms,
    parse_percent,
    parse_rate,
    show_ms,
)
from tierd.config.urls import URL_SCHEME, parse_bucket_url, parse_path, split_paths
from tierd.config.value_types import LONG_MAX, UNLIMITED_WORDS

_PARTITION = re.compile(r"(?P<topic>.+)[-:/](?P<partition>[0-9]{1,10})")
_OFFSETS = re.compile(r"(?P<first>[0-9_]+)( ?(-|to) ?(?P<last>[0-9_]+))?")
_MONTH = re.compile(r"([0-9]{4})[-/](0?[1-9]|1[0-2])")
_MAX_SHOWN_CHARS = 80


def parse_base64(text: str) -> bytes:
    """Accept both alphabets, with or without padding. Raises ValueError."""
    digits = text.rstrip("=")
    return b64decode(digits + "=" * (-len(digits) % 4), altchars=b"-_", validate=True)


class ParsedType[T](click.ParamType[T]):
    """The base of the types that have a parser. The ValueError of `parse` becomes a usage error with the value."""

    @abstractmethod
    def parse(self, text: str) -> T: ...

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> T:
        try:
            return self.parse(str(value))
        except ValueError as error:
            separator = " " if str(error).startswith("is ") else ": "
            self.fail(f"{_show(value)}{separator}{error}", param, ctx)


class LocalPathType(click.Path):
    """A path, with `~` expanded. An empty path and a URL are rejected."""

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        try:
            path = parse_path(value, Path()) if isinstance(value, str) else value
        except ValueError as error:
            self.fail(str(error), param, ctx)
        return super().convert(path, param, ctx)


class PathOrBucketType(LocalPathType):
    """A path or a bucket URL. A `file:` URL is the same as its path, and a prefix is a folder."""

    def __init__(self) -> None:
        super().__init__(path_type=Path, readable=False)

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        if not URL_SCHEME.match(value) or os.path.lexists(value):
            return super().convert(value, param, ctx)
        try:
            location = parse_bucket_url(value)
        except ValueError as error:
            self.fail(f"{error}; the target is a directory, s3://BUCKET/PREFIX/ or az://CONTAINER/PREFIX/", param, ctx)
        if location.scheme == "file":
            return Path(os.path.expanduser(location.bucket))
        return replace(location, prefix=location.prefix and f"{location.prefix.removesuffix('/')}/")


class PathListType(click.ParamType[tuple[Path, ...]]):
    """One path or a list of paths, each of *item_type*. Repeatable options use `flatten` as their callback."""

    name = "paths"

    def __init__(self, item_type: LocalPathType) -> None:
        self._item_type = item_type

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> tuple[Path, ...]:
        try:
            paths = split_paths(str(value), Path()) or [""]
        except ValueError as error:
            self.fail(str(error), param, ctx)
        return tuple(self._item_type.convert(path, param, ctx) for path in paths)

    def shell_complete(self, ctx: click.Context, param: click.Parameter, incomplete: str) -> list[Any]:
        return self._item_type.shell_complete(ctx, param, incomplete)


class ChoiceType(ParsedType[Any]):
    """One of *choices* in any letter case. They are words, or the members of an enumeration whose values are words."""

    name = "choice"

    def __init__(self, choices: Iterable[str | Enum]) -> None:
        self._by_word = {str(choice.value if isinstance(choice, Enum) else choice): choice for choice in choices}

    def parse(self, text: str) -> Any:
        return self._by_word[parse_choice(text, tuple(self._by_word))]

    def get_metavar(self, param: click.Parameter, ctx: click.Context) -> str:
        return f"[{'|'.join(self._by_word)}]"

    def get_missing_message(self, param: click.Parameter, ctx: click.Context | None) -> str:
        return f"Choose from: {', '.join(self._by_word)}"

    def shell_complete(self, ctx: click.Context, param: click.Parameter, incomplete: str) -> list[Any]:
        return click.Choice(tuple(self._by_word)).shell_complete(ctx, param, incomplete)


class ListType(ParsedType[tuple[Any, ...]]):
    """A list such as `a,b*` or `["a", "b*"]`, of names and patterns or of *item_type*.

    Repeatable options use `flatten` as their callback.
    """

    name = "list"

    def __init__(self, item_type: ParsedType[Any] | None = None) -> None:
        self._item_type = item_type

    def parse(self, text: str) -> tuple[Any, ...]:
        items = parse_list(text, patterns=self._item_type is None)
        if not items:  # an unset shell variable must not select everything
            raise ValueError("the list is empty")
        return tuple(items if self._item_type is None else map(self._item_type.parse, items))

    def get_metavar(self, param: click.Parameter, ctx: click.Context) -> str | None:
        return None if self._item_type is None else self._item_type.get_metavar(param, ctx)


def flatten[T](_context: click.Context, _option: click.Parameter, groups: Iterable[Iterable[T]]) -> tuple[T, ...]:
    """The callback that joins the lists of a repeated option."""
    return tuple(item for group in groups for item in group)


class IntegerType(ParsedType[int]):
    """A whole number in [minimum, maximum]."""

    name = "integer"

    def __init__(self, minimum: int = 0, maximum: int = LONG_MAX) -> None:
        self._minimum, self._maximum = minimum, maximum

    def parse(self, text: str) -> int:
        number = self._parse_unchecked(text)
        if number < self._minimum:
            raise ValueError(f"is less than {self._show(self._minimum)}" if self._minimum else "is negative")
        if number > self._maximum:
            raise ValueError(f"is more than {self._show(self._maximum)}")
        return number

    def _parse_unchecked(self, text: str) -> int:
        return parse_integer(text)

    def _show(self, bound: int) -> str:
        return str(bound)


class SizeType(IntegerType):
    """A size in bytes, such as `10GiB` or `1024`."""

    name = "bytes"

    def _parse_unchecked(self, text: str) -> int:
        return parse_bytes(text)


class ByteRateType(IntegerType):
    """Bytes per *per* (a duration unit), such as `10MiB` or `10MiB/s`."""

    name = "rate"

    def __init__(self, minimum: int = 0, *, per: str = "s") -> None:
        super().__init__(minimum)
        self._per = per

    def _parse_unchecked(self, text: str) -> int:
        return parse_byte_rate(text, self._per)


class DurationType(IntegerType):
    """A duration, such as `7d`, converted to milliseconds. A plain number is in *plain_unit*."""

    name = "duration"

    def __init__(self, minimum: int = 0, maximum: int = LONG_MAX, *, plain_unit: str = "ms") -> None:
        super().__init__(minimum, maximum)
        self._plain_unit = plain_unit

    def _parse_unchecked(self, text: str) -> int:
        return parse_ms(text, self._plain_unit)

    def _show(self, bound: int) -> str:
        return show_ms(bound)


class DaysType(IntegerType):
    """A whole number of days, such as `7` or `2w`."""

    name = "days"

    def _parse_unchecked(self, text: str) -> int:
        days, rest = divmod(parse_ms(text, "d"), parse_ms("1d"))
        if rest:
            raise ValueError("expected a whole number of days")
        return days


class RateType(ParsedType[float]):
    """A positive number of events per second, such as `100` or `600/min`."""

    name = "rate"

    def parse(self, text: str) -> float:
        if normalize(text).lower() in UNLIMITED_WORDS:
            return math.inf
        rate = parse_rate(text)
        if rate < Fraction(1, 1000):
            raise ValueError("must be at least 0.001 per second")
        return float(min(rate, Fraction(LONG_MAX)))


class PercentType(ParsedType[float]):
    """A percentage, such as `12.5%` or `12.5`."""

    name = "percent"

    def parse(self, text: str) -> float:
        with suppress(ValueError):
            if Fraction(1, 100) <= (percent := parse_percent(text)) <= 100:
                return float(percent)
        raise ValueError("is not a percentage from 0.01% to 100%, such as 0.5%")


class BrokerListType(ParsedType[tuple[HostPort, ...]]):
    """The addresses of Kafka brokers, with port 9092 as the default."""

    name = "brokers"

    def parse(self, text: str) -> tuple[HostPort, ...]:
        if not (brokers := Addresses(default_port=9092).read(text)):
            raise ValueError("expected HOST:PORT, or several separated by commas")
        return brokers


class TopicOrPartitionType(ParsedType[tuple[str, tuple[str, int] | None]]):
    """A topic, or a partition such as `orders-0` or `orders:0`.

    `logs-7` can be either, so the result is the name and the partition that it may mean.
    """

    name = "topic or partition"

    def parse(self, text: str) -> tuple[str, tuple[str, int] | None]:
        match = _PARTITION.fullmatch(name := normalize(text))
        return name, None if match is None else (match["topic"], int(match["partition"]))


class PartitionListType(ParsedType[tuple[int, ...]]):
    """Partition numbers, such as `3` or `0,3`."""

    name = "partitions"

    def parse(self, text: str) -> tuple[int, ...]:
        numbers = parse_list(text)
        if not numbers or not all(re.fullmatch(r"[0-9]{1,10}", number) for number in numbers):
            raise ValueError("is not a partition number or a list such as 0,3")
        return tuple(map(int, numbers))


class OffsetRangeType(ParsedType[tuple[int, int]]):
    """An inclusive offset range, such as `100-199`, as reports print it. It is converted to a half-open range."""

    name = "offsets"

    def parse(self, text: str) -> tuple[int, int]:
        if match := _OFFSETS.fullmatch(normalize(text)):
            first, last = parse_integer(match["first"]), parse_integer(match["last"] or match["first"])
            if first <= last < LONG_MAX:
                return first, last + 1
        raise ValueError("is not FIRST-LAST, such as 100-199")


class GivenTime(int):
    """Epoch milliseconds with the text that the user wrote, by which a repeated command recognizes a relative time."""

    text = ""


class TimeType(ParsedType[int]):
    """A time, converted to epoch milliseconds. With *relative*, it may also be an age such as `2h`."""

    name = "time"

    def __init__(self, *, relative: bool = True) -> None:
        self._relative = relative

    def parse(self, text: str) -> int:
        time = GivenTime(parse_time_ms(text, SystemClock().now_ms() if self._relative else None))
        time.text = text.strip()
        return time


class MonthType(ParsedType[str]):
    """A calendar month, such as `2026-12`."""

    name = "month"

    def parse(self, text: str) -> str:
        match = _MONTH.fullmatch(normalize(text))
        if match is None:
            raise ValueError("is not a month, such as 2026-12")
        return f"{match[1]}-{match[2]:0>2}"


def _show(value: object) -> str:
    """Quote a value for a message: without the credentials of a URL, escaped, and shortened."""
    text = quote_value(str(value))[1:-1]
    return repr(text if len(text) <= _MAX_SHOWN_CHARS else f"{text[:_MAX_SHOWN_CHARS]}...")
