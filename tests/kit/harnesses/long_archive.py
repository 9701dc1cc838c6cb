"""A watch mode archive of any length that takes little memory, and a measurement of a node that starts on it."""

import asyncio
import gc
import hashlib
import logging
import tracemalloc
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from kit.builders.kafka_log_dirs import write_partition
from kit.fakes.kafka_cluster import FakeClusterClient
from kit.fakes.memory_store import MemoryStore
from kit.harnesses.watch_tierer import KEYS, WatchTiererHarness
from tierd.base.clock import SystemClock
from tierd.base.ids import TopicPartition, Uuid
from tierd.remote.format.head_pages import HeadEntry
from tierd.remote.format.heads import Head, update_head
from tierd.remote.format.views import EpochStart
from tierd.remote.object_keys import ObjectKind
from tierd.remote.store import ObjectInfo

TOPIC = "orders"
TOPIC_ID = Uuid(hashlib.sha256(TOPIC.encode()).digest()[:16])
"""The id that `write_partition` gives the topic."""
_RECORDS, _SIZE_BYTES = 1_000, 4_000


class LongArchive(MemoryStore):
    """A bucket that broker 1 has written. The heads are stored; the segments' objects exist only in listings."""

    def __init__(self, partitions: int, segments_per_partition: int) -> None:
        super().__init__(SystemClock())
        self.partitions, self.end = partitions, segments_per_partition * _RECORDS
        for partition in range(partitions):
            self._put_head(partition)

    def _put_head(self, partition: int) -> None:
        now_ms = SystemClock().now_ms()
        entries = tuple(
            HeadEntry(
                base=base, next_base=base + _RECORDS, segment_id=_segment_id(partition, base), size_bytes=_SIZE_BYTES,
                index_sizes=(_SIZE_BYTES // 4,) * 4, largest_timestamp_ms=now_ms, largest_timestamp_offset=base,
                append_ms=now_ms, records=_RECORDS, log_crc=base, indexes_crc=base, epochs=(EpochStart(0, base),),
            )
            for base in range(0, self.end, _RECORDS)
        )  # fmt: skip
        head = Head(
            topic=TOPIC, topic_id=TOPIC_ID, partition=partition, epoch=0, node=1, incarnation=TOPIC_ID, updated_ms=0,
            lineage=(EpochStart(0, 0),), begun_at=0, copied_to=self.end, entries=entries,
        )  # fmt: skip
        update_head(self, KEYS, lambda _: head, topic=TOPIC, topic_id=TOPIC_ID, partition=partition)

    def list_folders(self, prefix: str) -> Iterator[str]:
        folders = (KEYS.partition_folder(TOPIC, TOPIC_ID, partition) for partition in range(self.partitions))
        below = (folder.removeprefix(prefix) for folder in folders if folder.startswith(prefix) and folder != prefix)
        yield from sorted({*super().list_folders(prefix), *(f"{prefix}{rest.partition('/')[0]}/" for rest in below)})

    def list(self, prefix: str, start_after: str | None = None) -> Iterator[ObjectInfo]:
        for partition in range(self.partitions):
            folder = KEYS.partition_folder(TOPIC, TOPIC_ID, partition)
            for base in range(0, self.end, _RECORDS) if folder.startswith(prefix) else ():
                stem = f"{folder}{base:020}-{_segment_id(partition, base)}"
                for key in sorted(stem + kind for kind in ObjectKind):
                    if key > (start_after or ""):
                        yield ObjectInfo(key=key, size=_SIZE_BYTES, etag=f"{hash(key):032x}", modified_ms=0)
        yield from super().list(prefix, start_after)


def _segment_id(partition: int, base: int) -> Uuid:
    return Uuid(hashlib.blake2b(b"%d/%d" % (partition, base), digest_size=16).digest())


@dataclass(frozen=True)
class NodeMemory:
    retained_bytes: int
    peak_bytes: int


async def measure_node(root: Path, archive: LongArchive, *, is_leader: bool) -> NodeMemory:
    """Start a node whose broker leads or follows every partition, and return what its Python objects take."""
    log_dir, cluster, node = root / "data", FakeClusterClient(), 1 if is_leader else 2
    for partition in range(archive.partitions):
        directory = write_partition(log_dir, f"{TOPIC}-{partition}", (archive.end, archive.end))
        (directory / "leader-epoch-checkpoint").write_text("0\n1\n0 0\n")
        cluster.lead(TopicPartition(TOPIC, partition), archive.end)
    meta = log_dir / "meta.properties"
    meta.write_text(meta.read_text().replace("broker.id=1", f"broker.id={node}"))
    harness = WatchTiererHarness(root, archive, log_dir, node, "127.0.0.1:1", "*")
    harness.tierer.pipeline.poller.cluster = cluster  # type: ignore[assignment]
    logging.disable(logging.ERROR)  # about the missing producer snapshots; a captured error keeps its stack frames
    tracemalloc.start()
    try:
        await harness.tierer.join_archive()
        await asyncio.to_thread(harness.inventory.scan)
        await harness.tierer.pipeline.run_once()
        assert len(harness.inventory.heads) == archive.partitions
        assert len(harness.tierer.leadership.ownership.terms) == (archive.partitions if is_leader else 0)
        gc.collect()
        return NodeMemory(*tracemalloc.get_traced_memory())
    finally:
        tracemalloc.stop()
        logging.disable(logging.NOTSET)
        await harness.close()
