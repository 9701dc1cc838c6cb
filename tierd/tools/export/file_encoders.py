"""The interface of an export's file formats, and the JSON Lines format."""

from collections.abc import Callable
from enum import StrEnum
from functools import partial
from typing import Protocol

from tierd.archive.records.events import RecordBlock
from tierd.base.errors import UsageError
from tierd.tools.export.file_contents import FileContents, Write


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
        from tierd.tools.export.parquet_encoder import ParquetEncoder
    except ImportError as error:
        raise UsageError(
            f"--format parquet needs pyarrow, which cannot be imported ({error}); "
            "install it with `pip install pyarrow` (tierd's extra `parquet`), or use --format jsonl"
        ) from None
    return partial(ParquetEncoder, contents)
