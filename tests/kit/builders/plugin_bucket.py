"""Builds small partitions with chosen segment boundaries, in a bucket with the layout of Aiven's plugin."""

import os
from collections.abc import Iterable
from dataclasses import dataclass, field

from kit.builders.remote_log import indexed
from kit.fakes.clock import FakeClock
from kit.fakes.memory_store import MemoryStore
from kit.harnesses.own_tierer import KEYS
from tierd.base.ids import Uuid
from tierd.remote import crc
from tierd.remote.format.segment.chunk_index import FixedChunks
from tierd.remote.format.segment.manifest import IndexFiles, Manifest, encode_manifest, join_indexes
from tierd.remote.format.views import EpochStart
from tierd.remote.object_keys import ObjectKind, SegmentName
from tierd.remote.stores.factory import Bucket
from tierd.storage.format.batch import ControlType, encode_batch, encode_control_batch, iter_batches
from tierd.storage.format.batch_header import CONTROL, TRANSACTIONAL, parse_header
from tierd.storage.format.indexes import AbortedEntry, encode_txn_index
from tierd.storage.format.metadata_files import EpochEntry, encode_epochs
from tierd.storage.format.records import Record
from tierd.storage.format.snapshot_file import encode_snapshot
from tierd.storage.state.producer_state import ProducerStateManager, aborted_entry, apply_batch

EPOCH = 3
"""The leader epoch of all batches before an election."""

FENCE_LIKE_COMMIT = 1 << 16
"""A producer id for which the key of Redpanda's fence batch reads as the type COMMIT."""


@dataclass
class PartitionBuilder:
    topic: str
    partition: int = 0
    topic_id: Uuid = field(default_factory=lambda: Uuid(b"\x01" + os.urandom(15)))
    batches: list[bytes] = field(default_factory=list)
    append_ms: dict[int, int] = field(default_factory=dict)
    """The time of the last append of each segment, by its end offset."""
    epochs: list[EpochEntry] = field(default_factory=lambda: [EpochEntry(EPOCH, 0)])
    has_snapshots: bool = True
    """Old releases of the plugin stored no producer snapshots."""

    @property
    def epoch(self) -> int:
        return self.epochs[-1].epoch

    def elect(self, end: int) -> None:
        """Elect a leader whose log ends at *end*. That is an unclean election if later batches exist."""
        self.batches = [raw for raw in self.batches if parse_header(raw).next_offset <= end]
        self.epochs = [*(entry for entry in self.epochs if entry.start_offset < end), EpochEntry(self.epoch + 1, end)]

    @property
    def end(self) -> int:
        return parse_header(self.batches[-1]).next_offset if self.batches else 0

    def log(self, start: int = 0, stop: int = 1 << 62) -> bytes:
        """The batches in that range."""
        headers = ((parse_header(raw), raw) for raw in self.batches)
        return b"".join(raw for header, raw in headers if start <= header.base_offset and header.next_offset <= stop)

    def data(
        self, timestamp_ms: int, records: int = 1, *, producer: tuple[int, int] | None = None, sequence: int = 0
    ) -> int:
        """Append a batch and return its base offset. With *producer* (id, epoch), it is transactional."""
        base = self.end
        values = [Record(base + i, timestamp_ms, b"k%d" % i, b"v" * 50) for i in range(records)]
        producer_id, epoch = producer or (-1, -1)
        self.batches.append(
            encode_batch(
                values,
                leader_epoch=self.epoch,
                producer_id=producer_id,
                producer_epoch=epoch,
                base_sequence=sequence if producer else -1,
                attributes=TRANSACTIONAL if producer else 0,
            )
        )
        return base

    def marker(self, timestamp_ms: int, producer: tuple[int, int], *, abort: bool = False) -> int:
        base = self.end
        self.batches.append(
            encode_control_batch(
                base,
                ControlType.ABORT if abort else ControlType.COMMIT,
                producer_id=producer[0],
                producer_epoch=producer[1],
                timestamp_ms=timestamp_ms,
                coordinator_epoch=0,
                leader_epoch=self.epoch,
            )
        )
        return base

    def redpanda_fence(self, timestamp_ms: int, producer_id: int) -> None:
        """Append the control batch with which Redpanda begins a transaction. Its key contains the producer id."""
        record = Record(self.end, timestamp_ms, b"\x0a" + producer_id.to_bytes(8, "little"), b"\2" + bytes(20))
        self.batches.append(
            encode_batch(
                [record], leader_epoch=self.epoch, producer_id=producer_id, producer_epoch=0, attributes=CONTROL
            )
        )

    def upload(self, store: MemoryStore, *ranges: tuple[int, int]) -> None:
        """Upload these offset ranges as segments. They may overlap."""
        for base, stop in ranges:
            self._put(store, base, stop)

    def _put(self, store: MemoryStore, base: int, stop: int) -> None:
        log = self.log(base, stop)
        producers, aborted = ProducerStateManager(), list[AbortedEntry]()
        for raw in self.batches:
            header = parse_header(raw)
            if header.next_offset > stop:
                break
            entry = aborted_entry(apply_batch(producers, header, raw, 0))
            if entry is not None and entry.marker_offset >= base:
                aborted.append(entry)
        plain = indexed(log, base, 100)
        epochs = [entry for entry in self.epochs if entry.start_offset < stop]
        by_start = {max(base, entry.start_offset): entry.epoch for entry in epochs}
        files = IndexFiles(
            offset=plain.offset,
            timestamp=plain.timestamp,
            producer_snapshot=encode_snapshot(producers.entries()) if self.has_snapshots else b"",
            leader_epoch=encode_epochs(epochs),
            transaction=encode_txn_index(aborted) if aborted else None,
        )
        indexes, layout = join_indexes(files)
        name = SegmentName(self.topic, self.topic_id, self.partition, base, Uuid(b"\x01" + os.urandom(15)))
        manifest = Manifest(
            topic=self.topic,
            topic_id=self.topic_id,
            partition=self.partition,
            segment_id=name.segment_id,
            base=base,
            next_base=stop,
            largest_timestamp_ms=max(header.max_timestamp_ms for _, header in iter_batches(log)),
            node_id=1,
            written_ms=self.append_ms.get(stop, 1),
            epochs=tuple(EpochStart(epoch, start) for start, epoch in by_start.items()),
            chunks=FixedChunks(
                original_chunk_bytes=1 << 30,  # one chunk
                original_file_bytes=len(log),
                transformed_chunk_bytes=1 << 30,
                final_transformed_bytes=len(log),
            ),
            layout=layout,
            transactions_empty=not aborted,
        )
        for kind, data in (
            (ObjectKind.LOG, log),
            (ObjectKind.INDEXES, indexes),
            (ObjectKind.MANIFEST, encode_manifest(manifest)),
        ):
            store.put(KEYS.segment(name, kind), data, crc32c=crc.crc32c(data))


def bucket_of(parts: Iterable[tuple[PartitionBuilder, list[tuple[int, int]]]]) -> Bucket:
    store = MemoryStore(FakeClock())
    for part, ranges in parts:
        part.upload(store, *ranges)
    return Bucket(store, KEYS, "memory:")
