"""Reads and damages WAL objects by remote/LAYOUT.md. It imports nothing of tierd."""

import json
import struct
from base64 import urlsafe_b64encode
from functools import cache
from io import BytesIO
from typing import NamedTuple

from kit.checkers.compressed_objects import decompress_log
from simulation.kafka.formats import decode_batches
from simulation.kernel import kernel

FOLDER = "tierd/wal/"
RECORD = "tierd/wal.json"


class Logged(NamedTuple):
    topic_id: str
    partition: int
    offset: int
    value: bytes


def list_keys(bucket):
    return [info.key for info in bucket.store.list(FOLDER)]


def list_needed_keys(bucket):
    """Leave out the void objects, and those before the record's `first`."""
    store = bucket.store
    if not (keys := list_keys(bucket)):
        return []
    first = _format_key(**json.loads(store.get(RECORD))["first"])
    for claim in (json.loads(store.get(info.key)) for info in store.list("tierd/owner/")):
        if last := claim.get("wal_last"):
            keys = [key for key in keys if not _format_key(**last) < key < _format_key(claim["epoch"], 0)]
    return [key for key in keys if key >= first]


def _format_key(epoch, sequence):
    return f"{FOLDER}{epoch:010}-{sequence:010}.wal"


def read_records(bucket, keys):
    """Return the last of *keys* for each `Logged` record in them."""
    return {record: key for key in keys for record in decode(bucket.store.get(key))}


def read_ranges(bucket, topic_id, partition):
    """Return the bytes of a partition's batches in each needed object."""
    ranges = (found for key in list_needed_keys(bucket) for found in _split_ranges(bucket.store.get(key)))
    return [data for *place, data in ranges if place == [topic_id, partition]]


@cache
def decode(raw):
    records = []
    for topic_id, partition, data in _split_ranges(raw):
        batches = (batch for batch in decode_batches(data) if not batch.is_control)
        records += (Logged(topic_id, partition, one.offset, one.value) for batch in batches for one in batch.records)
    return [record for record in records if record.value is not None]


def _split_ranges(raw):
    stream = BytesIO(raw)
    sections = _read_sections(stream)
    data = BytesIO(b"".join(_read_chunks(stream)))
    for raw_id, partition, _, _, size_bytes, _ in struct.iter_unpack("<16sIqqqq", decompress_log(sections["ranges"])):
        yield _format_id(raw_id), partition, data.read(size_bytes)


def is_of_newest_claim(bucket, key):
    """Whether no successor has begun, so that any successor will find the object."""
    *_, claim = bucket.store.list("tierd/owner/")
    return key.removeprefix(FOLDER)[:10] == claim.key.removeprefix("tierd/owner/")[:10]


def read_log_starts(bucket, key):
    """Return the log start offsets in the state of an object, by topic and partition."""
    state = BytesIO(decompress_log(_read_sections(BytesIO(bucket.store.get(key)))["state"]))
    (size_bytes,) = struct.unpack("<I", state.read(4))
    names = {topic_id: name for name, topic_id in json.loads(state.read(size_bytes))}
    rows = struct.iter_unpack("<16sIqqqiIQ", state.read())
    return {(names[_format_id(raw_id)], partition): start for raw_id, partition, start, *_ in rows}


def _format_id(raw_id):
    return urlsafe_b64encode(raw_id).decode().rstrip("=")


def read_commits(bucket):
    """Return the key, the group and the offset of each commit in the needed objects."""
    commits = []
    for key in list_needed_keys(bucket):
        section = _read_sections(BytesIO(bucket.store.get(key))).get("groups", b"")
        for line in map(json.loads, decompress_log(section).splitlines()[1:-1]):
            commits += ((key, line["group"], offset) for _, _, _, offset, *_ in line["offsets"])
    return commits


def _read_sections(stream):
    _, header_bytes, _ = struct.unpack("<4sII", stream.read(12))
    return {row["name"]: stream.read(row["size"]) for row in json.loads(stream.read(header_bytes))["sections"]}


def _read_chunks(stream):
    while header := stream.read(13):
        _, stored_bytes, _, is_compressed = struct.unpack("<III?", header)
        stored = stream.read(stored_bytes)
        yield decompress_log(stored) if is_compressed else stored


def damage_some(rng, bucket):
    """Remove, truncate or alter up to three objects, and return their keys.

    The newest object is removed only if the record still names it, because nothing else shows that it was written.
    """
    needed = list_needed_keys(bucket)
    if not needed:
        return []
    keys = sorted({rng.choice([RECORD, needed[-1], *rng.choices(needed, k=3)]) for _ in range(rng.randint(1, 3))})
    recorded = _format_key(**json.loads(bucket.store.get(RECORD))["last"])
    is_end_recorded = RECORD not in keys and recorded == needed[-1]
    for key in keys:
        raw = bucket.store.get(key)
        at = rng.choice([rng.randrange(len(raw)), len(raw) - 1])
        corrupt = [raw[:at], raw[:at] + bytes([raw[at] ^ 0x80]) + raw[at + 1 :]]
        damaged = rng.choice([None, *corrupt] if is_end_recorded or key != needed[-1] else corrupt)
        kernel.record("", f"{key} is removed" if damaged is None else f"{key} is damaged at byte {at} of {len(raw)}")
        bucket.store.delete([key])
        if damaged is not None:
            bucket.store.keep(key, damaged, None)
    return keys
