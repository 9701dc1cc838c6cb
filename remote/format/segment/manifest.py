"""The `.rsm-manifest` object: compact JSON whose upload commits a segment (see LAYOUT.md).

Its fields and their order are those of Aiven's plugin. The plugin rejects unknown fields, so tierd adds none (see
`SegmentExtras`), and ignores them when reading. The end offset is inclusive in the JSON and exclusive (`next_base`)
in `Manifest`.
"""

import json
import threading
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from itertools import accumulate, pairwise
from typing import Any

from pydantic import BaseModel, ConfigDict, Field, ValidationError
from pydantic.alias_generators import to_camel
from pydantic_core import from_json

from tierd.base.bounded_input import check_json_limits
from tierd.base.errors import CorruptFile
from tierd.base.ids import Uuid
from tierd.remote.format.segment import chunk_index
from tierd.remote.format.segment.chunk_index import ChunkIndex, FixedChunks, VariableChunks
from tierd.remote.format.views import EpochStart
from tierd.remote.object_keys import MAX_MANIFEST_BYTES
from tierd.remote.store import ByteRange


# --- The `.indexes` object, which is the concatenation of a segment's index files (see LAYOUT.md).
# The order is offset, timestamp, producerSnapshot and leaderEpoch, then transaction if the segment has aborted
# transactions.
@dataclass(frozen=True, slots=True)
class IndexFiles:
    """The exact contents of a segment's trimmed index files, producer snapshot and leader epoch checkpoint."""

    offset: bytes
    timestamp: bytes
    producer_snapshot: bytes
    """The snapshot at the segment's end offset (`<next base>.snapshot`)."""
    leader_epoch: bytes
    """The checkpoint text with all epochs from the start of the log to the end of the segment."""
    transaction: bytes | None = None
    """None when the segment has no `.txnindex`."""


@dataclass(frozen=True, slots=True)
class IndexLayout:
    """The byte range of each index file within the object."""

    offset: ByteRange
    timestamp: ByteRange
    producer_snapshot: ByteRange
    leader_epoch: ByteRange
    transaction: ByteRange | None = None

    @property
    def size_bytes(self) -> int:
        """The size of the whole object."""
        return max(part.stop for part in self.parts())

    def parts(self) -> tuple[ByteRange, ...]:
        """Return the ranges in stored order."""
        first = (self.offset, self.timestamp, self.producer_snapshot, self.leader_epoch)
        return first if self.transaction is None else (*first, self.transaction)


def join_indexes(files: IndexFiles, store: Callable[[bytes], bytes] = lambda part: part) -> tuple[bytes, IndexLayout]:
    """Return the object's bytes and layout. *store* transforms each file (`Transform.store_index`)."""
    bodies = [store(raw) for raw in (files.offset, files.timestamp, files.producer_snapshot, files.leader_epoch)]
    if files.transaction is not None:
        bodies.append(store(files.transaction))
    ranges = [ByteRange(*ends) for ends in pairwise(accumulate(map(len, bodies), initial=0))]
    return b"".join(bodies), IndexLayout(*ranges)


def split_indexes(raw: bytes, layout: IndexLayout, where: str) -> IndexFiles:
    """Split the object into its files. Raise CorruptFile if it is shorter than *layout* requires."""
    if layout.size_bytes > len(raw):
        raise CorruptFile(
            where, len(raw), f"the object is truncated: the manifest lists {layout.size_bytes} bytes of indexes"
        )
    return IndexFiles(*(raw[part.start : part.stop] for part in layout.parts()))


# --- The manifest's fields and its encoding.
VERSION = "1"
_SCHEMA_LOCK = threading.Lock()
"""The schema is built on first use, which pydantic does not make thread-safe."""


@dataclass(frozen=True, slots=True)
class ManifestEncryption:
    """The `encryption` field of an encrypted segment's manifest, with both values still encoded."""

    data_key: str
    """`<key id>:<base64 of the wrapped data key>`."""
    aad: str

    @property
    def key_id(self) -> str:
        return self.data_key.partition(":")[0]


