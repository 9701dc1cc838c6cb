"""Kafka's text checkpoints: offsets by partition, and leader epochs (FORMAT.md, "Checkpoints")."""

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from itertools import pairwise
from pathlib import Path

from tierd.base.errors import CorruptFile
from tierd.base.ids import TopicPartition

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


_UNKNOWN_OFFSET = "-1"


def parse_checkpoint(raw: bytes, where: str = "") -> dict[TopicPartition, int]:
    """Return the offset of each partition, in file order. As in Kafka, the last row of a partition wins, and a row with
    offset -1 is treated as absent. Raises CorruptFile."""
    offsets: dict[TopicPartition, int] = {}
    for at, (topic, partition, offset) in parse_rows(raw, 3, where):
        tp = TopicPartition(topic, parse_number(partition, at, where))
        if offset == _UNKNOWN_OFFSET:
            offsets.pop(tp, None)
        else:
            offsets[tp] = parse_number(offset, at, where)
    return offsets


def read_checkpoint(path: Path) -> dict[TopicPartition, int] | None:
    """Read a checkpoint file as Kafka does; None if it does not exist. Raises CorruptFile, OSError.

    Kafka creates the file empty, and accepts a last line without a line end. If that line was truncated its offset is
    too low, which is the safe direction for every checkpoint.
    """
    try:
        raw = path.read_bytes()
    except FileNotFoundError:
        return None
    if raw.strip() in (b"", b"0"):
        return {}
    return parse_checkpoint(raw if raw.endswith(LINE_ENDS) else raw + b"\n", str(path))


def encode_checkpoint(offsets: Mapping[TopicPartition, int]) -> bytes:
    return encode_rows(f"{tp.topic} {tp.partition} {offset}" for tp, offset in offsets.items())


@dataclass(frozen=True, slots=True, order=True)
class EpochEntry:
    epoch: int
    start_offset: int


def parse_epochs(raw: bytes, where: str = "") -> list[EpochEntry]:
    """Parse a leader epoch checkpoint. Raise CorruptFile unless epochs increase and offsets do not decrease."""
    entries = [
        EpochEntry(parse_number(epoch, at, where), parse_number(start, at, where))
        for at, (epoch, start) in parse_rows(raw, 2, where)
    ]
    for before, after in pairwise(entries):
        if after.epoch <= before.epoch or after.start_offset < before.start_offset:
            raise CorruptFile(where, 0, f"epoch {after.epoch} at offset {after.start_offset} cannot follow {before}")
    return entries


def encode_epochs(entries: Iterable[EpochEntry]) -> bytes:
    return encode_rows(f"{entry.epoch} {entry.start_offset}" for entry in entries)
