"""Kafka's text checkpoints: offsets by partition, and leader epochs (FORMAT.md, "Checkpoints"). Both have a version
line, a row count and the rows."""

from collections.abc import Mapping
from pathlib import Path

from tierd.base.ids import TopicPartition
from tierd.storage.textfile import LINE_ENDS, encode_rows, parse_number, parse_rows

_UNKNOWN_OFFSET = "-1"


def parse_checkpoint(raw: bytes, where: str = "") -> dict[TopicPartition, int]:
    """Return the offset of each partition, in file order. Raises CorruptFile.

    As in Kafka, the last row of a partition wins. A row with offset -1 is treated as absent.
    """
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
