"""A real Kafka cluster with a watch mode tierd for each broker, all sharing one bucket."""

from collections.abc import Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from dataclasses import dataclass
from pathlib import Path

from kit.harnesses.bucket import BucketFixture
from kit.servers import kafka_cluster
from kit.servers.kafka_cluster import Cluster
from kit.servers.watch_daemon import WatchDaemon
from tierd.base.ids import PartitionId, Uuid
from tierd.reader.catalog.catalog import Catalog
from tierd.reader.catalog.remote_segment import RemoteSegment
from tierd.reader.catalog.schema import CopyState
from tierd.reader.inventory.bucket_inventory import BucketInventory
from tierd.remote.format.heads import Head, read_head

BROKERS = {
    "log.retention.check.interval.ms": "1000",
    "log.initial.task.delay.ms": "1000",
    "log.segment.delete.delay.ms": "1000",
    "log.flush.offset.checkpoint.interval.ms": "1000",
}
TIERDS = {"remote.head.interval.ms": "1s", "watch.rescan.interval.ms": "1s", "remote.refresh.interval.ms": "2s"}


@dataclass(frozen=True, slots=True)
class Fleet:
    kafka: Cluster
    tierds: Mapping[int, WatchDaemon]
    """By the node id of the watched broker."""
    remote_bucket: BucketFixture

    def head(self, topic: str, topic_id: Uuid, partition: int = 0) -> Head | None:
        """Read a partition's head from the bucket."""
        bucket = self.remote_bucket.bucket
        stored = read_head(bucket.store, bucket.keys, topic, topic_id, partition)
        return None if stored is None else stored.head

    def copied_to(self, ids: Mapping[str, Uuid], part: tuple[str, int]) -> int:
        """Return the partition's remote end offset. *ids* maps topic names to ids."""
        topic, partition = part
        head = self.head(topic, ids[topic], partition)
        return 0 if head is None else head.copied_to or 0

    def segments(self, part: PartitionId) -> list[RemoteSegment]:
        """Return the partition's authoritative segments, as a new reader of the bucket finds them."""
        with closing(Catalog.open(Path(":memory:"))) as catalog:
            BucketInventory(self.remote_bucket.bucket, catalog).scan()
            return [row.remote for row in catalog.segments(part, CopyState.COPY_FINISHED)]


@contextmanager
def running(
    home: Path,
    remote_bucket: BucketFixture,
    settings: Mapping[str, str] | None = None,
    brokers: Mapping[str, str] | None = None,
) -> Iterator[Fleet]:
    """Run a fleet. *settings* apply to every tierd, and *brokers* to every Kafka broker."""
    given = TIERDS | dict(remote_bucket.settings) | dict(settings or {})
    sets = [word for pair in given.items() for word in ("--set", "=".join(pair))]
    with kafka_cluster.running(home, BROKERS | dict(brokers or {})) as kafka:
        tierds = {
            node: WatchDaemon(
                home / f"tierd-{node}",
                remote_bucket.url,
                home / f"tierd-{node}.state",
                sets,
                dict(remote_bucket.env),
                kafka_config=broker.configuration,
            )
            for node, broker in kafka.nodes.items()
        }
        try:
            with ThreadPoolExecutor(len(tierds)) as threads:
                list(threads.map(WatchDaemon.start, tierds.values()))
            yield Fleet(kafka, tierds, remote_bucket)
        finally:
            for tierd in tierds.values():
                tierd.kill()
