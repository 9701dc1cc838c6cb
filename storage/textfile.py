"""Kafka's text checkpoints: offsets by partition, and leader epochs (FORMAT.md, "Checkpoints"). Both have a version
line, a row count and the rows."""

from collections.abc import Iterable, Iterator

from tierd.base.errors import CorruptFile

_VERSION = "0"
LINE_ENDS = (b"\n", b"\r")


def parse_rows(raw: bytes, fields: int, where: str) -> Iterator[tuple[int, list[str]]]:
    """Yield the byte position and the *fields* words of each row. Raises CorruptFile.

    As in Kafka, lines end with LF, CRLF or CR, and any run of whitespace separates words. A last line without a line
    end is refused, because its number may be truncated.
    """
    lines = raw.splitlines(keepends=True)
    if len(lines) < 2 or not raw.endswith(LINE_ENDS) or lines[0].strip() != _VERSION.encode():
        raise CorruptFile(where, 0, "expected version 0, a row count, and a newline at the end of the file")
    count, rows = lines[1].strip(), lines[2:]
    if count != str(len(rows)).encode():
        raise CorruptFile(where, len(lines[0]), f"the count {count[:40]!r} does not match {len(rows)} rows")
    position = len(lines[0]) + len(lines[1])
    for line in rows:
        words = [word.decode("utf-8", "replace") for word in line.split()]
        if len(words) != fields:
            raise CorruptFile(where, position, f"expected {fields} fields in a row, got {line[:300].rstrip()!r}")
        yield position, words
        position += len(line)


def encode_rows(rows: Iterable[str]) -> bytes:
    lines = list(rows)
    return "".join(f"{line}\n" for line in (_VERSION, str(len(lines)), *lines)).encode()


def parse_number(word: str, position: int, where: str) -> int:
    """Parse a non-negative decimal int64. Raises CorruptFile."""
    if not word.isascii() or not word.isdigit() or len(word) > 19 or int(word) >= 2**63:
        raise CorruptFile(where, position, f"{word[:40]!r} is not a number")
    return int(word)
