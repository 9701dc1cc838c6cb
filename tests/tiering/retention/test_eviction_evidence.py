"""A local segment is deleted only if all three of its objects are confirmed. A differing one is uploaded again."""

import asyncio
import sqlite3
from contextlib import closing, suppress
from dataclasses import replace

import pytest

from kit.fakes.clock import FakeClock
from kit.fakes.local_tier import view_of
from kit.fakes.memory_store import MemoryStore
from kit.harnesses.own_tierer import KEYS, SETTINGS, TiererHarness, no_report, run_identity
from kit.harnesses.verify import DEEP, FRESH, VerifyHarness, flip, replaced
from tierd.base.errors import RemoteUnavailable, StartRefused
from tierd.reader.verify.findings import Verdict
from tierd.remote.errors import ObjectArchived
from tierd.remote.format.heads import read_head
from tierd.remote.format.segment.keyring import KeyRing
from tierd.remote.stores.factory import Bucket
from tiering.retention.test_emergency_drop import FakeDisk, create_dropper
from tiering.test_key_rotation import key, ring

MANIFEST = ".rsm-manifest"


def change_after(marker):
    """Return a function that changes the character after *marker*, keeping the size."""

    def change(raw):
        at = raw.index(marker) + len(marker)
        return raw[:at] + (b"2" if raw[at : at + 1] == b"1" else b"1") + raw[at + 1 :]

    return change


DAMAGE = {
    "data key": (MANIFEST, change_after(b'"dataKey":"old:')),
    "key id": (MANIFEST, change_after(b'"dataKey":"')),
    "aad": (MANIFEST, change_after(b'"aad":"')),
    "timestamp": (MANIFEST, change_after(b'"maxTimestampMs":')),
    "log": (".log", flip),
}


class Installation:
    def __init__(self, root):
        self.root = root
        self.clock = FakeClock()
        self.store = MemoryStore(self.clock)

    def run(self, work, keys=None, state="state", **view_changes):
        async def scenario():
            harness = TiererHarness(self.root, self.store, self.clock, state, ring=keys or ring("old", active="old"))
            try:
                directory = self.root / "data" / "txn-0"
                view = view_of(directory, SETTINGS) if directory.exists() else harness.adopt("txn-0")
                harness.local.views[view.id] = replace(view, **view_changes)
                await harness.open(run_identity())
                await work(harness, view)
            finally:
                await harness.close()

        asyncio.run(asyncio.wait_for(scenario(), 60))

    def damage(self, name):
        """Damage the first segment, and return the object's key."""
        suffix, change = DAMAGE[name]
        damaged = next(info.key for info in self.store.list("p/") if info.key.endswith(suffix))
        replaced(self.store, damaged, change)
        return damaged

    def forget_manifests(self):
        """Make the catalog that of an earlier release, after its migration."""
        with closing(sqlite3.connect(self.root / "state" / "catalog.sqlite")) as db:
            db.executescript("UPDATE segments SET manifest_etag = NULL, manifest_crc = NULL")

    def verify(self, keys, depth=DEEP):
        report = VerifyHarness(Bucket(self.store, KEYS, "memory:", keys))(depth)
        return Verdict.FAILURE in {partition.verdict for partition in report.checkpoint.reports}

    def record_reads(self):
        reads = []
        self.store.before = lambda operation, key: reads.append(key) if operation in ("get", "head") else None
        return reads


async def copy(harness, view):
    await harness.copy()
    await harness.tierer.publisher.tick()


async def evict(harness, view):
    await harness.tierer.evict_command.evict(no_report)


async def evict_by_retention(harness, view):
    harness.local.set(view.id, settings=replace(SETTINGS, local_retention_bytes=1))
    await harness.tierer.retention.tick()


async def evict_for_space(harness, view):
    harness.tierer.dropper = create_dropper(harness, FakeDisk(free=0))
    harness.local.set(view.id, settings=replace(SETTINGS, local_retention_ms=10**12))  # the dropper learns of the view
    await harness.tierer.dropper.tick()


@pytest.fixture
def installation(tmp_path):
    installation = Installation(tmp_path)
    installation.run(copy)
    return installation


def require_repair(installation, damaged, delete_local, keys=None):
    async def work(harness, view):
        await delete_local(harness, view)
        await harness.local.until(lambda: not harness.tierer.context.losses.ids(view.id))
        await copy(harness, view)
        assert not damaged.startswith(harness.catalog.covering(view.id, 0).stem)
        await evict(harness, view)
        assert harness.local.views[view.id].closed == ()

    installation.run(work, keys)
    assert not installation.verify(keys or ring("old"))


@pytest.mark.slow
@pytest.mark.parametrize("delete_local", [evict, evict_by_retention, evict_for_space])
def test_every_eviction_uploads_a_damaged_manifest_again(installation, delete_local):
    require_repair(installation, installation.damage("data key"), delete_local)


