"""Kafka's text files: `partition.metadata`, `meta.properties`, and the checkpoints of offsets and leader epochs."""

import json
import re
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from itertools import pairwise
from pathlib import Path

from tierd.base.errors import CorruptFile
from tierd.base.ids import TopicPartition, Uuid
from tierd.base.java_properties import parse_properties

# --- Encodes and decodes `partition.metadata` (topic id), `meta.properties` (node, cluster and directory ids) and the
# clean shutdown marker `.kafka_cleanshutdown` (FORMAT.md, "Metadata files").
_PARTITION = re.compile(rb"version:[ \t]+\d{1,9}(?:\r\n|\r|\n)topic_id:[ \t]+([A-Za-z0-9_-]{22})(?:\s.*)?", re.DOTALL)
"""Kafka ignores later lines and accepts later versions, so that a broker can be downgraded."""
ZOOKEEPER_VERSION, KRAFT_VERSION = 0, 1
_NODE_KEYS = {ZOOKEEPER_VERSION: "broker.id", KRAFT_VERSION: "node.id"}


@dataclass(frozen=True, slots=True, kw_only=True)
class MetaProperties:
    """The ids in `meta.properties`. An id that an older Kafka did not write is None."""

    node_id: int | None
    cluster_id: str | None
    directory_id: Uuid | None
    version: int = KRAFT_VERSION
    """0 for a broker in ZooKeeper mode, whose `broker.id` is the node id."""


def parse_partition_metadata(raw: bytes, where: str = "") -> Uuid:
    """Return the topic id. Raises CorruptFile."""
    match = _PARTITION.fullmatch(raw)
    if not match:
        raise CorruptFile(where, 0, "expected the lines 'version: 0' and 'topic_id: <22 characters>'")
    return Uuid.parse(match[1].decode())


def encode_partition_metadata(topic_id: Uuid) -> bytes:
    return f"version: 0\ntopic_id: {topic_id}".encode()


def parse_meta_properties(raw: bytes, where: str = "") -> MetaProperties:
    """Parse `meta.properties`. Raise CorruptFile for an unsupported version or a malformed value."""
    try:
        values = parse_properties(raw.decode("latin-1"))  # the encoding of Java's Properties.load
    except ValueError as error:
        raise CorruptFile(where, 0, str(error)) from None
    text = values.get("version", "0" if "broker.id" in values else "").strip()
    if text not in ("0", "1"):
        raise CorruptFile(where, 0, f"unsupported version {text!r}: expected 0 (ZooKeeper) or 1 (KRaft)")
    version = int(text)
    node, directory = values.get(_NODE_KEYS[version]), values.get("directory.id")
    if node is not None and not re.fullmatch(r"\d{1,10}\s*", node, re.ASCII):
        raise CorruptFile(where, 0, f"{_NODE_KEYS[version]} {node!r} is not a number")
    try:
        directory_id = None if directory is None else Uuid.parse(directory)
    except ValueError as error:
        raise CorruptFile(where, 0, f"directory.id: {error}") from error
    return MetaProperties(
        node_id=None if node is None else int(node),
        cluster_id=values.get("cluster.id"),
        directory_id=directory_id,
        version=version,
    )


def encode_meta_properties(meta: MetaProperties, written: str) -> bytes:
    """Encode `meta.properties`. *written* is the date for the comment line that Kafka puts in the file."""
    values = {
        _NODE_KEYS[meta.version]: None if meta.node_id is None else str(meta.node_id),
        "directory.id": None if meta.directory_id is None else str(meta.directory_id),
        "version": str(meta.version),
        "cluster.id": meta.cluster_id,
    }
    return encode_properties({key: value for key, value in values.items() if value is not None}, ["", written])


def parse_clean_shutdown(raw: bytes, where: str = "") -> int | None:
    """Return the broker epoch, or None for the empty file that Kafka before 3.8 writes."""
    if not raw.strip():
        return None
    try:
        value = json.loads(raw)
        return int(value["brokerEpoch"])
    except (ValueError, KeyError, TypeError, RecursionError) as error:
        raise CorruptFile(where, 0, f"expected JSON with a brokerEpoch: {error}") from error


def encode_clean_shutdown(broker_epoch: int) -> bytes:
    return f'{{"version":0,"brokerEpoch":{broker_epoch}}}'.encode()


def encode_properties(values: Mapping[str, str], comments: list[str]) -> bytes:
    lines = [f"#{comment}" for comment in comments]
    lines += [f"{_escape(key)}={_escape(value)}" for key, value in values.items()]
    return "".join(f"{line}\n" for line in lines).encode("latin-1")


def _escape(text: str) -> str:
    out = re.sub(r"[\\=:#! ]", lambda found: "\\" + found[0], text)
    return "".join(char if " " <= char <= "~" else _java_units(char) for char in out)


def _java_units(char: str) -> str:
    """Escape *char* for a Java properties file, with one escape sequence per UTF-16 unit."""
    units = char.encode("utf-16-be", "surrogatepass").hex()
    return "".join(f"\\u{units[i : i + 4]}" for i in range(0, len(units), 4))


# --- Kafka's text checkpoints: offsets by partition, and leader epochs (FORMAT.md, "Checkpoints").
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
