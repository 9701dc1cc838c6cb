"""Prepares a new Kafka cluster for restored logs: its log directory, and its topics in KRaft or ZooKeeper."""

import hashlib
import json
import struct
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import batched
from pathlib import Path

from tierd.base.errors import CorruptFile, StartRefused
from tierd.base.files import Disk, is_regular_file, match_paths, write_atomically
from tierd.base.ids import ID_BYTES, Uuid
from tierd.protocol.primitives import I16, I32, compact_string, read_compact_string, uvarint
from tierd.remote.format.acl_quota_files import QuotaRow
from tierd.storage.format import file_names
from tierd.storage.format.batch import assign_offset_and_epoch, encode_batch, iter_batches
from tierd.storage.format.batch_header import parse_header
from tierd.storage.format.metadata_files import parse_meta_properties
from tierd.storage.format.records import Record, iter_records
from tierd.tiering.snapshots.restore_policy import AccessPlan, Acl

# --- Adds restored topics, ACLs and quotas to the `bootstrap.checkpoint` file of a freshly formatted Kafka. No I/O.
# `kafka-storage.sh format` writes this file as batches of KRaft metadata records between a header and a footer control
# batch. Each record starts with three varints: frame version 1, the record type and the record version. Kafka would
# treat the directories of a topic that is missing from its metadata as stray.
_FRAME = 1
_TOPIC = 2
_PARTITION = 3
_CONFIG = 4
SCRAM_CREDENTIAL = 11
_FEATURE_LEVEL = 12
_QUOTA = 14
_PRODUCER_IDS = 15
ACL = 18
_FRAME_BYTES = 3
_QUOTA_FIELDS = struct.Struct(">d?")  # value, whether it is removed
_PRODUCER_IDS_FIELDS = struct.Struct(">iqq")  # broker id, broker epoch, next producer id
_PARTITION_VERSION = 1
"""The first PartitionRecord version that has the replica's directory id."""
_TOPIC_CONFIG = 2
_NO_TAGS = b"\0"
_BATCH_RECORDS = 1000


@dataclass(frozen=True, slots=True, kw_only=True)
class BootstrapTopic:
    name: str
    topic_id: Uuid
    config: Mapping[str, str]
    leader_epochs: Sequence[int]
    """For each partition, an epoch higher than any in its log."""


@dataclass(frozen=True, slots=True)
class FormattedCluster:
    """What `kafka-storage.sh format` has configured."""

    users: frozenset[str]
    """Those of `--add-scram`."""
    supports_share_groups: bool


def parse_formatted(raw: bytes, where: str) -> FormattedCluster:
    """Raises CorruptFile if *raw* is not a bootstrap file."""
    _, records, _ = _split(raw, where)
    users, supports_share_groups = set[str](), False
    for record in records:
        if (kind := find_record_type(record)) not in (SCRAM_CREDENTIAL, _FEATURE_LEVEL):
            continue
        value = memoryview(record.value or b"")
        name, position = read_compact_string(value, _FRAME_BYTES)
        if kind == SCRAM_CREDENTIAL and name is not None:
            users.add(name)
        elif name == "share.version":
            supports_share_groups = I16.unpack_from(value, position)[0] > 0
    return FormattedCluster(frozenset(users), supports_share_groups)


