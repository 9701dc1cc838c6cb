"""Decodes a Fetch response, from version 10. It does not copy the records."""

import struct
from typing import Final, NamedTuple

from tierd.kafka_client.source_cluster import AbortedTransaction, EpochOffset, FetchedPartition
from tierd.storage.format.batch_header import LENGTH_END, MIN_BATCH_BYTES
from tierd.storage.format.batch_walk import find_last_whole_batch
from tierd.wire.api_versions import API, ApiKey
from tierd.wire.errors import BadFrame, ErrorCode
from tierd.wire.primitives import (
    I32,
    TopicKey,
    none_if_negative,
    read_compact_topic,
    read_string,
    read_topic_id,
    read_uvarint,
    skip_tags,
)

_START: Final = struct.Struct(">ihi")  # throttle time, error, session id
_PARTITION: Final = struct.Struct(">ihqqq")  # partition, error, high watermark, last stable offset, log start offset
_ABORTED: Final = struct.Struct(">qq")
_DIVERGING: Final = struct.Struct(">iq")
_DIVERGING_TAG: Final = 0


class FetchResponse(NamedTuple):
    version: int
    throttle_ms: int
    error: int
    session_id: int
    partitions: dict[tuple[TopicKey, int], FetchedPartition]


def decode_fetch_response(version: int, body: memoryview) -> FetchResponse:
    """Raises BadFrame, struct.error, IndexError or UnicodeDecodeError."""
    throttle_ms, error, session_id = _START.unpack_from(body)
    is_flexible = version >= API[ApiKey.FETCH].flexible_from
    has_ids = version >= API[ApiKey.FETCH].topic_ids_from
    read_topic = read_topic_id if has_ids else read_compact_topic if is_flexible else read_string
    partitions: dict[tuple[TopicKey, int], FetchedPartition] = {}
    topics, position = _read_length(body, _START.size, is_flexible)
    for _ in range(topics):
        topic, position = read_topic(body, position)
        count, position = _read_length(body, position, is_flexible)
        for _ in range(count):
            index, fetched, position = _read_partition(body, position, version, is_flexible)
            partitions[topic or "", index] = fetched
        if is_flexible:
            position = skip_tags(body, position)
    return FetchResponse(version, throttle_ms, error, session_id, partitions)


def _read_length(body: memoryview, position: int, is_flexible: bool) -> tuple[int, int]:
    """Read the length of an array or of bytes. Null counts as empty."""
    if is_flexible:
        length, position = read_uvarint(body, position)
        return max(length - 1, 0), position
    return max(I32.unpack_from(body, position)[0], 0), position + I32.size


def _read_partition(
    body: memoryview, position: int, version: int, is_flexible: bool
) -> tuple[int, FetchedPartition, int]:
    index, error, high, stable, start = _PARTITION.unpack_from(body, position)
    count, position = _read_length(body, position + _PARTITION.size, is_flexible)
    aborted = []
    for _ in range(count):
        aborted.append(AbortedTransaction(*_ABORTED.unpack_from(body, position)))
        position = skip_tags(body, position + _ABORTED.size) if is_flexible else position + _ABORTED.size
    replica, diverging = -1, None
    if version >= 11:
        (replica,) = I32.unpack_from(body, position)
        position += I32.size
    size, position = _read_length(body, position, is_flexible)
    if position + size > len(body):
        raise BadFrame(f"byte {position}: {size} bytes of records, only {len(body) - position} left")
    records = _trim_to_whole_batches(body[position : position + size])
    position += size
    tags, position = read_uvarint(body, position) if is_flexible else (0, position)
    for _ in range(tags):
        tag, position = read_uvarint(body, position)
        size, position = read_uvarint(body, position)
        if tag == _DIVERGING_TAG:
            epoch, end_offset = _DIVERGING.unpack_from(body, position)
            diverging = EpochOffset(end_offset, none_if_negative(epoch)) if end_offset >= 0 else None
        position += size
    if records is None:
        return index, FetchedPartition(ErrorCode.CORRUPT_MESSAGE), position
    offsets = none_if_negative(high), none_if_negative(stable), none_if_negative(start)
    return index, FetchedPartition(error, *offsets, records, aborted, diverging, none_if_negative(replica)), position


def _trim_to_whole_batches(records: memoryview) -> memoryview | None:
    """Drop the batch that the size limit has cut. Return None if the length of the first batch is invalid."""
    _, stop = find_last_whole_batch(records)
    if not stop and len(records) >= LENGTH_END:
        (length,) = I32.unpack_from(records, LENGTH_END - I32.size)
        if LENGTH_END + length < MIN_BATCH_BYTES:
            return None
    return records[:stop]
