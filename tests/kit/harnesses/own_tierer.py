"""An own mode tierer without its process, with an in-memory store, a fake broker and a fake clock."""

import asyncio
import os
from collections.abc import Awaitable, Callable
from pathlib import Path

from kit.fakes.clock import FakeClock
from kit.fakes.local_tier import FakeLocalTier
from kit.fakes.memory_store import MemoryStore
from kit.golden import golden
from tierd.base.ids import Uuid
from tierd.config.model import RemoteSettings
from tierd.config.topic_settings import DAY_MS, TopicSettings
from tierd.reader.catalog.catalog import Catalog
from tierd.reader.catalog.remote_segment import TopicState
from tierd.remote.format.claims import ClaimHolder
from tierd.remote.format.segment.keyring import NO_KEYS, KeyRing
from tierd.remote.format.views import Claim
from tierd.remote.object_keys import Keys
from tierd.remote.stores.factory import Bucket
from tierd.storage.view import PartitionView
from tierd.tiering.engine.mirror_tierer import MirrorTierer
from tierd.tiering.engine.own_tierer import OwnTierer
from tierd.tiering.interface.command_results import CommandProgress, CommandResult
from tierd.tiering.interface.options import MirrorOptions, OpenReport, OpenRequest, Role, RunIdentity, TiererOptions
from tierd.tiering.interface.repairs import HostState

SETTINGS = TopicSettings(local_retention_ms=None, tierd_delete_delay_ms=DAY_MS)
KEYS = Keys("p/")
REMOTE = RemoteSettings(url="file:/memory", compression="none", wal_interval_ms=None)
"""The tests read and damage the bytes of segments, and the fake broker takes no cuts."""


def run_identity(directory_id: str = "d", incarnation: bytes = b"") -> RunIdentity:
    holder = ClaimHolder(directory_id=directory_id, machine_id="m", inode=1)
    return RunIdentity(holder=holder, host="host-a", incarnation=Uuid(incarnation or os.urandom(16)))


def no_report(progress: CommandProgress) -> None:
    """Ignore the progress."""


class TiererHarness:
    """A tierer with its catalog and its fake broker."""

    def __init__(
        self,
        root: Path,
        store: MemoryStore,
        clock: FakeClock,
        state: str = "state",
        remote: RemoteSettings = REMOTE,
        ring: KeyRing = NO_KEYS,
        keys: Keys = KEYS,
        mirror: MirrorOptions | None = None,
    ) -> None:
        self.root, self.store, self.clock, self.keys = root, store, clock, keys
        self.local = FakeLocalTier()
        (root / state).mkdir(exist_ok=True)
        self.catalog = Catalog.open(root / state / "catalog.sqlite")
        self.options = TiererOptions(
            remote=remote, state_dir=root / state, retry_ms=1, startup_timeout_ms=50, fence_wait_ms=0, mirror=mirror
        )
        kind = OwnTierer if mirror is None else MirrorTierer
        self.tierer = kind(self.options, clock, Bucket(store, keys, "memory:", ring), self.catalog, self.local)
        self.local.changed = self.tierer.partition_changed

    def adopt(self, name: str, settings: TopicSettings = SETTINGS) -> PartitionView:
        return self.local.adopt(golden("kafka") / "clean" / name, self.root / "data", settings)

    async def open(
        self,
        identity: RunIdentity,
        *,
        recover: bool = False,
        topics: tuple[TopicState, ...] = (),
        claimed: Claim | None = None,
        local_epoch: int = 4,
        lost_host: bool = False,
        registry_epoch: int | None = None,
        promotes: bool = False,
        is_clean: bool = False,
    ) -> OpenReport:
        role = Role.PROMOTION if promotes else Role.BROKER
        return await self.tierer.open(
            OpenRequest(
                views=tuple(self.local.views.values()),
                topics=topics,
                local_epoch=local_epoch,
                identity=identity,
                role=role if self.options.mirror is None else Role.MIRROR,
                may_take_over=recover,
                claimed=claimed,
                lost_host=lost_host,
                registry_epoch=registry_epoch,
                host=HostState(is_clean=is_clean),
            )
        )

    async def copy(self) -> CommandResult:
        return await self.tierer.copy_command.copy(wait=True, timeout_ms=None, report=no_report)

    async def copy_only(self) -> None:
        """Upload the segments, without writing heads or topic files."""
        self.tierer.scheduler.retry_now()
        await self.local.until(
            lambda: not any(self.tierer.scheduler.planner.uncopied(part) for part in self.local.views)
        )

    def objects(self) -> set[str]:
        return {info.key for info in self.store.list(self.keys.prefix) if "/tierd/" not in f"/{info.key}"}

    async def close(self) -> None:
        await self.tierer.close()


async def copied(root: Path, store: MemoryStore, clock: FakeClock) -> tuple[TiererHarness, PartitionView]:
    """Return a tierer that holds the claim and has uploaded a recorded partition, but has not written its head."""
    harness = TiererHarness(root, store, clock)
    view = harness.adopt("codec-none-0")
    await harness.open(run_identity())
    await harness.copy_only()
    return harness, view


def run_with_tierer(
    tmp_path: Path,
    work: Callable[[TiererHarness], Awaitable[None]],
    remote: RemoteSettings = REMOTE,
    ring: KeyRing = NO_KEYS,
) -> None:
    async def run() -> None:
        clock = FakeClock()
        harness = TiererHarness(tmp_path, MemoryStore(clock), clock, remote=remote, ring=ring)
        try:
            await work(harness)
        finally:
            await harness.close()

    asyncio.run(run())
