"""The names of an export's files, relative to its target. DuckDB and Spark skip those that start with a period."""

import re

from tierd.tools.export.file_encoders import FileFormat

PROGRESS = ".tierd-export"
DATE_FOLDER = "date="
DATA_FILE = re.compile(rf"({DATE_FOLDER}[\w-]+/)?part-\d{{5}}-\d{{20}}\.(jsonl|parquet)")
TEMPORARY_FILE = re.compile(r"\.part-\d{5}-\d{20}(\.[0-9a-f]+)?\.tmp")


def data_file_name(partition: int, first_offset: int, file_format: FileFormat) -> str:
    """The name omits the topic, because Spark ignores files whose names start with `_` or `.`."""
    return f"part-{partition:05}-{first_offset:020}.{file_format}"


def parse_data_file_name(name: str) -> tuple[int, int]:
    """Return the partition and the first offset."""
    _, partition, first_offset = _stem(name).split("-")
    return int(partition), int(first_offset)


def temporary_name(name: str, run: str) -> str:
    """Return the hidden name under which a file is written.

    It needs no folder, because each offset is in one file only. *run* is `Commit.run`.
    """
    return f".{_stem(name)}.{run}.tmp" if run else f".{_stem(name)}.tmp"


def _stem(name: str) -> str:
    return name.rpartition("/")[2].partition(".")[0]
