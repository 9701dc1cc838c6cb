"""Upload, delete, key rotation and restore operations that are small enough to be interrupted at every step."""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, replace
from functools import cache
from pathlib import Path

from kit.fakes.clock import FakeClock
from kit.fakes.instrumented_store import instrument_store
from kit.fakes.local_tier import view_of
from kit.harnesses.own_tierer import SETTINGS, TiererHarness, no_report, run_identity
from tierd.base.clock import SystemClock
from tierd.base.files import Disk
from tierd.cli.main import run
from tierd.config.model import RemoteSettings
from tierd.config.topic_settings import DAY_MS
from tierd.reader.catalog.remote_segment import TopicState
from tierd.remote.format.segment.keyring import load_key_ring
from tierd.remote.stores.factory import Bucket, open_store
from tierd.storage.view import PartitionView
from tierd.tiering.interface.command_results import CommandOutcome

Operation = Callable[[TiererHarness, PartitionView], Awaitable[None]]

PARTITION = "codec-none-0"
_SETTINGS = replace(SETTINGS, retention_ms=None, tierd_delete_delay_ms=0)
_IN_PARTS = {"part_bytes": 4096}
"""Smaller than a segment, and than the minimum part size of S3."""
ring_of = cache(load_key_ring)


async def copy(harness: TiererHarness, view: PartitionView) -> None:
    assert (await harness.copy()).outcome is CommandOutcome.DONE


async def delete_oldest(harness: TiererHarness, view: PartitionView) -> None:
    """Let retention delete all closed segments but the newest."""
    kept_bytes = view.closed[-1].size_bytes + view.active_bytes
    harness.local.set(view.id, settings=replace(view.settings, retention_bytes=kept_bytes))
    await harness.tierer.retention.tick()
    await harness.tierer.retention.deleter.tick()


async def delete_topic(harness: TiererHarness, view: PartitionView) -> None:
    harness.tierer.topic_changed(
        TopicState(
            topic=view.name.topic, topic_id=view.id.topic_id, partitions=1, config={}, created_ms=1, deleted_ms=2
        )
    )
    await harness.tierer.publisher.tick()
    await harness.tierer.retention.deleter.tick()


async def rotate(harness: TiererHarness, view: PartitionView) -> None:
    assert (await harness.tierer.rotation.rotate(no_report)).outcome is CommandOutcome.DONE


@dataclass(frozen=True, slots=True)
class TiererRun:
    """Starts a tierer whose partition and state are in *root*, and runs one operation."""

    root: Path
    remote: RemoteSettings
    operation: Operation
    keys: tuple[Path, ...]
    """The encryption keys; the last one is active."""

    def __call__(self, disk: Disk, count: Callable[[], None]) -> None:
        """Run in the child process that is killed."""
        assert self.remote.url is not None
        asyncio.run(self._run(open_store(self.remote.url, self.remote, disk=disk, clock=SystemClock()), count))

    def complete(self, bucket: Bucket) -> None:
        """Run to completion in this process."""
        asyncio.run(self._run(bucket, lambda: None))

    async def _run(self, bucket: Bucket, count: Callable[[], None]) -> None:
        clock = FakeClock(SystemClock().now_ms())
        remote = self.remote.model_copy(update=_IN_PARTS if bucket.url.startswith("file:") else {})
        ring = ring_of(self.keys, self.keys[-1].stem if self.keys else None)
        harness = TiererHarness(
            self.root, instrument_store(bucket.store, clock), clock, remote=remote, ring=ring, keys=bucket.keys
        )
        view = view_of(self.root / PARTITION, _SETTINGS)
        harness.local.views[view.id] = view
        try:
            await harness.open(run_identity())
            count()
            await self.operation(harness, view)
            await harness.tierer.publisher.tick()
            clock.advance(DAY_MS)  # the leftovers of a failed upload are kept until in-flight requests must have ended
            await harness.tierer.retention.deleter.tick()
        finally:
            await harness.close()


def restore(words: Sequence[str], disk: Disk, count: Callable[[], None]) -> None:
    """Run `tierd restore` in the child process that is killed."""
    from tierd.recovery.restore import writer  # the other operations do not need this slow import

    vars(writer)["PosixDisk"] = lambda: disk
    count()
    assert run(words) == 0
