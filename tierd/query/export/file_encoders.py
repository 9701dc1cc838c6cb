"""The interface of an export's file formats, and the JSON Lines format."""

from collections.abc import Callable
from dataclasses import dataclass
from enum import StrEnum
from functools import partial
from typing import Protocol

from tierd.base.errors import UsageError
from tierd.query.export.record_formats import Encoding, format_json_lines
from tierd.query.records.events import Decoded, RecordBlock
from tierd.storage.format.record_columns import RecordColumns

# --- What the files of an export contain, whatever their format.
Write = Callable[[bytes], None]
"""Appends to a file."""
Decode = Callable[[int, RecordColumns], tuple[list[Decoded | None], list[Decoded | None]]]
"""Returns the decoded keys and values of a partition's records, with None for those that it leaves alone."""

VALID_TIMES_MS = range(253_402_300_800_000)
"""The years 1970 to 9999. Other timestamps have no time and no date, because query engines overflow on them."""


@dataclass(frozen=True, slots=True)
class FileContents:
    """What the files of an export say about each record."""

    topic: str
    encoding: Encoding = Encoding.UTF8
    """For JSON Lines."""
    has_time: bool = True
    """For Parquet."""
    is_text: bool = False
    """For Parquet. It must be set if there is a decoder."""
    decode: Decode | None = None
    has_types: bool = True
    """Whether decoded records have the SCHEMA_FIELDS. An export that an earlier release began lacks them."""

    def format_json_lines(self, partition: int, records: RecordColumns) -> bytes:
        keys, values = self.decode(partition, records) if self.decode else (None, None)
        return format_json_lines(
            self.topic, partition, records, self.encoding, keys=keys, values=values, has_types=self.has_types
        )


# --- The encoders.
class FileFormat(StrEnum):
    """The values are also the file name extensions."""

    JSONL = "jsonl"
    PARQUET = "parquet"


class FileEncoder(Protocol):
    """Encodes records of one partition as one file. Its methods raise the errors of its `Write` function."""

    def add(self, block: RecordBlock) -> int:
        """Return the size of the records before compression."""

    def finish(self) -> None:
        """Write the rest of the file."""

    def abort(self) -> None:
        """Release the encoder without writing anything more."""


EncoderFactory = Callable[[Write], FileEncoder]


class JsonLinesEncoder:
    def __init__(self, contents: FileContents, write: Write) -> None:
        self._contents, self._write = contents, write

    def add(self, block: RecordBlock) -> int:
        lines = block.format(self._contents.format_json_lines)
        self._write(lines)
        return len(lines)

    def finish(self) -> None:
        pass

    def abort(self) -> None:
        pass


def load_encoder(file_format: FileFormat, contents: FileContents) -> EncoderFactory:
    """Raises UsageError if the format needs a package that is not installed."""
    if file_format is FileFormat.JSONL:
        return partial(JsonLinesEncoder, contents)
    try:
        from tierd.query.export.parquet import ParquetEncoder
    except ImportError as error:
        raise UsageError(
            f"--format parquet needs pyarrow, which cannot be imported ({error}); "
            "install it with `pip install pyarrow` (tierd's extra `parquet`), or use --format jsonl"
        ) from None
    return partial(ParquetEncoder, contents)
