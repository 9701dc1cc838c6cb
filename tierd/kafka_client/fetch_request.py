"""Encodes a Fetch request. A mirror sends a row for every active partition, and kio's objects would cost too much."""

import struct
from collections.abc import Callable, Iterable, Mapping
from itertools import groupby
from operator import itemgetter
from typing import Final, NamedTuple

from tierd.kafka_client.fetch_session import SessionRequest
from tierd.kafka_client.source_cluster import SourcePartition
from tierd.wire.api_versions import API, ApiKey
from tierd.wire.primitives import I32, compact_string, string, uvarint

FETCH_VERSIONS: Final = range(10, 19)
"""Version 10 is the first with zstd."""

_FLEXIBLE_FROM: Final = API[ApiKey.FETCH].flexible_from
_TOPIC_IDS_FROM: Final = API[ApiKey.FETCH].topic_ids_from
_RACK_FROM: Final = 11
_NO_REPLICA_ID_FROM: Final = 15
_PARTITION_MAX_BYTES: Final = 4 << 20
_START: Final = struct.Struct(">iiibii")  # wait, min bytes, max bytes, isolation level, session id, session epoch
_ROW: Final = struct.Struct(">iiqqi")  # partition, current epoch, offset, log start offset, max bytes
_FLEXIBLE_ROW: Final = struct.Struct(">iiqiqix")  # adds the last fetched epoch after the offset, and no tags


class FetchRequest(NamedTuple):
    session: SessionRequest
    max_wait_ms: int
    max_bytes: int
    is_read_committed: bool = False
    rack: str = ""
    partition_max_bytes: Mapping[SourcePartition, int] | None = None

    def encode_body(self, version: int) -> list[bytes]:
        session, limits = self.session, self.partition_max_bytes
        is_flexible = version >= _FLEXIBLE_FROM

        def encode_row(part: SourcePartition) -> bytes:
            offset, current_epoch, last_epoch = session.positions[part]
            current_epoch = -1 if current_epoch is None else current_epoch
            max_bytes = limits[part] if limits else _PARTITION_MAX_BYTES
            if not is_flexible:
                return _ROW.pack(part.partition, current_epoch, offset, -1, max_bytes)
            last_epoch = -1 if last_epoch is None else last_epoch
            return _FLEXIBLE_ROW.pack(part.partition, current_epoch, offset, last_epoch, -1, max_bytes)

        pieces = [
            I32.pack(-1) if version < _NO_REPLICA_ID_FROM else b"",
            _START.pack(self.max_wait_ms, 1, self.max_bytes, self.is_read_committed, session.session_id, session.epoch),
            _encode_topics(version, session.positions, encode_row),
            _encode_topics(version, session.forgotten, lambda part: I32.pack(part.partition)),
        ]
        if is_flexible:
            pieces += compact_string(self.rack), b"\0"
        elif version >= _RACK_FROM:
            pieces.append(string(self.rack))
        return pieces


def _encode_topics(
    version: int, partitions: Iterable[SourcePartition], encode_row: Callable[[SourcePartition], bytes]
) -> bytes:
    """Group only neighbors, because a broker fills its response in the order of the request."""
    topics = []
    for (name, topic_id), run in groupby(partitions, itemgetter(0, 1)):
        rows = _encode_array(version, list(map(encode_row, run)))
        if version >= _TOPIC_IDS_FROM:
            topics.append(topic_id.raw + rows + b"\0")
        elif version >= _FLEXIBLE_FROM:
            topics.append(compact_string(name) + rows + b"\0")
        else:
            topics.append(string(name) + rows)
    return _encode_array(version, topics)


def _encode_array(version: int, elements: list[bytes]) -> bytes:
    length = uvarint(len(elements) + 1) if version >= _FLEXIBLE_FROM else I32.pack(len(elements))
    return length + b"".join(elements)
