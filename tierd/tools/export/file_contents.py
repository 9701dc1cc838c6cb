"""What the files of an export contain, whatever their format."""

from collections.abc import Callable
from dataclasses import dataclass

from tierd.archive.records.decoded_fields import Decoded
from tierd.storage.format.record_columns import RecordColumns
from tierd.tools.export.record_formats import Encoding, format_json_lines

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