def with_topics(
    raw: bytes,
    where: str,
    node_id: int,
    directory_id: Uuid,
    topics: Sequence[BootstrapTopic],
    next_producer_id: int | None = None,
    access: AccessPlan | None = None,
) -> bytes:
    """Return the file *raw* with its topics replaced by *topics*. Raises CorruptFile if it is not a bootstrap file.

    Each partition gets one replica, in *directory_id* on *node_id*. Kafka assigns producer ids from *next_producer_id*.
    It loads the ACLs and quotas of *access* before it accepts clients.
    """
    head, records, foot = _split(raw, where)
    kept = [record for record in records if not _is_restored_record(record)]
    added = [record for topic in topics for record in _records(topic, node_id, directory_id)]
    if next_producer_id is not None:
        added.append(_framed(_PRODUCER_IDS, 0, _PRODUCER_IDS_FIELDS.pack(node_id, 0, next_producer_id) + _NO_TAGS))
    if access is not None:
        added += map(_quota_record, access.quotas)
        added += map(_acl_record, (*access.deny, *access.allow))
    values = [*(existing.value for existing in kept), *added]
    timestamp_ms = kept[0].timestamp_ms if kept else parse_header(head).max_timestamp_ms
    out, offset = bytearray(head), parse_header(head).next_offset
    for chunk in batched(values, _BATCH_RECORDS, strict=False):
        out += encode_batch([Record(offset + i, timestamp_ms, None, value) for i, value in enumerate(chunk)])
        offset += len(chunk)
    end = bytearray(foot)
    assign_offset_and_epoch(end, 0, offset, parse_header(foot).leader_epoch)
    return bytes(out + end)


def _split(raw: bytes, where: str) -> tuple[bytes, list[Record], bytes]:
    """Return the header batch, the metadata records and the footer batch."""
    batches = [(header, raw[at : at + header.size_bytes]) for at, header in iter_batches(raw, where)]
    if len(batches) < 2 or not (batches[0][0].control and batches[-1][0].control):
        reason = "not a Kafka bootstrap file: the header or footer batch is missing"
        raise CorruptFile(where, 0, f"{reason}; format an empty directory with kafka-storage.sh")
    (_, head), *middle, (_, foot) = batches
    records = (record for header, batch in middle for record in iter_records(batch, header, where))
    return head, list(records), foot


def _is_restored_record(record: Record) -> bool:
    """Return whether the record is of a type that an earlier restore must have added."""
    return find_record_type(record) in (_TOPIC, _PARTITION, _CONFIG, _QUOTA, _PRODUCER_IDS, ACL)


def find_record_type(record: Record) -> int | None:
    value = record.value or b""
    return value[1] if len(value) >= _FRAME_BYTES and value[0] == _FRAME else None


def _acl_record(acl: Acl) -> bytes:
    """The ACL's id only has to be unique, so it is derived from its fields."""
    resource = bytes([acl.resource_type]) + compact_string(acl.name) + bytes([acl.pattern_type])
    entry = compact_string(acl.principal) + compact_string(acl.host) + bytes([acl.operation, acl.permission])
    acl_id = hashlib.sha256(resource + entry).digest()[:ID_BYTES]
    return _framed(ACL, 0, acl_id + resource + entry + _NO_TAGS)


def _quota_record(row: QuotaRow) -> bytes:
    entity, key, value = row
    parts = [compact_string(kind) + compact_string(name) + _NO_TAGS for kind, name in json.loads(entity).items()]
    fields = [uvarint(len(parts) + 1), *parts, compact_string(key), _QUOTA_FIELDS.pack(value, False), _NO_TAGS]
    return _framed(_QUOTA, 0, b"".join(fields))


def _records(topic: BootstrapTopic, node_id: int, directory_id: Uuid) -> Iterator[bytes]:
    topic_id = topic.topic_id.raw
    yield _framed(_TOPIC, 0, compact_string(topic.name) + topic_id + _NO_TAGS)
    replicas = uvarint(2) + I32.pack(node_id)
    for number, epoch in enumerate(topic.leader_epochs):
        fields = [
            I32.pack(number),
            topic_id,
            replicas,
            replicas,  # in sync
            uvarint(1),  # being removed
            uvarint(1),  # being added
            I32.pack(node_id),  # leader
            I32.pack(epoch),
            I32.pack(0),  # partition epoch
            uvarint(2) + directory_id.raw,
            _NO_TAGS,
        ]
        yield _framed(_PARTITION, _PARTITION_VERSION, b"".join(fields))
    for name, value in topic.config.items():
        key = _TOPIC_CONFIG.to_bytes(1, "big") + compact_string(topic.name)
        yield _framed(_CONFIG, 0, key + compact_string(name) + compact_string(value) + _NO_TAGS)


def _framed(kind: int, version: int, fields: bytes) -> bytes:
    return uvarint(_FRAME) + uvarint(kind) + uvarint(version) + fields


