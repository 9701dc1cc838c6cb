"""Decodes the files of a data directory for `tierd dump`. Corruption does not abort a dump: the readable entries are
followed by a `problem` line with the position and cause."""

import base64
import json
import os
import re
from collections.abc import Callable, Iterable, Iterator
from dataclasses import asdict, dataclass
from pathlib import Path

from tierd.base.errors import CorruptFile
from tierd.base.files import is_directory
from tierd.storage.format import file_names
from tierd.storage.format.batch import ControlType, parse_control
from tierd.storage.format.batch_header import BatchHeader
from tierd.storage.format.compression import Codec
from tierd.storage.format.indexes import OffsetIndex, TimeIndex, parse_index, parse_time_index, parse_txn_index
from tierd.storage.format.metadata_files import (
    parse_checkpoint,
    parse_clean_shutdown,
    parse_epochs,
    parse_meta_properties,
    parse_partition_metadata,
)
from tierd.storage.format.records import Record, iter_records
from tierd.storage.format.segment_scan import read_header, scan_segment
from tierd.storage.format.snapshot_file import parse_snapshot

DumpValue = str | int | bool | None | dict[str, str] | list[list["DumpValue"]]


@dataclass(frozen=True, slots=True)
class DumpLine:
    """One entry of a file. The kind `problem` reports corruption."""

    kind: str
    facts: dict[str, DumpValue]
    """The entry's fields by name."""

    @property
    def is_problem(self) -> bool:
        return self.kind == PROBLEM


PROBLEM = "problem"
_CHECKPOINTS = (
    file_names.RECOVERY_POINT_CHECKPOINT,
    file_names.REPLICATION_CHECKPOINT,
    file_names.LOG_START_CHECKPOINT,
    file_names.CLEANER_CHECKPOINT,
)


def dump_file(path: Path, *, records: bool = False) -> Iterator[DumpLine]:
    """Yield the entries of a file, or one `unknown` line if it is not a Kafka file. With *records*, also decode the
    records of a `.log`. Raises OSError."""
    suffix, base = _classify(path.name)
    if suffix is file_names.Suffix.LOG:
        yield from _report_corruption(_log(path, base, records))
        return
    read = _WITH_BASE.get(suffix) if suffix else None
    if read is not None:
        yield from _report_corruption(read(path.read_bytes(), base or 0, path.name))
        return
    parse = _BY_SUFFIX.get(suffix) if suffix else _BY_NAME.get(path.name)
    if parse is None:
        yield DumpLine("unknown", {"bytes": path.stat().st_size})
    else:
        yield from _report_corruption(parse(path.read_bytes(), path.name))


def files_under(path: Path) -> Iterator[Path]:
    """Yield *path* if it is a file, or else all files below it in name order. Symbolic links are not followed."""
    if not is_directory(path):
        yield path
        return
    for folder, folders, files in os.walk(path):
        folders.sort()
        yield from (Path(folder, name) for name in sorted(files))


def as_text(line: DumpLine) -> str:
    """Format *line* as `kind key=value ...`, omitting None and False."""
    shown = (
        f"{key}={_format_value(value)}" for key, value in line.facts.items() if value is not None and value is not False
    )
    return " ".join((line.kind, *shown))


def as_json(path: Path, line: DumpLine) -> str:
    return json.dumps({"file": str(path), "kind": line.kind, **line.facts})


def _format_value(value: DumpValue) -> str:
    if isinstance(value, str):
        if re.fullmatch(r"[\w.:/+-]+", value):
            return value
        return json.dumps(value, ensure_ascii=not value.isprintable())  # escapes terminal control characters
    return json.dumps(value)


def _classify(name: str) -> tuple[file_names.Suffix | None, int | None]:
    """Return the suffix and base offset. A renamed copy is recognized by its suffix, but has no base offset."""
    parsed = file_names.parse_segment_file(name)
    if parsed is not None:
        return parsed.suffix, parsed.offset
    suffix = Path(name).suffix
    return (file_names.Suffix(suffix), None) if suffix in set(file_names.Suffix) else (None, None)


def _report_corruption(lines: Iterable[DumpLine]) -> Iterator[DumpLine]:
    try:
        yield from lines
    except CorruptFile as error:
        yield DumpLine(PROBLEM, {"position": error.position, "reason": error.reason})


def _log(path: Path, base: int | None, records: bool) -> Iterator[DumpLine]:
    size_bytes = path.stat().st_size
    with path.open("rb", buffering=0) as file:
        fd = file.fileno()
        if base is None:
            base = read_header(fd, 0, path.name).base_offset if size_bytes else 0
        scan = scan_segment(fd, size_bytes, base, path.name)
        for position, header in scan:
            yield _batch(position, header)
            if records:
                batch = os.pread(fd, header.size_bytes, position)
                yield from _report_corruption(
                    _record(record, header) for record in iter_records(batch, header, path.name)
                )
        if scan.problem is not None and _is_preallocated(fd, scan.good_bytes, size_bytes):
            yield DumpLine("room", {"position": scan.good_bytes, "bytes": size_bytes - scan.good_bytes})
        else:
            scan.require_whole()