async def confirm_for_retirement(harness, view):
    with suppress(RemoteUnavailable):
        await harness.tierer.retention.evictor.require_copies(harness.local.views[view.id])
        harness.local.set(view.id, closed=())


@pytest.mark.parametrize("can_write_head", [True, False])
@pytest.mark.parametrize("delete_local", [evict, evict_by_retention, confirm_for_retirement])
def test_repaired_segment_stays_local_until_readers_get_its_new_copy(installation, delete_local, can_write_head):
    """They prefer the copy that the head lists, and a listing does not show them that it is corrupt."""
    damaged = installation.damage("log")

    def refuse_heads(operation, key):
        if operation == "put" and key.startswith(KEYS.partitions_folder):
            raise RemoteUnavailable("simulated")

    async def work(harness, view):
        await evict(harness, view)
        await harness.local.until(lambda: not harness.tierer.context.losses.ids(view.id))
        if not can_write_head:
            installation.store.before = refuse_heads
        await delete_local(harness, view)
        head = read_head(installation.store, KEYS, view.name.topic, view.id.topic_id, view.id.partition).head
        is_local = any(segment.base == 0 for segment in harness.local.views[view.id].closed)
        assert (str(head.entries[0].segment_id) in damaged, is_local) == (not can_write_head, not can_write_head)

    installation.run(work)


@pytest.mark.slow
@pytest.mark.parametrize("damage", DAMAGE)
@pytest.mark.parametrize("history", ["earlier release", "lost catalog"])
def test_damage_is_found_without_a_recorded_manifest(installation, history, damage):
    damaged = installation.damage(damage)
    if history == "earlier release":
        installation.forget_manifests()
    else:
        for path in (installation.root / "state").glob("catalog.sqlite*"):
            path.unlink()
    require_repair(installation, damaged, evict)


def test_rotation_does_not_hide_damage(installation):
    async def rotate_and_evict(harness, view):
        await harness.tierer.rotation.rotate(no_report)
        await evict(harness, view)

    require_repair(installation, installation.damage("aad"), rotate_and_evict, ring("old", "new", active="new"))


@pytest.mark.parametrize("is_rotated", [False, True])
def test_intact_segments_are_evicted_without_reading_them(installation, is_rotated):
    async def work(harness, view):
        if is_rotated:
            await harness.tierer.rotation.rotate(no_report)
        reads = installation.record_reads()
        await evict(harness, view)
        assert harness.local.views[view.id].closed == ()
        assert [key for key in reads if key.startswith("p/txn-")] == []

    installation.run(work, ring("old", "new", active="new"))


@pytest.mark.parametrize("is_cold", [False, True])
def test_segments_of_an_earlier_release_are_evicted_without_a_new_upload(installation, is_cold):
    def refuse_reads(operation, key):
        if operation == "get" and key.startswith("p/txn-"):
            raise ObjectArchived(key, "InvalidObjectState", "the object is in Glacier")

    async def work(harness, view):
        before = harness.catalog.segments(view.id)
        if is_cold:
            installation.store.before = refuse_reads
        await evict(harness, view)
        assert harness.local.views[view.id].closed == ()
        assert harness.catalog.segments(view.id) == before

    installation.forget_manifests()
    installation.run(work)


@pytest.mark.slow
@pytest.mark.parametrize("damage", ["data key", "key id"])
def test_manifest_that_the_key_cannot_decrypt_fails_verification_and_is_healed(installation, damage):
    async def heal(harness, view):
        assert harness.tierer.integrity.suspect_range(view.id, 0, 1) == 1
        await harness.tierer.retention.tick()

    damaged = installation.damage(damage)
    assert installation.verify(ring("old"), FRESH)
    assert installation.verify(ring("old"))
    assert not installation.verify(ring()), "a key that is not configured proves nothing"
    installation.forget_manifests()
    require_repair(installation, damaged, heal)


@pytest.mark.parametrize("state", ["state", "new state"])
def test_damaged_manifest_of_the_only_segment_does_not_refuse_the_start(tmp_path, state):
    async def started(harness, view):
        assert harness.tierer.context.held
        assert len(harness.catalog.segments(view.id)) == 1

    async def copy_first(harness, view):
        harness.local.set(view.id, recovery_point=view.closed[0].next_base)
        await harness.local.until(lambda: harness.catalog.covering(view.id, 0) is not None)
        await harness.tierer.publish_head(view.id)

    installation = Installation(tmp_path)
    installation.run(copy_first, recovery_point=0)
    with pytest.raises(StartRefused, match="does not decrypt"):
        installation.run(started, KeyRing({"old": key("new")}, "old"), recovery_point=0)
    installation.damage("data key")
    installation.run(started, state=state, recovery_point=0)
