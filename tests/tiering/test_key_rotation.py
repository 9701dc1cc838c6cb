"""`tierd keys rotate` rewrites only manifests, resumes after an interruption, and makes the old key unnecessary."""

import asyncio
import json
from collections.abc import Awaitable, Callable, Iterator
from dataclasses import dataclass, field, replace
from functools import cache
from pathlib import Path

import pytest
from cryptography.hazmat.primitives.asymmetric import rsa

from kit.checkers import aiven_decoder
from kit.fakes.clock import FakeClock
from kit.fakes.local_tier import view_of
from kit.fakes.memory_store import MemoryStore
from kit.fakes.versioned_memory_store import VersionedMemoryStore
from kit.harnesses.many_partitions import require_overlap
from kit.harnesses.own_tierer import KEYS, REMOTE, SETTINGS, TiererHarness, no_report, run_identity
from tierd.base.errors import RemoteUnavailable, StartRefused
from tierd.reader.catalog.lost_segments import find_faults
from tierd.reader.listing.folders import list_objects
from tierd.reader.versions.damage_search import find_damage
from tierd.remote.crc import crc32c
from tierd.remote.format.heads import read_head
from tierd.remote.format.segment.keyring import KeyRing
from tierd.remote.format.views import Claim, ClaimState
from tierd.remote.transfer.scheduler import TransferScheduler
from tierd.storage.view import PartitionView
from tierd.tiering.interface.command_results import CommandOutcome, CommandProgress
from tierd.tiering.key_rotation import KeyRotation, warn_of_missing_kept_keys


@cache
def key(key_id: str) -> rsa.RSAPrivateKey:
    """The keys differ in size, so that rotation changes the size of a manifest."""
    return rsa.generate_private_key(public_exponent=65537, key_size=2048 if key_id == "old" else 2304)


def ring(*ids: str, active: str | None = None) -> KeyRing:
    return KeyRing({key_id: key(key_id) for key_id in ids}, active)


@dataclass
class Installation:
    """A bucket and a state directory that are shared by consecutive runs."""

    root: Path
    clock: FakeClock = field(default_factory=FakeClock)
    store: MemoryStore = field(init=False)

    def __post_init__(self) -> None:
        self.store = VersionedMemoryStore(self.clock)

    def run(self, keys: KeyRing, work: Callable[[TiererHarness, PartitionView], Awaitable[None]]) -> None:
        async def scenario() -> None:
            harness = TiererHarness(self.root, self.store, self.clock, remote=REMOTE, ring=keys)
            try:
                directory = self.root / "data" / "txn-0"
                view = view_of(directory, SETTINGS) if directory.exists() else harness.adopt("txn-0")
                harness.local.views[view.id] = view
                await harness.open(run_identity())
                await work(harness, view)
            finally:
                await harness.close()

        asyncio.run(asyncio.wait_for(scenario(), 60))

    def objects(self, suffix: str) -> dict[str, bytes]:
        return {info.key: self.store.get(info.key) for info in self.store.list("p/") if info.key.endswith(suffix)}


@pytest.fixture
def installation(tmp_path: Path) -> Iterator[Installation]:
    """A bucket whose segments are encrypted with the key `old`."""
    installation = Installation(tmp_path)

    async def copy(harness: TiererHarness, view: PartitionView) -> None:
        await harness.copy()
        await harness.tierer.publisher.tick()
        assert harness.catalog.key_uses() == {
            "old": (len(view.closed), sum(map(len, installation.objects(".log").values())))
        }

    installation.run(ring("old", active="old"), copy)
    return installation


BOTH = ("old", "new")


def key_ids(installation: Installation) -> set[str]:
    return {
        json.loads(raw)["encryption"]["dataKey"].partition(":")[0]
        for raw in installation.objects(".rsm-manifest").values()
    }


