"""Test data for the cold read benchmarks: equal-sized segments in a bucket, and their description."""

from collections.abc import Sequence
from dataclasses import dataclass

from bench.measure import MIB
from kit.servers import seaweedfs
from tierd.base.clock import SystemClock
from tierd.base.ids import PartitionId, Uuid
from tierd.remote.crc import crc32c
from tierd.remote.s3.store import S3Options, S3Store
from tierd.remote.segment.index_bundle import IndexFiles, join_indexes
from tierd.storage.format.batch import assign_offset_and_epoch
from tierd.storage.format.offset_index import IndexEntry, encode_index
from tierd.tiering.catalog.remote_segment import RemoteSegment

PART = PartitionId(Uuid(bytes(16)), 0)


@dataclass(frozen=True, slots=True)
class RelayConfig:
    """The parameters that the relay's child processes need."""

    kind: str
    """Either "bare" or "tierd"."""
    endpoint: str
    bucket: str
    cache_dir: str
    segments: int
    segment_bytes: int
    batch_bytes: int
    batch_count: int
    range_bytes: int
    in_flight: int
    cache_bytes: int = 0

    def store(self) -> S3Store:
        options = S3Options(
            endpoint=self.endpoint,
            path_style=True,
            access_key_id=seaweedfs.ACCESS_KEY,
            secret_access_key=seaweedfs.SECRET_KEY,
        )
        return S3Store(self.bucket, options, clock=SystemClock())

    def key(self, number: int) -> str:
        return f"cold/{number:05d}"

    def per_segment(self) -> int:
        """Return the number of offsets in a segment."""
        return self.segment_bytes // self.batch_bytes * self.batch_count


class UniformSegments:
    """The segment lookup (SegmentSource) for the benchmark's equal-sized segments. It stands in for the catalog."""

    def __init__(self, plan: RelayConfig, store: S3Store) -> None:
        self._offsets_per_segment = plan.per_segment()
        self._rows = [_row(plan, store, number) for number in range(plan.segments)]

    def covering(self, part: PartitionId, offset: int) -> RemoteSegment | None:
        number = offset // self._offsets_per_segment
        return self._rows[number] if 0 <= number < len(self._rows) else None

    def next_after(self, part: PartitionId, offset: int) -> RemoteSegment | None:
        return self.covering(part, -(-offset // self._offsets_per_segment) * self._offsets_per_segment)

    def in_range(self, part: PartitionId, start: int, stop: int) -> Sequence[RemoteSegment]:
        return [row for row in self._rows if row.base < stop and start < row.next_base]


def _row(plan: RelayConfig, store: S3Store, number: int) -> RemoteSegment:
    files = index_files(plan)
    raw, layout = join_indexes(files)
    base = number * plan.per_segment()
    return RemoteSegment(
        part=PART, topic="cold", base=base, next_base=base + plan.per_segment(),
        segment_id=Uuid(number.to_bytes(16, "big")), stem=plan.key(number),
        size_bytes=plan.segment_bytes, indexes_bytes=len(raw),
        log_etag=store.head(plan.key(number) + ".log").etag, indexes_etag=None, log_crc=None, indexes_crc=None,
        layout=layout, largest_timestamp_ms=None, largest_timestamp_offset=None, append_ms=0, epochs=(),
    )  # fmt: skip


def index_files(plan: RelayConfig) -> IndexFiles:
    """Return indexes with an entry for each batch except the first, as a 4 KiB interval produces for large batches."""
    count = plan.segment_bytes // plan.batch_bytes
    entries = [IndexEntry((n + 1) * plan.batch_count - 1, n * plan.batch_bytes) for n in range(1, count)]
    return IndexFiles(offset=encode_index(entries, 0), timestamp=b"", producer_snapshot=b"", leader_epoch=b"")


def upload_segments(plan: RelayConfig, batch: bytes) -> None:
    """Upload the segments."""
    store = plan.store()
    indexes, _ = join_indexes(index_files(plan))
    for number in range(plan.segments):
        log = bytearray(batch * (plan.segment_bytes // plan.batch_bytes))
        for n in range(plan.segment_bytes // plan.batch_bytes):
            assign_offset_and_epoch(log, n * plan.batch_bytes, number * plan.per_segment() + n * plan.batch_count, 0)
        upload = store.begin_upload(plan.key(number) + ".log")
        for part in range(0, len(log), 16 * MIB):
            data = bytes(log[part : part + 16 * MIB])
            upload.put_part(part // (16 * MIB) + 1, data, crc32c=crc32c(data))
        upload.complete()
        store.put(plan.key(number) + ".indexes", indexes, crc32c=crc32c(indexes))
