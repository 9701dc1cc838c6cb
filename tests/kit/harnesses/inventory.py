"""A recorded bucket in memory, scanned as archive mode scans it."""

import json
from dataclasses import dataclass
from pathlib import Path

from kit.fakes.clock import FakeClock
from kit.fakes.memory_store import MemoryStore
from kit.golden import golden
from tierd.base.ids import PartitionId, Uuid
from tierd.reader.catalog.catalog import Catalog
from tierd.reader.catalog.segment_loader import to_head_entry
from tierd.reader.inventory.bucket_inventory import BucketInventory
from tierd.reader.inventory.head_summary import HeadSummary, SpillFile, load_summary
from tierd.remote import crc
from tierd.remote.format.heads import Head, update_head
from tierd.remote.format.views import ArchivedPartition, ArchivedTopic
from tierd.remote.object_keys import Keys
from tierd.remote.stores.factory import Bucket
from tierd.remote.wrappers.read_only import ReadOnlyStore

KEYS = Keys("tier/")
PLAIN = Uuid.parse("pysNnPZjQveUrPTnyXRpQQ")
PART = PartitionId(PLAIN, 0)
END = 240


@dataclass(frozen=True)
class InventoryScan:
    topics: dict[Uuid, ArchivedTopic]
    removed: tuple[Uuid, ...]


class InventoryHarness:
    """A recorded bucket in memory, with a read-only inventory of it."""

    def __init__(self, root: Path, variant: str = "plain") -> None:
        self.store = MemoryStore(FakeClock())
        folder = golden("aiven") / f"bucket-{variant}"
        for path in sorted(folder.rglob("*.*")):
            self.put(path.relative_to(folder).as_posix(), path.read_bytes())
        self.catalog = Catalog.open(root / "catalog.sqlite")
        self.inventory = self.new_inventory()
        self.gets: list[str] = []
        self.store.before = lambda operation, key: self.gets.append(key) if operation.startswith("get") else None

    def new_inventory(self) -> BucketInventory:
        """Return the inventory of a restarted tierer, which keeps its catalog."""
        return BucketInventory(Bucket(ReadOnlyStore(self.store), KEYS, "memory:"), self.catalog)

    def put(self, key: str, data: bytes) -> None:
        self.store.put(key, data, crc32c=crc.crc32c(data))

    def scan(self) -> InventoryScan:
        self.gets.clear()
        return InventoryScan(self.inventory.scan(), tuple(self.inventory.take_removed()))

    def topic(self) -> ArchivedTopic:
        (topic,) = self.scan().topics.values()
        return topic

    def partition(self) -> ArchivedPartition:
        return self.topic().partitions[0]

    def keys(self, base: int) -> list[str]:
        """Return the keys of the segment at *base*: indexes, log and manifest."""
        return sorted(info.key for info in self.store.list("tier/") if f"/{base:020d}-" in info.key)

    def remove_objects(self, *keys: str) -> dict[str, bytes]:
        kept = {key: self.store.get(key) for key in keys}
        self.store.delete(keys)
        return kept

    def restore_objects(self, kept: dict[str, bytes]) -> None:
        for key, data in kept.items():
            self.put(key, data)

    def copy_as(self, topic_id: Uuid, *, written_ms: int) -> None:
        """Duplicate the topic's objects under another topic id with the same name."""
        for info in list(self.store.list("tier/plain-")):
            data = self.store.get(info.key)
            if info.key.endswith(".rsm-manifest"):
                document = json.loads(data)
                metadata = document["remoteLogSegmentMetadata"]
                metadata["remoteLogSegmentId"]["topicIdPartition"]["topicId"] = str(topic_id)
                metadata["eventTimestampMs"] = written_ms
                data = json.dumps(document).encode()
            self.put(info.key.replace(str(PLAIN), str(topic_id)), data)


def head_of(harness: InventoryHarness) -> Head:
    """Return the head that tierd would write for the scanned segments."""
    entries = tuple(to_head_entry(row) for row in harness.catalog.segments(PART))
    return Head(
        topic="plain", topic_id=PLAIN, partition=0, epoch=3, incarnation=PLAIN, updated_ms=0, copied_to=END,
        entries=entries,
    )  # fmt: skip


def summarize(head: Head) -> HeadSummary:
    """Return *head* as a scan keeps it."""
    bucket = Bucket(MemoryStore(FakeClock()), KEYS, "memory:")
    update_head(bucket.store, KEYS, lambda _: head, topic=head.topic, topic_id=head.topic_id, partition=head.partition)
    summary = load_summary(bucket, KEYS.head(head.topic, head.topic_id, head.partition), SpillFile(None), None)
    assert summary is not None
    return summary
