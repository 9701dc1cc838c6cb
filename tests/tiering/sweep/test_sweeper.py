"""The sweep: what it deletes, in which order, when it refuses to run, and its schedule."""

import asyncio
from dataclasses import replace
from pathlib import Path

import pytest

from kit.fakes.clock import FakeClock
from kit.fakes.memory_store import MemoryStore
from kit.harnesses.bucket import BucketFixture, in_folder, in_s3
from kit.harnesses.many_partitions import require_overlap, upload_partitions
from kit.harnesses.own_tierer import KEYS, TiererHarness, run_identity, run_with_tierer
from kit.servers.seaweedfs import SeaweedServer
from tierd.base.clock import SystemClock
from tierd.base.errors import RemoteUnavailable
from tierd.base.ids import Uuid
from tierd.config.topic_settings import DAY_MS
from tierd.reader.catalog.remote_segment import TopicState
from tierd.remote import crc
from tierd.remote.object_keys import ObjectKind
from tierd.remote.store import DeleteOutcome, ObjectStore
from tierd.storage.view import PartitionView
from tierd.tiering.interface.command_results import CommandOutcome
from tierd.tiering.sweep import passes, sweeper
from tierd.tiering.sweep.orphans import LeftoverKind, SweepResult

LOG, INDEXES, MANIFEST = (kind.value for kind in ObjectKind)


async def _copied(harness: TiererHarness) -> PartitionView:
    view = harness.adopt("codec-none-0")
    await harness.open(run_identity())
    await harness.copy()
    await harness.tierer.publish_head(view.id)
    return view


def _put(store: ObjectStore, key: str) -> str:
    store.put(key, b"left", crc32c=crc.crc32c(b"left"))
    return key


def _stem(view: PartitionView, base: int, last: str = "A") -> str:
    folder = KEYS.partition_folder(view.name.topic, view.id.topic_id, view.name.partition)
    return f"{folder}{base:020d}-{'B' * 21}{last}"


def _advance_a_day(harness: TiererHarness) -> None:
    """Advance both the local and the bucket's clock by a day."""
    harness.clock.advance(DAY_MS)


async def _sweep(harness: TiererHarness, *, dry: bool = False) -> SweepResult:
    return await harness.tierer.sweeper.run(dry=dry)


def test_deletes_only_orphans_and_abandoned_uploads(tmp_path: Path) -> None:
    async def work(harness: TiererHarness) -> None:
        view = await _copied(harness)
        before = {info.key for info in harness.store.list("p/")}
        stem = _stem(view, view.closed[1].base)
        orphan = {_put(harness.store, stem + LOG), _put(harness.store, stem + INDEXES)}
        harness.store.begin_upload(_stem(view, view.closed[2].base, "Q") + LOG)
        foreign = _put(harness.store, "p/readme.txt")
        young = await _sweep(harness)
        assert (young.outcome, young.gone, young.found) == (CommandOutcome.DONE, 0, 3)
        assert [row.kind for row in young.rows] == [LeftoverKind.UNEXPLAINED, LeftoverKind.YOUNG, LeftoverKind.YOUNG]
        _advance_a_day(harness)
        dry = await _sweep(harness, dry=True)
        assert (dry.gone, dry.unexplained) == (2, 1)
        assert {info.key for info in harness.store.list("p/")} == before | orphan | {foreign}
        assert len(harness.store.uploads) == 1
        done = await _sweep(harness)
        assert (done.gone, done.bytes, done.unexplained) == (2, 8, 1)
        assert {info.key for info in harness.store.list("p/")} == before | {foreign}
        assert harness.store.uploads == {}
        assert (await _sweep(harness)).gone == 0

    run_with_tierer(tmp_path, work)


