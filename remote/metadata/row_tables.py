"""The layout that both kinds of access file share: a header, lines of rows by table name, and the row count. No I/O."""

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Any

from tierd.base.errors import CorruptFile
from tierd.base.text import counted
from tierd.remote.metadata.json_document import check_version
from tierd.remote.metadata.json_lines import MAX_ROWS_PER_LINE, read_lines


def encode_tables(tables: Mapping[str, Sequence[object]]) -> Iterator[object]:
    """Yield the lines that follow the header."""
    for name, rows in tables.items():
        for start in range(0, len(rows), MAX_ROWS_PER_LINE):
            yield {name: rows[start : start + MAX_ROWS_PER_LINE]}
    yield {"rows": sum(map(len, tables.values()))}


def parse_tables(
    raw: bytes, where: str, parsers: Mapping[str, Callable[[Any], Iterable[Any]]]
) -> tuple[dict[str, Any], dict[str, list[Any]]]:
    """Return the header and each table's rows. *parsers* convert the rows of one line.

    Raises NewerFormat, CorruptFile, and the errors that `describe_parse_error` describes.
    """
    tables: dict[str, list[Any]] = {name: [] for name in parsers}
    lines = read_lines(raw, where)
    header = next(lines)
    check_version(header["version"], where)
    for line in lines:
        if "rows" in line:
            count = sum(map(len, tables.values()))
            if line["rows"] != count or next(lines, None) is not None:
                raise CorruptFile(where, 0, f"found {counted(count, 'row')}, expected {line['rows']!r}")
            return header, tables
        for name, parse in parsers.items():
            tables[name] += parse(line.get(name, []))
    raise CorruptFile(where, 0, "the file is truncated: its last line is missing")