def test_rotation_changes_only_the_data_keys_in_manifests(installation: Installation) -> None:
    before = installation.objects("")
    progress: list[CommandProgress] = []

    async def work(harness: TiererHarness, view: PartitionView) -> None:
        rotation = harness.tierer.rotation
        planned = await rotation.plan()
        assert (planned.outcome, planned.segments) == (CommandOutcome.DONE, len(view.closed))
        assert [(row.start, row.stop) for row in planned.planned] == [(0, view.active_base)]
        assert installation.objects(".rsm-manifest") == {
            key: raw for key, raw in before.items() if "rsm-manifest" in key
        }
        assert [(use.key_id, use.active, use.segments) for use in rotation.list_keys()] == [
            ("new", True, 0),
            ("old", False, len(view.closed)),
        ]
        metadata = {name: installation.store.head(name).metadata for name in installation.objects(".rsm-manifest")}
        result = await rotation.rotate(progress.append)
        assert (result.outcome, result.segments) == (CommandOutcome.DONE, len(view.closed))
        assert {name: installation.store.head(name).metadata for name in metadata} == metadata
        rows = harness.catalog.segments(view.id)
        assert find_faults(rows, list_objects(installation.store, KEYS, rows)) == {}
        assert set(harness.catalog.key_uses()) == {"new"}
        again = await rotation.rotate(no_report)
        assert (again.outcome, again.segments) == (CommandOutcome.DONE, 0)
        await harness.tierer.publisher.tick()
        head = read_head(installation.store, KEYS, view.name.topic, view.id.topic_id, 0)
        assert head is not None
        assert {entry.key_id for entry in head.head.entries} == {"new"}
        assert None not in {entry.smallest_timestamp_ms for entry in head.head.entries}

    installation.run(ring(*BOTH, active="new"), work)
    assert progress[-1].segments_done == progress[-1].segments > 3
    assert progress[-1].bytes_done == progress[-1].bytes
    for suffix in (".log", ".indexes"):
        assert installation.objects(suffix) == {name: raw for name, raw in before.items() if name.endswith(suffix)}
    for name, raw in installation.objects(".rsm-manifest").items():
        old, new = json.loads(before[name]), json.loads(raw)
        assert new["encryption"].pop("dataKey").startswith("new:")
        assert old["encryption"].pop("dataKey").startswith("old:")
        assert new == old
        stem = name.removesuffix(".rsm-manifest")
        found = aiven_decoder.decode(raw, before[stem + ".log"], before[stem + ".indexes"], {"new": key("new")})
        local = installation.root / "data" / "txn-0" / f"{new['remoteLogSegmentMetadata']['startOffset']:020d}.log"
        assert found.log == local.read_bytes()


def test_old_key_can_be_removed_only_after_rotation(installation: Installation) -> None:
    async def nothing(harness: TiererHarness, view: PartitionView) -> None:
        """Only the startup is tested."""

    async def rotate(harness: TiererHarness, view: PartitionView) -> None:
        assert (await harness.tierer.rotation.rotate(no_report)).outcome is CommandOutcome.DONE

    count = len(installation.objects(".log"))
    for keys in (ring("new", active="new"), ring()):
        with pytest.raises(StartRefused, match=f"{count} segments under 'old'"):
            installation.run(keys, nothing)
    installation.run(ring(*BOTH, active="new"), rotate)
    installation.run(ring("new", active="new"), nothing)
    with pytest.raises(StartRefused, match=f"{count} segments under 'new'"):
        installation.run(ring("old", active="old"), nothing)


@pytest.mark.parametrize("lose_answer", [False, True])
def test_rotation_resumes_after_a_bucket_outage(installation: Installation, lose_answer: bool) -> None:
    """The bucket fails after every third write, either before the write takes effect or after."""
    count = len(installation.objects(".log"))
    left = [3]

    def fail_write(operation: str, name: str) -> None:
        if operation == "put" and name.endswith(".rsm-manifest"):
            left[0] -= 1
            if left[0] < 0:
                raise RemoteUnavailable("away")

    async def work(harness: TiererHarness, view: PartitionView) -> None:
        done = 0
        for _ in range(count):
            left[0] = 3
            installation.store.before, installation.store.after = (
                (lambda *_: None, fail_write) if lose_answer else (fail_write, lambda *_: None)
            )
            result = await harness.tierer.rotation.rotate(no_report)
            done += result.segments
            if result.outcome is CommandOutcome.DONE:
                break
            assert result.outcome is CommandOutcome.UNAVAILABLE
            assert lose_answer or key_ids(installation) == set(BOTH)
        installation.store.before = installation.store.after = lambda *_: None
        assert (await harness.tierer.rotation.rotate(no_report)).outcome is CommandOutcome.DONE
        assert set(harness.catalog.key_uses()) == {"new"}

    installation.run(ring(*BOTH, active="new"), work)
    assert key_ids(installation) == {"new"}


