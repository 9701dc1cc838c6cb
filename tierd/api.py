"""The Python API for reading an archive without a broker (docs/read/reading.md).

Its entry point is `tierd.open_archive`.
"""

import json
import logging
import os
import weakref
from collections.abc import Callable, Generator, Iterable, Mapping, Sequence
from contextlib import ExitStack, closing
from datetime import datetime, timedelta
from itertools import repeat
from pathlib import Path
from types import UnionType
from typing import TYPE_CHECKING, Any, Literal, NamedTuple, Self

from tierd.base.clock import SystemClock
from tierd.base.errors import UsageError
from tierd.config.command_line import CommandLineOptions
from tierd.config.load import load_for_reading
from tierd.config.model import Settings
from tierd.config.times import parse_time_ms
from tierd.query.archive_reader import ArchiveReader
from tierd.query.listing import OffsetGap, PartitionInfo, TopicInfo, WalSource
from tierd.query.records.events import MissingCause, MissingRecords, MissingRecordsError
from tierd.query.records.not_covered import NotCovered, NotCoveredKind, summarize_not_covered, summarize_unverified
from tierd.query.records.selection import Selection
from tierd.reader.inventory.bucket_inventory import open_inventory
from tierd.reader.inventory.deleted_records import Deadline, DeletedRange
from tierd.remote.format.notices import UnverifiedRange
from tierd.storage.format.record_columns import Headers

if TYPE_CHECKING:
    from tierd.query.records.reader import RecordReader

__all__ = [
    "Archive",
    "Deadline",
    "DeletedRange",
    "MissingCause",
    "MissingRecords",
    "MissingRecordsError",
    "NotCovered",
    "NotCoveredKind",
    "OffsetGap",
    "PartitionInfo",
    "Record",
    "TopicInfo",
    "UnverifiedRange",
    "open_archive",
]

_log = logging.getLogger(__name__)


Time = datetime | timedelta | int | str
"""A datetime with a time zone, an age, epoch milliseconds, or text as `--since` takes it."""


class Record(NamedTuple):
    topic: str
    partition: int
    offset: int
    timestamp: int
    """In milliseconds since the epoch; -1 if the record has none."""
    key: bytes | None
    value: bytes | None
    headers: Headers


class Archive:
    """A bucket that is open for reading. Use it from one thread, and close it or use it in a `with` block."""

    def __init__(self, settings: Settings, url: str, *, include_deleted: bool = False) -> None:
        """Use `open_archive` instead."""
        self.settings = settings
        """The settings that the commands use. They are not part of the stable API."""
        resources = ExitStack()
        inventory = resources.enter_context(open_inventory(settings, url))
        wal = resources.enter_context(closing(WalSource(inventory.bucket)))
        self._finalizer = weakref.finalize(self, resources.close)
        self.reader = ArchiveReader(inventory, include_deleted=include_deleted, wal=wal)
        """The column-oriented reader that the commands use. It is not part of the stable API."""

    def topics(self, *, on_not_covered: Callable[[NotCovered], object] | None = None) -> list[TopicInfo]:
        """Scan the bucket and return its topics by name, including deleted ones that are still recoverable.

        *on_not_covered* is as for `read`. Raises StartRefused if the bucket has no archive, and RemoteUnavailable.
        """
        self._check_open()
        listing = self.reader.listing()
        _report(listing.not_covered, on_not_covered, summarize_not_covered)
        return list(listing.topics)

    def read(
        self,
        topic: str,
        *,
        partitions: int | Iterable[int] | None = None,
        since: Time | None = None,
        until: Time | None = None,
        from_offset: int | None = None,
        to_offset: int | None = None,
        key: bytes | str | None = None,
        headers: Mapping[str, bytes | str] | Iterable[tuple[str, bytes | str]] | None = None,
        grep: str | None = None,
        limit: int | None = None,
        isolation: Literal["read_committed", "read_uncommitted"] = "read_committed",
        max_lateness: timedelta | None = None,
        on_missing: Callable[[MissingRecords], object] | None = None,
        on_not_covered: Callable[[NotCovered], object] | None = None,
        on_unverified: Callable[[UnverifiedRange], object] | None = None,
    ) -> Generator[Record]:
        """Scan the topic and return its selected records, one partition after another, each in offset order.

        Ranges are half-open. The call raises UsageError for an unknown topic or an invalid argument. Iteration raises
        MissingRecordsError at offsets that cannot be read; with *on_missing*, it reports them there and continues. Both
        raise RemoteUnavailable during an outage, and UsageError once the archive is closed.

        A record must have all *headers*, and its value must contain a match of *grep*, which is in RE2 syntax.

        After the last record, *on_not_covered* receives each part of the selection that the archive does not cover,
        and *on_unverified* each range of it that tierd could not verify. Without them, these notes are logged as
        warnings.
        """
        if isolation not in ("read_committed", "read_uncommitted"):
            raise UsageError(f"isolation must be read_committed or read_uncommitted, got {isolation!r}")
        _check_types(int, "an int", from_offset=from_offset, to_offset=to_offset, limit=limit)
        _check_types(bytes | str, "bytes or str", key=key)
        _check_types(str, "a str", grep=grep)
        _check_types(timedelta, "a timedelta", max_lateness=max_lateness)
        selection = Selection(
            partitions=None if partitions is None else _to_numbers(partitions),
            since_ms=_to_ms("since", since),
            until_ms=_to_ms("until", until),
            from_offset=from_offset,
            to_offset=to_offset,
            key=key.encode() if isinstance(key, str) else key,
            headers=_to_headers(headers),
            grep=grep,
            limit=limit,
            read_committed=isolation == "read_committed",
            max_lateness_ms=None if max_lateness is None else max_lateness // timedelta(milliseconds=1),
        )
        self._check_open()
        self.reader.forget_scan()
        reader = self.reader.read(topic, selection, is_sequential=True)
        return self._iter_records(topic, reader, on_missing, on_not_covered, on_unverified)

    def close(self) -> None:
        self._finalizer()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def _check_open(self) -> None:
        if not self._finalizer.alive:
            raise UsageError("the archive is closed; read its records inside the `with` block")

    def _iter_records(
        self,
        topic: str,
        reader: RecordReader,
        on_missing: Callable[[MissingRecords], object] | None,
        on_not_covered: Callable[[NotCovered], object] | None,
        on_unverified: Callable[[UnverifiedRange], object] | None,
    ) -> Generator[Record]:
        """The generator refers to the archive, which therefore stays open even if the caller does not keep it."""
        self._check_open()
        with closing(reader.events(skip_missing=True)) as events:
            for event in events:
                if not isinstance(event, MissingRecords):
                    rows = zip(repeat(topic), repeat(event.partition), *event.records.columns, strict=False)
                    yield from map(Record._make, rows)
                elif on_missing is None:
                    raise MissingRecordsError(event)
                else:
                    on_missing(event)
                self._check_open()
        _report(reader.not_covered(), on_not_covered, summarize_not_covered)
        _report(reader.unverified(), on_unverified, summarize_unverified)