@dataclass(frozen=True, slots=True, kw_only=True)
class Manifest:
    """The description of an uploaded segment with offsets [base, next_base)."""

    topic: str
    topic_id: Uuid
    partition: int
    segment_id: Uuid
    base: int
    next_base: int
    largest_timestamp_ms: int | None
    """None if no record has a timestamp; the JSON has -1."""
    node_id: int
    """The writer's node id (`brokerId`)."""
    written_ms: int
    """`eventTimestampMs`."""
    epochs: tuple[EpochStart, ...]
    """The segment's leader epochs. The first start offset is clamped to `base`."""
    chunks: ChunkIndex
    layout: IndexLayout
    compressed: bool = False
    encryption: ManifestEncryption | None = None
    transactions_empty: bool | None = None
    """`txnIdxEmpty`; None when absent (before Kafka 4.0)."""

    @property
    def size_bytes(self) -> int:
        """The size of the original segment file."""
        return self.chunks.original_file_bytes

    @property
    def stored_bytes(self) -> int | None:
        """The size of the `.log` object if it is compressed or encrypted, otherwise None."""
        plain = not self.compressed and self.encryption is None
        return None if plain else self.chunks.stored_bytes


def encode_manifest(manifest: Manifest) -> bytes:
    """Return exactly the bytes that Aiven's plugin would write. Raise LimitExceeded if they would be unreadable."""
    document: dict[str, Any] = {
        "version": VERSION,
        "chunkIndex": _chunk_index_json(manifest.chunks),
        "segmentIndexes": _layout_json(manifest.layout),
        "compression": manifest.compressed,
    }
    if manifest.encryption is not None:
        document["encryption"] = {"dataKey": manifest.encryption.data_key, "aad": manifest.encryption.aad}
    document["remoteLogSegmentMetadata"] = _metadata_json(manifest)
    return _encode(document)


def replace_data_key(raw: bytes, data_key: str) -> bytes:
    """Replace `encryption.dataKey` in the valid, encrypted manifest *raw*. All other fields are kept, even unknown
    ones."""
    document = json.loads(raw)
    document["encryption"]["dataKey"] = data_key
    return _encode(document)


def replace_topic(raw: bytes, where: str, topic: str, topic_id: Uuid) -> bytes:
    """Return the manifest *raw* for a copy of its segment in another topic. Raise CorruptFile."""
    parse_manifest(raw, where)
    document = json.loads(raw)
    identity = document["remoteLogSegmentMetadata"]["remoteLogSegmentId"]["topicIdPartition"]
    identity["topicId"] = str(topic_id)
    identity["topicPartition"]["topic"] = topic
    return _encode(document)


def _encode(document: dict[str, Any]) -> bytes:
    raw = json.dumps(document, separators=(",", ":"), ensure_ascii=False).encode()
    check_json_limits(raw, "cannot write a manifest", MAX_MANIFEST_BYTES)
    return raw


def _chunk_index_json(index: ChunkIndex) -> dict[str, Any]:
    sizes = {"originalChunkSize": index.original_chunk_bytes, "originalFileSize": index.original_file_bytes}
    if isinstance(index, VariableChunks):
        return {"type": "variable", **sizes, "transformedChunks": chunk_index.encode_sizes(index.sizes)}
    return {
        "type": "fixed",
        **sizes,
        "transformedChunkSize": index.transformed_chunk_bytes,
        "finalTransformedChunkSize": index.final_transformed_bytes,
    }


def _layout_json(layout: IndexLayout) -> dict[str, Any]:
    return {
        "offset": _range_json(layout.offset),
        "timestamp": _range_json(layout.timestamp),
        "producerSnapshot": _range_json(layout.producer_snapshot),
        "leaderEpoch": _range_json(layout.leader_epoch),
        "transaction": None if layout.transaction is None else _range_json(layout.transaction),
    }


def _range_json(part: ByteRange) -> dict[str, int]:
    return {"position": part.start, "size": part.length}


def _metadata_json(manifest: Manifest) -> dict[str, Any]:
    metadata: dict[str, Any] = {
        "remoteLogSegmentId": {
            "topicIdPartition": {
                "topicId": str(manifest.topic_id),
                "topicPartition": {"topic": manifest.topic, "partition": manifest.partition},
            },
            "id": str(manifest.segment_id),
        },
        "startOffset": manifest.base,
        "endOffset": manifest.next_base - 1,
        "maxTimestampMs": -1 if manifest.largest_timestamp_ms is None else manifest.largest_timestamp_ms,
        "brokerId": manifest.node_id,
        "eventTimestampMs": manifest.written_ms,
        "segmentLeaderEpochs": {str(entry.epoch): entry.start for entry in manifest.epochs},
    }
    if manifest.transactions_empty is not None:
        metadata["txnIdxEmpty"] = manifest.transactions_empty
    return metadata