class Killed(Exception):
    """Simulates the death of the process: nothing after it runs."""


@pytest.mark.slow
@pytest.mark.parametrize("after", [False, True])
def test_rotation_resumes_after_a_kill_at_any_write(installation: Installation, after: bool) -> None:
    """Rotate back and forth: each run is killed before or after a manifest write, and the next one completes it."""
    count = len(installation.objects(".log"))
    left = [0]

    def kill(operation: str, name: str) -> None:
        if operation == "put" and name.endswith(".rsm-manifest"):
            left[0] -= 1
            if left[0] <= 0:
                raise Killed

    async def killed(harness: TiererHarness, view: PartitionView) -> None:
        installation.store.before, installation.store.after = (
            (lambda *_: None, kill) if after else (kill, lambda *_: None)
        )
        with pytest.raises(Killed):
            await harness.tierer.rotation.rotate(no_report)
        installation.store.before = installation.store.after = lambda *_: None

    async def finished(harness: TiererHarness, view: PartitionView) -> None:
        assert (await harness.tierer.rotation.rotate(no_report)).outcome is CommandOutcome.DONE
        rows = harness.catalog.segments(view.id)
        assert find_faults(rows, list_objects(installation.store, KEYS, rows)) == {}

    for number, dies_at in enumerate((1, count // 2, count)):
        target = BOTH[(number + 1) % 2]
        left[0] = dies_at
        installation.run(ring(*BOTH, active=target), killed)
        installation.run(ring(*BOTH, active=target), finished)
        assert key_ids(installation) == {target}
    for name, raw in installation.objects(".rsm-manifest").items():
        stem = name.removesuffix(".rsm-manifest")
        log, indexes = installation.store.get(stem + ".log"), installation.store.get(stem + ".indexes")
        aiven_decoder.decode(raw, log, indexes, {key_id: key(key_id) for key_id in BOTH})


def test_already_rotated_manifests_only_update_the_catalog(installation: Installation) -> None:
    """The manifests are ahead of the catalog after a crash between the two writes."""

    async def work(harness: TiererHarness, view: PartitionView) -> None:
        rows = harness.catalog.segments(view.id)
        await harness.tierer.rotation.rotate(no_report)
        for row in rows:
            harness.catalog.record_rewrap(row, "old", row.manifest_bytes)
        before = installation.objects(".rsm-manifest")
        result = await harness.tierer.rotation.rotate(no_report)
        assert (result.outcome, result.segments) == (CommandOutcome.DONE, len(rows))
        assert installation.objects(".rsm-manifest") == before

    installation.run(ring(*BOTH, active="new"), work)


def test_missing_and_corrupt_manifests_fail_the_rotation_but_not_other_segments(installation: Installation) -> None:
    async def work(harness: TiererHarness, view: PartitionView) -> None:
        rows = harness.catalog.segments(view.id)
        installation.store.delete([rows[0].remote.manifest_key])
        broken = rows[1].remote.manifest_key
        raw = installation.store.get(broken).replace(b'"dataKey":"old:', b'"dataKey":"old:AAAA')
        installation.store.put(broken, raw, crc32c=crc32c(raw))
        result = await harness.tierer.rotation.rotate(no_report)
        assert result.outcome is CommandOutcome.FAILED
        assert result.detail.startswith("the old key remains on 2 segments: ")
        assert result.segments == len(rows) - 2
        assert installation.store.get(broken) == raw
        harness.catalog.mark_delete_started(replace(rows[0], released_ms=installation.clock.now_ms()))
        result = await harness.tierer.rotation.rotate(no_report)
        assert result.detail.startswith("the old key remains on 1 segment: ")
        assert broken in result.detail

    installation.run(ring(*BOTH, active="new"), work)


def test_superseded_segment_needs_its_key_while_it_has_the_only_copy(installation: Installation, caplog) -> None:
    async def work(harness: TiererHarness, view: PartitionView) -> None:
        rotation = harness.tierer.rotation
        await rotation.rotate(no_report)
        only_copy, expired = harness.catalog.segments(view.id)[1:3]
        for row in (only_copy, expired):
            key = row.remote.manifest_key
            installation.store.put(key, before[key], crc32c=crc32c(before[key]))
            harness.catalog.record_rewrap(row, "old", len(before[key]))
        only_copy, expired = harness.catalog.segments(view.id)[1:3]
        harness.catalog.mark_delete_started(only_copy, replace(expired, released_ms=installation.clock.now_ms()))
        assert {use.key_id: use.segments for use in rotation.list_keys()}["old"] == 1
        warn_of_missing_kept_keys(harness.catalog, ring("new", active="new"))
        assert "lacks key 'old', which 1 superseded segment needs" in caplog.text
        for result in (await rotation.plan(), await rotation.rotate(no_report)):
            assert (result.outcome, result.segments) == (CommandOutcome.DONE, 1)
        assert b'"dataKey":"new:' in installation.store.get(only_copy.remote.manifest_key)
        assert {use.key_id: use.segments for use in rotation.list_keys()}["old"] == 0

    before = installation.objects(".rsm-manifest")
    installation.run(ring(*BOTH, active="new"), work)


def test_missing_manifest_fails_rotation_until_it_is_restored(installation: Installation) -> None:
    async def work(harness: TiererHarness, view: PartitionView) -> None:
        rotation = harness.tierer.rotation
        missing = harness.catalog.segments(view.id)[1].remote.manifest_key
        backup = installation.store.get(missing)
        installation.store.delete([missing])
        for result in (await rotation.plan(), await rotation.rotate(no_report)):
            assert result.outcome is CommandOutcome.FAILED
            assert missing in result.detail
            assert "the manifest is missing; keep key 'old'" in result.detail
        assert {use.key_id: use.segments for use in rotation.list_keys()}["old"] == 1
        installation.store.put(missing, backup, crc32c=crc32c(backup))
        assert (await rotation.rotate(no_report)).outcome is CommandOutcome.DONE
        assert key_ids(installation) == {"new"}

    installation.run(ring(*BOTH, active="new"), work)


def test_without_an_active_key_or_the_claim_nothing_is_written(installation: Installation) -> None:
    before = installation.objects(".rsm-manifest")

    async def idle(harness: TiererHarness, view: PartitionView) -> None:
        for result in (await harness.tierer.rotation.plan(), await harness.tierer.rotation.rotate(no_report)):
            assert result.outcome is CommandOutcome.FAILED
            assert "remote.encryption.key.active" in result.detail

    async def lost(harness: TiererHarness, view: PartitionView) -> None:
        harness.tierer.context.claim_status.update(Claim(state=ClaimState.LOST, epoch=9, detail="taken"))
        rotation: KeyRotation = harness.tierer.rotation
        assert (await rotation.rotate(no_report)).outcome is CommandOutcome.LOST

    installation.run(ring(*BOTH), idle)
    installation.run(ring(*BOTH, active="new"), lost)
    assert installation.objects(".rsm-manifest") == before


def test_different_key_under_an_id_in_use_is_refused(installation: Installation) -> None:
    async def nothing(harness: TiererHarness, view: PartitionView) -> None:
        pytest.fail("it has started")

    before = installation.objects("")
    with pytest.raises(StartRefused, match="'old' does not decrypt"):
        installation.run(KeyRing({"old": key("new")}, "old"), nothing)
    assert installation.objects("") == before


def test_slow_manifest_does_not_hold_up_the_others(installation: Installation, monkeypatch: pytest.MonkeyPatch) -> None:
    async def work(harness: TiererHarness, view: PartitionView) -> None:
        first, *_, last = sorted(installation.objects(".rsm-manifest"))
        monkeypatch.setattr(TransferScheduler, "width", 2)
        installation.store.before = require_overlap(
            2, lambda operation, key: operation == "put" and key in (first, last)
        )
        assert (await harness.tierer.rotation.rotate(lambda _: None)).segments == len(view.closed) > 2

    installation.run(ring(*BOTH, active="new"), work)


def test_purge_tells_a_rotation_from_a_rollback(installation: Installation) -> None:
    store = installation.store
    manifest_key, old = min(installation.objects(".rsm-manifest").items())

    async def work(harness: TiererHarness, view: PartitionView) -> None:
        await harness.tierer.rotation.rotate(no_report)
        await harness.tierer.publisher.tick()
        assert not find_damage(harness.tierer.context.bucket, store)
        store.put(manifest_key, old, crc32c=crc32c(old))
        assert [item.key for item in find_damage(harness.tierer.context.bucket, store)] == [manifest_key]

    installation.run(ring(*BOTH, active="new"), work)
