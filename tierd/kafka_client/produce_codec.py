"""Encodes a Produce request without copying its records, and decodes the response. Replay sends thousands a second."""

import struct
from collections.abc import Mapping, Sequence
from typing import Final, NamedTuple

from tierd.kafka_client.messages import Request, Response
from tierd.wire.api_versions import ApiKey
from tierd.wire.primitives import I32, read_count, read_string, string

_VERSIONS: Final = range(3, 9)
"""Their requests have the same layout. With them, a broker uses the transaction protocol in which the client adds the
partitions, whatever its transaction.version."""
_LOG_START_FROM: Final = 5
_MESSAGES_FROM: Final = 8
_ACKS_ALL: Final = -1
_REPLICATION_TIMEOUT_MS: Final = 20_000
"""Below the timeout of a connection."""
_RESULT: Final = struct.Struct(">ihq8x")  # partition, error, base offset, log append time
_I64: Final = struct.Struct(">q")

Batches = Mapping[str, Sequence[tuple[int, bytes, memoryview]]]
"""By topic: the partition, the header of its batch, and the records."""


class ProduceResult(NamedTuple):
    error_code: int
    base_offset: int
    error_message: str | None = None
    log_start_offset: int = -1


def build_produce_request(transactional_id: str | None, batches: Batches) -> Request:
    pieces: list[bytes | memoryview] = [string(transactional_id)]
    pieces.append(struct.pack(">hii", _ACKS_ALL, _REPLICATION_TIMEOUT_MS, len(batches)))
    for topic, rows in batches.items():
        pieces += string(topic), I32.pack(len(rows))
        for partition, header, records in rows:
            pieces += struct.pack(">ii", partition, len(header) + len(records)), header, records
    return Request(ApiKey.PRODUCE, _VERSIONS, lambda _: pieces)


def decode_produce_response(response: Response) -> dict[tuple[str, int], ProduceResult]:
    """Return the result for each topic and partition. Raises DECODE_ERRORS."""
    body = response.body
    results = {}
    topics, position = read_count(body, 0)
    for _ in range(topics):
        topic, position = read_string(body, position)
        partitions, position = read_count(body, position)
        for _ in range(partitions):
            partition, result, position = _read_result(body, position, response.version)
            results[topic or "", partition] = result
    return results


def _read_result(body: memoryview, position: int, version: int) -> tuple[int, ProduceResult, int]:
    partition, error, base_offset = _RESULT.unpack_from(body, position)
    position += _RESULT.size
    log_start, message = -1, None
    if version >= _LOG_START_FROM:
        (log_start,) = _I64.unpack_from(body, position)
        position += _I64.size
    if version >= _MESSAGES_FROM:
        record_errors, position = read_count(body, position)
        for _ in range(record_errors):
            _, position = read_string(body, position + I32.size)
        message, position = read_string(body, position)
    return partition, ProduceResult(error, base_offset, message, log_start), position