class _JsonModel(BaseModel):
    model_config = ConfigDict(strict=True, alias_generator=to_camel, defer_build=True)


class _RangeJson(_JsonModel):
    position: int = Field(ge=0)
    size: int = Field(ge=0)

    def value(self) -> ByteRange:
        return ByteRange(self.position, self.position + self.size)


class _LayoutJson(_JsonModel):
    offset: _RangeJson
    timestamp: _RangeJson
    producer_snapshot: _RangeJson
    leader_epoch: _RangeJson
    transaction: _RangeJson | None = None


class _ChunkIndexJson(_JsonModel):
    type: str
    original_chunk_size: int = Field(gt=0)
    original_file_size: int = Field(ge=0)
    transformed_chunk_size: int | None = Field(default=None, ge=0)
    final_transformed_chunk_size: int | None = Field(default=None, ge=0)
    transformed_chunks: str | None = None


class _EncryptionJson(_JsonModel):
    data_key: str
    aad: str


class _TopicPartitionJson(_JsonModel):
    topic: str
    partition: int = Field(ge=0)


class _TopicIdPartitionJson(_JsonModel):
    topic_id: str
    topic_partition: _TopicPartitionJson


class _SegmentIdJson(_JsonModel):
    topic_id_partition: _TopicIdPartitionJson
    id: str


class _MetadataJson(_JsonModel):
    remote_log_segment_id: _SegmentIdJson
    start_offset: int = Field(ge=0)
    end_offset: int
    max_timestamp_ms: int
    broker_id: int
    event_timestamp_ms: int
    segment_leader_epochs: dict[str, Any]
    """`_to_manifest` checks the values, because pydantic would keep an error for each invalid one."""
    txn_idx_empty: bool | None = None


class _ManifestJson(_JsonModel):
    version: str
    chunk_index: _ChunkIndexJson
    segment_indexes: _LayoutJson
    compression: bool
    encryption: _EncryptionJson | None = None
    remote_log_segment_metadata: _MetadataJson


def parse_manifest(raw: bytes, where: str) -> Manifest:
    """Parse a segment's `.rsm-manifest` object. Raise CorruptFile with the name of a field that is missing, has the
    wrong type or is out of range."""
    check_json_limits(raw, where, MAX_MANIFEST_BYTES)
    with _SCHEMA_LOCK:
        _ManifestJson.model_rebuild()  # does nothing the second time
    try:
        document = _ManifestJson.model_validate(_parse_json(raw, where))
        if document.version != VERSION:
            raise CorruptFile(where, 0, f"unsupported manifest version {document.version!r}, expected {VERSION!r}")
        return _to_manifest(document, where)
    except ValidationError as error:
        first = error.errors()[0]
        raise CorruptFile(where, 0, f"{'.'.join(map(str, first['loc']))}: {first['msg']}") from error
    except ValueError as error:
        raise CorruptFile(where, 0, str(error)) from error


def _parse_json(raw: bytes, where: str) -> object:
    """Parse before validating, because pydantic would copy the document for each missing field."""
    try:
        return from_json(raw)
    except ValueError as error:
        raise CorruptFile(where, 0, f"Invalid JSON: {error}") from error


def _to_manifest(document: _ManifestJson, where: str) -> Manifest:
    metadata = document.remote_log_segment_metadata
    identity = metadata.remote_log_segment_id.topic_id_partition
    if metadata.end_offset < metadata.start_offset:
        raise CorruptFile(where, 0, f"end offset {metadata.end_offset} is below start offset {metadata.start_offset}")
    if any(type(start) is not int for start in metadata.segment_leader_epochs.values()):
        raise CorruptFile(where, 0, "remoteLogSegmentMetadata.segmentLeaderEpochs: an offset is not an integer")
    encryption = document.encryption
    epochs = sorted((int(epoch), start) for epoch, start in metadata.segment_leader_epochs.items())
    layout = document.segment_indexes
    return Manifest(
        topic=identity.topic_partition.topic,
        topic_id=Uuid.parse(identity.topic_id),
        partition=identity.topic_partition.partition,
        segment_id=Uuid.parse(metadata.remote_log_segment_id.id),
        base=metadata.start_offset,
        next_base=metadata.end_offset + 1,
        largest_timestamp_ms=None if metadata.max_timestamp_ms < 0 else metadata.max_timestamp_ms,
        node_id=metadata.broker_id,
        written_ms=metadata.event_timestamp_ms,
        epochs=tuple(EpochStart(*entry) for entry in epochs),
        chunks=_to_chunk_index(document.chunk_index, where),
        layout=IndexLayout(
            offset=layout.offset.value(),
            timestamp=layout.timestamp.value(),
            producer_snapshot=layout.producer_snapshot.value(),
            leader_epoch=layout.leader_epoch.value(),
            transaction=None if layout.transaction is None else layout.transaction.value(),
        ),
        compressed=document.compression,
        encryption=None if encryption is None else ManifestEncryption(encryption.data_key, encryption.aad),
        transactions_empty=metadata.txn_idx_empty,
    )