def _is_preallocated(fd: int, position: int, stop: int) -> bool:
    """Return whether the range contains only zeros, which indicates preallocation rather than corruption."""
    while position < stop:
        piece = os.pread(fd, min(1024 * 1024, stop - position), position)
        if not piece or any(piece):
            return False
        position += len(piece)
    return True


def _batch(position: int, header: BatchHeader) -> DumpLine:
    return DumpLine(
        "batch",
        {
            "position": position,
            "size_bytes": header.size_bytes,
            "base_offset": header.base_offset,
            "last_offset": header.last_offset,
            "count": header.count,
            "codec": Codec(header.codec).name.lower() if header.codec in set(Codec) else header.codec,
            "base_timestamp_ms": header.base_timestamp_ms,
            "max_timestamp_ms": header.max_timestamp_ms,
            "log_append_time": header.log_append_time,
            "leader_epoch": header.leader_epoch,
            "producer_id": _optional(header.producer_id),
            "producer_epoch": _optional(header.producer_epoch),
            "base_sequence": _optional(header.base_sequence),
            "transactional": header.transactional,
            "control": header.control,
            "delete_horizon": header.delete_horizon,
            "crc": header.crc,
            "magic": header.magic,
        },
    )


def _record(record: Record, header: BatchHeader) -> DumpLine:
    fields: dict[str, DumpValue] = {"offset": record.offset, "timestamp_ms": record.timestamp_ms}
    if header.control:
        kind, epoch = parse_control(record)
        fields["control"] = ControlType(kind).name.lower() if kind in set(ControlType) else kind
        fields["coordinator_epoch"] = epoch
    else:
        fields["key"] = _readable(record.key)
        fields["value"] = _readable(record.value)
        if record.headers:
            fields["headers"] = [
                [_readable(name.encode("utf-8", "surrogateescape")), _readable(value)] for name, value in record.headers
            ]
    return DumpLine("record", fields)


def _readable(field: bytes | None) -> DumpValue:
    """Return *field* as text if it is valid UTF-8, and as base64 otherwise."""
    if field is None:
        return None
    try:
        return field.decode()
    except UnicodeDecodeError:
        return {"base64": base64.b64encode(field).decode()}


def _optional(number: int) -> int | None:
    return None if number == -1 else number


def _index(raw: bytes, base: int, where: str) -> Iterator[DumpLine]:
    for entry in OffsetIndex(raw, base).good():
        yield DumpLine("index", {"offset": entry.offset, "position": entry.position})
    parse_index(raw, base, where)


def _time_index(raw: bytes, base: int, where: str) -> Iterator[DumpLine]:
    for entry in TimeIndex(raw, base).good():
        yield DumpLine("timeindex", {"timestamp_ms": entry.timestamp_ms, "offset": entry.offset})
    parse_time_index(raw, base, where)


def _snapshot(raw: bytes, where: str) -> Iterator[DumpLine]:
    for entry in parse_snapshot(raw, where):
        yield DumpLine("producer", asdict(entry))


def _txn_index(raw: bytes, where: str) -> Iterator[DumpLine]:
    for entry in parse_txn_index(raw, where):
        yield DumpLine("aborted", asdict(entry))


def _epochs(raw: bytes, where: str) -> Iterator[DumpLine]:
    for entry in parse_epochs(raw, where):
        yield DumpLine("epoch", {"epoch": entry.epoch, "start_offset": entry.start_offset})


def _checkpoint(raw: bytes, where: str) -> Iterator[DumpLine]:
    for tp, offset in parse_checkpoint(raw, where).items():
        yield DumpLine("checkpoint", {"topic": tp.topic, "partition": tp.partition, "offset": offset})


def _partition_metadata(raw: bytes, where: str) -> Iterator[DumpLine]:
    yield DumpLine("partition", {"topic_id": str(parse_partition_metadata(raw, where))})


def _meta_properties(raw: bytes, where: str) -> Iterator[DumpLine]:
    meta = parse_meta_properties(raw, where)
    directory_id = None if meta.directory_id is None else str(meta.directory_id)
    yield DumpLine("meta", {"node_id": meta.node_id, "cluster_id": meta.cluster_id, "directory_id": directory_id})


def _clean_shutdown(raw: bytes, where: str) -> Iterator[DumpLine]:
    yield DumpLine("clean_shutdown", {"broker_epoch": parse_clean_shutdown(raw, where)})


_WITH_BASE: dict[file_names.Suffix, Callable[[bytes, int, str], Iterator[DumpLine]]] = {
    file_names.Suffix.INDEX: _index,
    file_names.Suffix.TIME_INDEX: _time_index,
}
_BY_SUFFIX: dict[file_names.Suffix, Callable[[bytes, str], Iterator[DumpLine]]] = {
    file_names.Suffix.SNAPSHOT: _snapshot,
    file_names.Suffix.TXN_INDEX: _txn_index,
}
_BY_NAME: dict[str, Callable[[bytes, str], Iterator[DumpLine]]] = {
    file_names.LEADER_EPOCH_CHECKPOINT: _epochs,
    file_names.PARTITION_METADATA: _partition_metadata,
    file_names.META_PROPERTIES: _meta_properties,
    file_names.CLEAN_SHUTDOWN: _clean_shutdown,
    **dict.fromkeys(_CHECKPOINTS, _checkpoint),
}