def open_archive(
    url: str | None = None,
    *,
    config: str | os.PathLike[str] | None = None,
    settings: Mapping[str, object] | None = None,
    include_deleted: bool = False,
) -> Archive:
    """Open the archive at *url*, such as `s3://BUCKET/PREFIX/` or `file:DIR`. It is only read.

    *config* is a tierd.toml, which may have the URL, and *settings* overrides its values like `--set`.
    With *include_deleted*, deleted topics and records are read while their objects exist. Raises UsageError.
    """
    sets = tuple(f"{name}={_setting_text(value)}" for name, value in (settings or {}).items())
    loaded = load_for_reading(
        CommandLineOptions(config=None if config is None else Path(config), remote=url, sets=sets)
    )
    if loaded.remote.url is None:
        raise UsageError("no bucket given: pass its URL, or a configuration file that sets remote.url")
    return Archive(loaded, loaded.remote.url, include_deleted=include_deleted)


def _report[Note](
    notes: Sequence[Note],
    on_note: Callable[[Note], object] | None,
    summarize: Callable[[Sequence[Note]], Iterable[str]],
) -> None:
    if on_note is None:
        for line in summarize(notes):
            _log.warning("%s", line)
    else:
        for note in notes:
            on_note(note)


def _setting_text(value: object) -> str:
    if isinstance(value, list | tuple):
        return json.dumps([str(item) for item in value])
    return str(value).lower() if isinstance(value, bool) else str(value)


def _check_types(kind: type | UnionType, expected: str, **arguments: object) -> None:
    for name, value in arguments.items():
        if value is not None and not isinstance(value, kind):
            raise UsageError(f"{name} must be {expected}, got {value!r}")


def _to_numbers(partitions: int | Iterable[int]) -> tuple[int, ...]:
    numbers = tuple(partitions) if isinstance(partitions, Iterable) else (partitions,)
    if not all(isinstance(number, int) for number in numbers):
        raise UsageError(f"partitions must be an int or a list of ints, got {partitions!r}")
    return numbers


def _to_headers(headers: Any) -> tuple[tuple[bytes, bytes], ...]:
    def encode(text: bytes | str) -> bytes:
        return text if isinstance(text, bytes) else text.encode(errors="surrogateescape")

    pairs = headers.items() if isinstance(headers, Mapping) else headers or ()
    try:
        return tuple((encode(name), encode(value)) for name, value in pairs)
    except AttributeError, TypeError, ValueError:
        raise UsageError(f"headers must be a dict or pairs of names and bytes or str, got {headers!r}") from None


def _to_ms(name: str, time: Time | None) -> int | None:
    if time is None or isinstance(time, int):
        return time
    if isinstance(time, timedelta):
        return SystemClock().now_ms() - time // timedelta(milliseconds=1)
    try:
        return parse_time_ms(time.isoformat() if isinstance(time, datetime) else str(time), SystemClock().now_ms())
    except ValueError as error:
        raise UsageError(f"{name}={time!r}: {error}") from None