def _to_chunk_index(index: _ChunkIndexJson, where: str) -> ChunkIndex:
    size, chunk = index.original_file_size, index.original_chunk_size
    if index.type == "fixed" and index.transformed_chunk_size is not None:
        if index.final_transformed_chunk_size is None:
            raise CorruptFile(where, 0, "chunkIndex.finalTransformedChunkSize is missing")
        return FixedChunks(
            original_chunk_bytes=chunk,
            original_file_bytes=size,
            transformed_chunk_bytes=index.transformed_chunk_size,
            final_transformed_bytes=index.final_transformed_chunk_size,
        )
    if index.type == "variable" and index.transformed_chunks is not None:
        sizes = chunk_index.decode_sizes(index.transformed_chunks, where)
        if len(sizes) != -(-size // chunk):
            raise CorruptFile(where, 0, f"chunkIndex: {len(sizes)} stored chunks for {size} bytes in chunks of {chunk}")
        return chunk_index.variable_chunks(size, chunk, sizes)
    raise CorruptFile(where, 0, f"chunkIndex.type {index.type!r} is unknown, or its chunk sizes are missing")


# --- Segment properties for which the manifest of Aiven's tiered storage plugin has no fields.
# They are stored as S3 user metadata, and in the partition's metadata object (its head).
#
# User metadata is only a hint: copy tools lose it, and it can be recomputed by reading the segment.
_PREFIX = "tierd-"


@dataclass(frozen=True, slots=True, kw_only=True)
class SegmentExtras:
    """The additional properties of one segment. None means unknown."""

    log_crc: int | None = None
    """CRC-32C of the whole `.log` object."""
    indexes_crc: int | None = None
    append_ms: int | None = None
    """The wall clock time of the last append. Retention uses the smaller of this and the largest timestamp."""
    largest_timestamp_offset: int | None = None
    """Offset of the first record with the largest timestamp."""
    records: int | None = None
    """Number of records, control records included."""
    epoch: int | None = None
    """The leader epoch of the run that uploaded the segment."""
    incarnation: Uuid | None = None
    """The id of that run."""
    smallest_timestamp_ms: int | None = None
    """The smallest timestamp of a data record, or -1 if some timestamps are missing (LAYOUT.md, "Time bounds")."""


_NUMBERS = {
    "log_crc": "log-crc32c",
    "indexes_crc": "indexes-crc32c",
    "append_ms": "append-ms",
    "largest_timestamp_offset": "largest-timestamp-offset",
    "records": "records",
    "epoch": "epoch",
    "smallest_timestamp_ms": "smallest-timestamp-ms",
}


def to_metadata(extras: SegmentExtras) -> dict[str, str]:
    """Return user metadata without the `x-amz-meta-` prefix. Numbers are decimal, and unknown values are omitted."""
    values = {name: getattr(extras, field) for field, name in _NUMBERS.items()}
    metadata = {_PREFIX + name: str(value) for name, value in values.items() if value is not None}
    if extras.incarnation is not None:
        metadata[_PREFIX + "incarnation"] = str(extras.incarnation)
    return metadata


def from_metadata(metadata: Mapping[str, str] | None) -> SegmentExtras:
    """Parse user metadata. Missing and invalid values become None."""
    values = metadata or {}
    numbers = {field: _parse_number(values.get(_PREFIX + name)) for field, name in _NUMBERS.items()}
    if values.get(_PREFIX + _NUMBERS["smallest_timestamp_ms"]) == "-1":
        numbers["smallest_timestamp_ms"] = -1
    return SegmentExtras(**numbers, incarnation=_parse_id(values.get(_PREFIX + "incarnation")))


def _parse_number(text: str | None) -> int | None:
    return int(text) if text is not None and text.isascii() and text.isdigit() and len(text) < 20 else None


def _parse_id(text: str | None) -> Uuid | None:
    try:
        return None if text is None else Uuid.parse(text)
    except ValueError:
        return None