def test_manifests_are_deleted_before_their_data(tmp_path: Path) -> None:
    async def work(harness: TiererHarness) -> None:
        await _copied(harness)
        gone_id = Uuid(bytes(16))
        folder = KEYS.partition_folder("gone", gone_id, 0)
        stem = f"{folder}{0:020d}-{'B' * 21}A"
        for kind in (LOG, INDEXES, MANIFEST):
            _put(harness.store, stem + kind)
        raw = (
            f'{{"version":1,"topic":"gone","topic_id":"{gone_id}","partitions":1,"config":{{}},"created_ms":1,'
            '"deleted_ms":2,"epoch":0}'
        ).encode()
        harness.store.put(KEYS.topic_file("gone", gone_id), raw, crc32c=crc.crc32c(raw))
        head = _put(harness.store, KEYS.head("gone", gone_id, 0))
        _advance_a_day(harness)
        assert [row.kind for row in (await _sweep(harness, dry=True)).rows] == [LeftoverKind.UNEXPLAINED], (
            "no tombstone is known"
        )
        harness.catalog.load_topic_file(_deleted("gone", gone_id))
        deleted: list[str] = []
        harness.store.before = lambda operation, key: deleted.append(key) if operation == "delete" else None
        result = await _sweep(harness)
        assert (result.gone, result.unexplained) == (2, 0)
        assert deleted[0] == stem + MANIFEST
        assert set(deleted) == {stem + LOG, stem + INDEXES, stem + MANIFEST, head}
        assert KEYS.topic_file("gone", gone_id) in {info.key for info in harness.store.list("p/")}, "tombstones stay"

    run_with_tierer(tmp_path, work)


def _deleted(name: str, topic_id: Uuid) -> TopicState:
    return TopicState(topic=name, topic_id=topic_id, partitions=1, config={}, created_ms=1, deleted_ms=2)


def test_segment_with_a_lost_manifest_is_never_an_orphan(tmp_path: Path) -> None:
    """This holds even without a catalog row: the head lists it, or it is the only copy of its offsets."""

    async def work(harness: TiererHarness) -> None:
        view = await _copied(harness)
        row = harness.catalog.segments(view.id)[1]
        harness.store.delete([row.remote.manifest_key])
        harness.catalog.mark_delete_started(row)
        harness.catalog.mark_delete_finished(row)
        harness.local.views[view.id] = view = replace(view, local_start=view.active_base, closed=())
        harness.tierer.partition_changed(view)
        _advance_a_day(harness)
        (found,) = (await _sweep(harness)).rows
        assert (found.kind, found.gone) == (LeftoverKind.UNEXPLAINED, False)
        assert "listed in the head" in found.why
        harness.store.delete([KEYS.head(view.name.topic, view.id.topic_id, 0)])
        (found,) = (await _sweep(harness)).rows
        assert (found.kind, found.gone) == (LeftoverKind.UNEXPLAINED, False)
        assert "possibly the only copy of its offsets" in found.why

    run_with_tierer(tmp_path, work)


def test_sweep_requires_ownership_and_a_trusted_clock(tmp_path: Path) -> None:
    async def work(harness: TiererHarness) -> None:
        harness.adopt("codec-none-0")
        assert (await _sweep(harness)).outcome is CommandOutcome.UNAVAILABLE, "nothing is claimed yet"
        await harness.open(run_identity())
        harness.clock.step_wall(DAY_MS)
        result = await _sweep(harness)
        assert (result.outcome, bool(result.detail)) == (CommandOutcome.FAILED, True)
        harness.clock.step_wall(-DAY_MS)
        assert (await _sweep(harness)).outcome is CommandOutcome.DONE
        raw = harness.store.get(KEYS.owner(harness.tierer.context.claim.epoch))
        harness.store.put(KEYS.owner(harness.tierer.context.claim.epoch + 1), raw, crc32c=crc.crc32c(raw))
        assert (await _sweep(harness)).outcome is CommandOutcome.LOST

    run_with_tierer(tmp_path, work)


