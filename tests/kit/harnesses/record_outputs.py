"""Parses the outputs of `tierd cat` and `tierd export` as the manual describes them, and builds buckets for them."""

import json
import re
from base64 import b64decode
from datetime import UTC, datetime, timedelta

from kit.fakes.clock import FakeClock
from kit.fakes.memory_store import MemoryStore
from tierd.api import Record

JSON_KEYS = ["topic", "partition", "offset", "timestamp", "key", "value", "headers"]
_EPOCH = datetime.fromtimestamp(0, UTC)
_ESCAPES = {b"\\": b"\\", b"t": b"\t", b"n": b"\n", b"r": b"\r"}


def upload(folder, log, *ranges):
    """Add these offset ranges of a PartitionBuilder to the directory bucket *folder*."""
    store = MemoryStore(FakeClock())
    log.upload(store, *ranges)
    for info in store.list(""):
        path = folder.joinpath(*info.key.split("/")[-3:])
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(store.get(info.key))


def with_position(topic, partition, records):
    """Convert the records of the storage package to those of the API."""
    return [Record(topic, partition, r.offset, r.timestamp_ms, r.key, r.value, r.headers) for r in records]


def parse_json_lines(text, encoding="utf8"):
    def field(value, encoding):
        if isinstance(value, dict):
            return b64decode(value["base64"], validate=True)
        return None if value is None else value.encode() if encoding == "utf8" else b64decode(value, validate=True)

    records = []
    for line in map(json.loads, _lines(text)):
        assert list(line) == JSON_KEYS
        headers = tuple((_name(field(h["key"], "utf8")), field(h["value"], encoding)) for h in line["headers"])
        fields = {"key": field(line["key"], encoding), "value": field(line["value"], encoding), "headers": headers}
        records.append(Record(**line | fields))
    return records


def parse_text_lines(topic, text, encoding="utf8"):
    def field(value):
        return None if value == "\\N" else _unescape(value) if encoding == "utf8" else b64decode(value, validate=True)

    records = []
    for line in _lines(text):
        partition, offset, time, key, value, *pairs = line.split("\t")
        if time.endswith("Z"):
            time = (datetime.fromisoformat(time) - datetime.fromtimestamp(0, UTC)) // timedelta(milliseconds=1)
        headers = tuple((_name(_unescape(name)), field(data)) for name, data in (pair.split("=", 1) for pair in pairs))
        records.append(Record(topic, int(partition), int(offset), int(time), field(key), field(value), headers))
    return records


def read_export(directory, encoding="utf8"):
    """Return the records of all visible files, in the order of their names."""
    records = []
    for path in sorted(directory.rglob("[!.]*.*"), key=lambda path: path.name):
        if path.suffix == ".jsonl":
            records += parse_json_lines(path.read_bytes().decode(), encoding)
            continue
        import pyarrow.parquet as pq

        for row in pq.ParquetFile(path).read().to_pylist():
            if "time" in row:
                has_time = 0 <= row["timestamp"] < 253_402_300_800_000
                assert row.pop("time") == (_EPOCH + timedelta(milliseconds=row["timestamp"]) if has_time else None)
            assert list(row) == JSON_KEYS
            records.append(Record(**row | {"headers": tuple((_name(h["key"]), h["value"]) for h in row["headers"])}))
    return records


def _lines(text):
    *lines, rest = text.split("\n")
    assert rest == ""
    return lines


def _name(raw):
    return raw.decode("utf-8", "surrogateescape")


def _unescape(text):
    return re.sub(rb"\\(x..|.)", lambda m: _ESCAPES.get(m[1]) or bytes.fromhex(m[1][1:].decode()), text.encode())
