"""A watch mode tierer without its process. The test triggers each scan."""

import asyncio
from collections.abc import Mapping
from dataclasses import replace
from itertools import pairwise
from pathlib import Path
from unittest.mock import AsyncMock

from kit.builders.kafka_log_dirs import write_partition
from kit.fakes.kafka_cluster import FakeClusterClient
from kit.fakes.memory_store import MemoryStore
from tierd.base.clock import SystemClock
from tierd.base.ids import PartitionId, TopicPartition
from tierd.config.model import RemoteSettings
from tierd.config.topic_precedence import TopicDefaults
from tierd.reader.catalog.catalog import Catalog
from tierd.reader.catalog.schema import CopyState
from tierd.reader.inventory.bucket_inventory import BucketInventory
from tierd.remote.format.segment.keyring import NO_KEYS
from tierd.remote.object_keys import Keys
from tierd.remote.stores.factory import Bucket
from tierd.storage.format.batch import iter_batches
from tierd.storage.format.records import iter_records
from tierd.storage.fs.posix_disk import PosixDisk
from tierd.tiering.interface.command_results import CommandOutcome
from tierd.tiering.interface.options import TiererOptions, WatchOptions
from tierd.watch.cluster.cluster_client import open_broker_access
from tierd.watch.watch_tierer import WatchTierer

KEYS = Keys("p/")


class WatchTiererHarness:
    """Archives one topic's records only, and fills gaps at once instead of waiting for other nodes."""

    def __init__(
        self, root, store, log_dir, node, bootstrap, topic, *, clock=None, defaults=None, ring=NO_KEYS, **fields
    ):
        """*fields* are those of `WatchOptions`."""
        state = root / f"state-{node}"
        state.mkdir(parents=True, exist_ok=True)
        watch = WatchOptions(
            log_dirs=(log_dir,),
            pin_dirs=(root / f"pins-{node}",),
            pin_by_links=True,
            pin_max_bytes=None,
            include=(topic,),
            exclude=(),
            rescan_ms=100,
            client={"bootstrap.servers": bootstrap},
        )
        watch = replace(watch, **fields)
        options = TiererOptions(
            remote=RemoteSettings(url="file:/memory", compression="none", wal_interval_ms=None),
            state_dir=state,
            node_id=node,
            watch=watch,
        )
        if defaults is not None:
            options = replace(options, topics=TopicDefaults(tiering=True, defaults=defaults))
        self.store = store
        self.bucket = Bucket(store, KEYS, "memory:", ring=ring)
        self.inventory_catalog = Catalog.open(state / "catalog.sqlite")
        self.inventory = BucketInventory(self.bucket, self.inventory_catalog)
        disk, clock = PosixDisk(), clock or SystemClock()
        self.tierer = WatchTierer(
            options,
            clock,
            self.bucket,
            Catalog.open(state / "copies.sqlite"),
            open_broker_access(watch, node, disk, clock),
            disk=disk,
            inventory=self.inventory,
            drop_cached=lambda _: None,
        )

        self.tierer.pipeline.gap_filler.random_between = lambda least, most: 0
        self.tierer.kafka_metadata.complete_copy = AsyncMock(side_effect=lambda result, *_, **__: result)

    async def pin(self) -> None:
        """Do only the work that does not need the bucket."""
        await self.tierer.pipeline.update_pins()
        await self.tierer.pipeline.poll_cluster()

    async def run_cycle(self) -> None:
        """Scan, upload all eligible segments, and release the pins of uploaded ones."""
        tierer = self.tierer
        await tierer.pipeline.run_once()
        await tierer.leadership.wait_for_slices()
        copied = await tierer.copy_command.copy(wait=True, timeout_ms=None, report=lambda _: None)
        assert copied.outcome in (CommandOutcome.DONE, CommandOutcome.PINNED), copied
        await asyncio.to_thread(self.inventory.scan, incremental=True)
        await tierer.pipeline.gap_filler.run_once()
        await tierer.pipeline.run_once()

    async def close(self) -> None:
        await self.tierer.close()
        self.inventory_catalog.close()

    def records(self, part: PartitionId) -> Mapping[int, bytes]:
        """Return the values of the authoritative segments in the bucket, by offset. Asserts that there is no gap."""
        rows = [row.remote for row in self.inventory_catalog.segments(part, CopyState.COPY_FINISHED)]
        assert all(one.next_base == two.base for one, two in pairwise(rows))
        found: dict[int, bytes] = {}
        for row in rows:
            raw = self.bucket.store.get(row.log_key)
            for position, header in iter_batches(raw):
                batch = raw[position : position + header.size_bytes]
                for record in iter_records(batch, header, row.stem):
                    assert record.offset not in found
                    found[record.offset] = record.value or b""
        return found


async def start_node(
    root: Path, store: MemoryStore, node: int, name: TopicPartition, bounds: tuple[int, ...]
) -> WatchTiererHarness:
    """Start a node whose broker has one partition with the segments between *bounds*. Broker 1 is the leader."""
    log_dir = root / f"data-{node}"
    write_partition(log_dir, str(name), bounds)
    meta = log_dir / "meta.properties"
    meta.write_text(meta.read_text().replace("broker.id=1", f"broker.id={node}"))
    harness, cluster = WatchTiererHarness(root, store, log_dir, node, "127.0.0.1:1", "*"), FakeClusterClient()
    cluster.lead(name, bounds[-1])
    harness.tierer.pipeline.poller.cluster = cluster
    await harness.tierer.join_archive()
    return harness