def test_reports_an_unreachable_bucket_and_refused_deletes(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    async def work(harness: TiererHarness) -> None:
        view = await _copied(harness)
        key = _put(harness.store, _stem(view, view.closed[1].base) + LOG)
        _advance_a_day(harness)

        def unavailable(operation: str, key: str) -> None:
            if operation == "list_uploads":
                raise RemoteUnavailable("S3 503")

        harness.store.before = unavailable
        result = await _sweep(harness)
        assert (result.outcome, result.gone) == (CommandOutcome.UNAVAILABLE, 0)
        harness.store.before = lambda operation, key: None
        plain = harness.store.delete
        harness.store.delete = lambda keys: tuple(DeleteOutcome(key, "AccessDenied: locked") for key in keys)  # type: ignore[method-assign]
        result = await _sweep(harness)
        assert (result.outcome, result.gone) == (CommandOutcome.FAILED, 0)
        assert [row.refused for row in result.rows] == ["AccessDenied: locked"]
        assert key in caplog.text or "refused a delete" in caplog.text
        harness.store.delete = plain  # type: ignore[method-assign]
        assert (await _sweep(harness)).gone == 1

    run_with_tierer(tmp_path, work)


def test_scheduled_sweep_runs_once_a_day(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    async def work(harness: TiererHarness) -> None:
        view = await _copied(harness)
        key = _put(harness.store, _stem(view, view.closed[1].base) + LOG)
        await harness.tierer.sweeper.tick()
        harness.clock.advance(DAY_MS // 2)
        lists: list[str] = []
        harness.store.before = lambda operation, key: lists.append(key) if operation == "list" else None
        await harness.tierer.sweeper.tick()
        assert lists == [], "it is not due"
        harness.clock.advance(DAY_MS // 2)
        await harness.tierer.sweeper.tick()
        assert key not in {info.key for info in harness.store.list("p/")}

    run_with_tierer(tmp_path, work)


def test_scheduled_sweep_can_be_disabled(tmp_path: Path) -> None:
    async def work(harness: TiererHarness) -> None:
        view = await _copied(harness)
        key = _put(harness.store, _stem(view, view.closed[1].base) + LOG)
        _advance_a_day(harness)
        remote = harness.options.remote.model_copy(update={"sweep_interval_ms": 0})
        harness.tierer.context.options = replace(harness.options, remote=remote)
        await harness.tierer.sweeper.tick()
        assert harness.store.head(key).size
        assert (await _sweep(harness)).gone == 1

    run_with_tierer(tmp_path, work)


def test_sweep_is_a_scheduled_job(tmp_path: Path) -> None:
    async def work(harness: TiererHarness) -> None:
        view = await _copied(harness)
        _advance_a_day(harness)
        key = _put(harness.store, _stem(view, view.closed[1].base) + LOG)
        _advance_a_day(harness)
        harness.tierer.context.options = replace(harness.options, sweep_poll_ms=20)
        gone = asyncio.Event()
        loop = asyncio.get_running_loop()

        def deleted(operation: str, at: str) -> None:
            if (operation, at) == ("delete", key):
                loop.call_soon_threadsafe(gone.set)

        harness.store.after = deleted
        harness.tierer.schedule()
        async with asyncio.timeout(60):
            await gone.wait()

    run_with_tierer(tmp_path, work)


@pytest.mark.parametrize("where", ["file", pytest.param("s3", marks=pytest.mark.s3)])
def test_sweeps_a_real_store(tmp_path: Path, where: str, request: pytest.FixtureRequest) -> None:
    """The same rules apply to a file store and to an S3 server."""
    if where == "file":
        target: BucketFixture = in_folder(tmp_path / "bucket")
    else:
        server: SeaweedServer = request.getfixturevalue("weed_server")
        target = in_s3(server, "sweep")

    async def work() -> None:
        clock = FakeClock(SystemClock().now_ms())
        harness = TiererHarness(tmp_path, MemoryStore(clock), clock)
        store, keys = target.bucket.store, target.bucket.keys
        harness.tierer.context.bucket = target.bucket
        view = harness.adopt("codec-none-0")
        try:
            await harness.open(run_identity())
            await harness.copy()
            before = {info.key for info in store.list(keys.prefix)}
            stem = keys.prefix + _stem(view, view.closed[1].base).removeprefix("p/")
            _put(store, stem + LOG)
            store.begin_upload(stem[:-1] + "Q" + LOG).put_part(1, b"x", crc32c=crc.crc32c(b"x"))
            assert (await _sweep(harness)).gone == 0
            harness.tierer.context.options = replace(harness.options, age_guard_ms=0)
            result = await _sweep(harness)
            assert (result.outcome, result.gone) == (CommandOutcome.DONE, 2), result
            assert {info.key for info in store.list(keys.prefix)} == before
            assert list(store.list_uploads(keys.prefix)) == []
        finally:
            await harness.close()

    asyncio.run(work())


@pytest.mark.parametrize("where", ["file", pytest.param("s3", marks=pytest.mark.s3)])
def test_resumed_listing_of_a_real_store_has_each_key_once(tmp_path, where, request, monkeypatch):
    """The order of the folders `t`, `t-1` and `t.2` differs from the byte order of their keys."""
    target = (
        in_folder(tmp_path / "bucket") if where == "file" else in_s3(request.getfixturevalue("weed_server"), "resume")
    )
    store, keys = target.bucket.store, target.bucket.keys
    names = [f"{topic}/{partition}/{name}" for topic in ("t", "t-1", "t.2") for partition in (1, 10) for name in "ab"]
    expected = sorted(_put(store, keys.prefix + name) for name in names)
    monkeypatch.setattr(passes, "WINDOW_KEYS", 1)
    windows = [next(passes.iter_windows(store, keys, None))]
    while (after := windows[-1].resume_after) is not None:
        windows.append(next(passes.iter_windows(store, keys, after)))
    assert sorted(info.key for window in windows for folder in window.folders for info in folder.objects) == expected


def test_page_is_deleted_once_its_head_omits_it(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("tierd.remote.format.head_pages.MAX_PAGE_ENTRIES", 2)

    async def work(harness: TiererHarness) -> None:
        view = await _copied(harness)
        where = (view.name.topic, view.id.topic_id, 0)
        named = list(harness.store.list(KEYS.pages_folder(*where)))
        assert len(named) == len(view.closed) // 2 > 0
        _put(harness.store, KEYS.page(*where, 0, 9, view.id.topic_id))
        assert (await _sweep(harness)).gone == 0
        _advance_a_day(harness)
        assert (await _sweep(harness)).gone == 1
        assert list(harness.store.list(KEYS.pages_folder(*where))) == named

    run_with_tierer(tmp_path, work)


def test_heads_are_read_and_batches_deleted_in_parallel(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def work(harness: TiererHarness) -> None:
        views = await upload_partitions(harness, 3)
        before = harness.objects()
        for view in views:
            _put(harness.store, _stem(view, view.closed[1].base) + LOG)
        _advance_a_day(harness)
        monkeypatch.setattr(sweeper, "_BATCH", 1)
        reads = require_overlap(3, lambda operation, key: operation != "list" and KEYS.partitions_folder in key)
        deletes = require_overlap(3, lambda operation, _: operation == "delete")
        harness.store.before = lambda operation, key: reads(operation, key) or deletes(operation, key)
        assert (await _sweep(harness)).gone == 3
        assert harness.objects() == before

    run_with_tierer(tmp_path, work)


def test_windows_never_split_a_segment(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise the data of an unknown segment would be seen without its manifest, and deleted as an orphan."""

    async def work(harness: TiererHarness) -> None:
        for view in await upload_partitions(harness, 2):
            _put(harness.store, _stem(view, view.closed[1].base) + LOG)
            for suffix in (LOG, INDEXES, MANIFEST):
                _put(harness.store, _stem(view, view.closed[2].base) + suffix)
        _advance_a_day(harness)
        monkeypatch.setattr(passes, "WINDOW_KEYS", 1)
        result = await _sweep(harness)
        assert (result.found, result.gone, result.unexplained) == (4, 2, 2)

    run_with_tierer(tmp_path, work)