# --- The target of `tierd restore --kafka`: a log directory that `kafka-storage.sh format` has prepared.
BOOTSTRAP = "bootstrap.checkpoint"
METADATA = "__cluster_metadata-0"
FORMATTED = frozenset({file_names.META_PROPERTIES, BOOTSTRAP, METADATA})
"""The files that `kafka-storage.sh format` creates."""


def check_formatted(to: Path) -> None:
    """Raise StartRefused unless *to* is formatted and unused. Kafka reads the checkpoint only at its first start."""
    missing = sorted(name for name in FORMATTED - {METADATA} if not is_regular_file(to / name))
    if missing:
        problem = f"{to} has no {' and no '.join(missing)}"
        raise StartRefused(f"{problem}: format it with kafka-storage.sh first, for a combined broker and controller")
    if list(match_paths(to / METADATA, "*.log")):
        raise StartRefused(f"Kafka was already started on {to} and will not read {BOOTSTRAP} again: format a new one")


def read_formatted(to: Path) -> FormattedCluster:
    """Raise CorruptFile or OSError."""
    path = to / BOOTSTRAP
    return parse_formatted(path.read_bytes(), str(path))


def write_bootstrap(
    disk: Disk, to: Path, topics: Sequence[BootstrapTopic], first_producer_id: int, access: AccessPlan | None
) -> None:
    """Add *topics* and *access* to Kafka's `bootstrap.checkpoint` in *to*, which Kafka reads at its first start.

    Raise CorruptFile, StartRefused, DiskFull or OSError.
    """
    meta_path = to / file_names.META_PROPERTIES
    meta = parse_meta_properties(meta_path.read_bytes(), str(meta_path))
    if meta.node_id is None or meta.directory_id is None:
        raise StartRefused(f"{meta_path} lacks node.id or directory.id: format it with Kafka 3.7 or later")
    path = to / BOOTSTRAP
    raw = with_topics(path.read_bytes(), str(path), meta.node_id, meta.directory_id, topics, first_producer_id, access)
    write_atomically(disk, path, raw)


# --- Builds the `zookeeper-shell.sh` commands that create restored topics in a new ZooKeeper-mode cluster. No I/O.
# Topics that were created through Kafka would get other ids than their directories, and leader epochs that start at 0.
# The commands only create nodes, so they cannot change a topic that already exists.
_PRODUCER_ID_BLOCK = 1000


def format_commands(broker_id: int, topics: Sequence[BootstrapTopic], next_producer_id: int) -> str:
    """Return one command per line. Each partition gets one replica, on *broker_id*."""
    block = {"block_start": str(next_producer_id - _PRODUCER_ID_BLOCK), "block_end": str(next_producer_id - 1)}
    lines = [
        *map(_create, ("/brokers", "/brokers/topics", "/config", "/config/topics")),
        _create("/latest_producer_id_block", {"version": 1, "broker": broker_id, **block}),
        *(line for topic in topics for line in _topic_commands(broker_id, topic)),
    ]
    return "".join(f"{line}\n" for line in lines)


def _topic_commands(broker_id: int, topic: BootstrapTopic) -> Iterator[str]:
    path = f"/brokers/topics/{topic.name}"
    replicas = {str(number): [broker_id] for number in range(len(topic.leader_epochs))}
    yield _create(f"/config/topics/{topic.name}", {"version": 1, "config": dict(topic.config)})
    yield _create(path, {"version": 3, "topic_id": str(topic.topic_id), "partitions": replicas})
    yield _create(f"{path}/partitions")
    for number, epoch in enumerate(topic.leader_epochs):
        state = {"version": 1, "controller_epoch": 0, "leader": broker_id, "leader_epoch": epoch, "isr": [broker_id]}
        yield _create(f"{path}/partitions/{number}")
        yield _create(f"{path}/partitions/{number}/state", state)


def _create(path: str, content: object = None) -> str:
    """The shell splits arguments at whitespace, which the validated names and settings do not contain."""
    return f"create {path}" if content is None else f"create {path} {json.dumps(content, separators=(',', ':'))}"
