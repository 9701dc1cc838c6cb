"""How many requests heads cost, their parallelism, and which of them a startup rewrites."""

import asyncio
import threading
from collections import Counter
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import pytest

from kit.harnesses.own_tierer import KEYS, TiererHarness, run_identity, run_with_tierer
from tierd.base.ids import PartitionId, TopicPartition, Uuid
from tierd.reader.catalog.catalog import HEADS_MS
from tierd.reader.catalog.remote_segment import TopicState
from tierd.remote.format import head_pages
from tierd.remote.format.heads import HEAD, Gap, Head, StoredHead, read_head
from tierd.storage.view import PartitionView
from tierd.tiering.startup.bucket_reconciler import HEADS_EPOCH
from tierd.tiering.upload import head_writer

_TIMEOUT_S = 10


def add_partitions(harness: TiererHarness, view: PartitionView, count: int) -> list[PartitionId]:
    """Add *count* partitions without closed segments to the topic of *view*."""
    parts = [PartitionId(view.id.topic_id, number) for number in range(1, count + 1)]
    for part in parts:
        name = TopicPartition(view.name.topic, part.partition)
        harness.local.views[part] = replace(view, id=part, name=name, closed=())
    return parts


def record_requests(harness: TiererHarness, folder: str = KEYS.partitions_folder) -> list[str]:
    requests: list[str] = []
    harness.store.before = lambda operation, key: requests.append(operation) if key.startswith(folder) else None
    return requests


def head_of(harness: TiererHarness, view: PartitionView) -> Head:
    stored = read_head(harness.store, KEYS, view.name.topic, view.id.topic_id, view.id.partition)
    assert stored is not None
    return stored.head


async def restart(harness: TiererHarness, directory_id: str = "d", *, is_clean: bool = False) -> TiererHarness:
    """Start another run on the same state directory. The previous one writes nothing more."""
    again = TiererHarness(harness.root, harness.store, harness.clock)
    again.local.views = dict(harness.local.views)
    harness.tierer.context.stopping = True
    harness.catalog.close()
    epoch = harness.tierer.context.claim.epoch
    await again.open(run_identity(directory_id), recover=directory_id != "d", local_epoch=epoch, is_clean=is_clean)
    return again


def test_batch_is_parallel_with_one_put_per_head_and_one_ownership_check(tmp_path: Path) -> None:
    async def work(harness: TiererHarness) -> None:
        view = harness.adopt("codec-none-0")
        parts = add_partitions(harness, view, 8)
        del harness.local.views[view.id]
        await harness.open(run_identity())
        harness.catalog.heads.mark_dirty(parts)
        requests, barrier = Counter[str](), threading.Barrier(len(parts), timeout=_TIMEOUT_S)

        def before(operation: str, key: str) -> None:
            requests[operation] += 1
            if operation == "put":
                barrier.wait()

        harness.store.before = before
        assert await harness.tierer.publisher.flush() is None
        assert requests == {"list": 1, "put": len(parts)}
        assert harness.catalog.dirty_heads() == []

    run_with_tierer(tmp_path, work)


def test_topic_files_are_written_in_parallel(tmp_path: Path) -> None:
    async def work(harness: TiererHarness) -> None:
        ids = [Uuid(bytes([number]) * 16) for number in range(1, 5)]
        topics = [TopicState(topic="t", topic_id=each, partitions=1, config={}, created_ms=1) for each in ids]
        await harness.open(run_identity(), topics=tuple(topics))
        barrier = threading.Barrier(len(topics), timeout=_TIMEOUT_S)
        harness.store.before = lambda operation, key: barrier.wait() if operation == "put" else None
        assert await harness.tierer.publisher.flush() is None

    run_with_tierer(tmp_path, work)


def test_concurrent_batches_share_an_fsync(tmp_path: Path) -> None:
    async def work(harness: TiererHarness) -> None:
        parts = add_partitions(harness, harness.adopt("codec-none-0"), 20)
        await harness.open(run_identity())
        publisher = harness.tierer.publisher
        async with publisher._stamping:  # as during an earlier fsync
            writes = asyncio.gather(*(publisher.write_heads([part]) for part in parts))
            await asyncio.sleep(0)
        assert all(await writes)
        assert int(harness.catalog.get(HEADS_MS) or 0) - harness.clock.now_ms() <= 1  # each fsync adds 1

    run_with_tierer(tmp_path, work)


def test_change_during_a_write_keeps_the_head_dirty(tmp_path: Path) -> None:
    async def work(harness: TiererHarness) -> None:
        view = harness.adopt("codec-none-0")
        await harness.open(run_identity())
        await harness.copy_only()
        harness.store.before = lambda operation, key: harness.catalog.set_log_start(view.id, 7)
        assert await harness.tierer.publisher.write_heads([view.id])
        assert (head_of(harness, view).log_start, harness.catalog.dirty_heads()) == (0, [view.id])

    run_with_tierer(tmp_path, work)


def test_sparse_segments_are_measured_once(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def work(harness: TiererHarness) -> None:
        view = harness.adopt("compacted-0")
        measured, measure = [], head_writer.measure_segment
        monkeypatch.setattr(head_writer, "measure_segment", lambda files: measured.append(files) or measure(files))
        await harness.open(run_identity())
        await harness.copy()
        assert measured
        measured.clear()
        assert await harness.tierer.publisher.write_heads([view.id])
        assert measured == []

    run_with_tierer(tmp_path, work)


def test_restart_leaves_unchanged_heads_alone_and_remembers_their_etags(tmp_path: Path) -> None:
    async def work(harness: TiererHarness) -> None:
        view = harness.adopt("codec-none-0")
        add_partitions(harness, view, 20)
        await harness.open(run_identity())
        await harness.copy()
        requests = record_requests(harness, KEYS.topic_folder(view.name.topic, view.id.topic_id))
        again = await restart(harness, is_clean=True)
        assert requests == ["list"], "a topic with few segments is listed at once"
        requests = record_requests(harness)
        again = await restart(again, is_clean=True)
        await again.tierer.publisher.tick()
        assert requests == ["list"]
        again.local.set(view.id, log_start=10)
        await again.tierer.publisher.tick()
        assert requests == ["list", "put"]
        head = head_of(again, view)
        assert (head.epoch, head.log_start, len(head.entries)) == (
            again.tierer.context.claim.epoch,
            10,
            len(view.closed),
        )
        await again.close()

    run_with_tierer(tmp_path, work)


def _head_key(view: PartitionView) -> str:
    return KEYS.head(view.name.topic, view.id.topic_id, 0)


def _page_key(harness: TiererHarness) -> str:
    return next(info.key for info in harness.store.list(KEYS.partitions_folder) if info.key.endswith(".zst"))


def _overwrite_page(harness: TiererHarness, view: PartitionView) -> None:
    harness.clock.advance(1_000)
    harness.store.keep(_page_key(harness), b"garbage", None)


def _drop_totals(harness: TiererHarness, view: PartitionView) -> None:
    """Leave the head, and the catalog's record of it, as an earlier release would."""
    head = HEAD.get(harness.store, _head_key(view))[0]
    head = replace(head, pages=tuple(replace(page, totals=None) for page in head.pages))
    stored = StoredHead(head, HEAD.put(harness.store, _head_key(view), head).etag)
    harness.catalog.heads.finish_write(harness.catalog.heads.begin_write(view.id), stored)


_CAUSES: dict[str, Callable[[TiererHarness, PartitionView], object]] = {
    "head is missing": lambda harness, view: harness.store.delete([_head_key(view)]),
    "head is corrupt": lambda harness, view: harness.store.keep(_head_key(view), b"garbage", None),
    "page is missing": lambda harness, view: harness.store.delete([_page_key(harness)]),
    "page is corrupt": _overwrite_page,
    "pages have no totals": _drop_totals,
    "crash during a write": lambda harness, view: harness.catalog.heads.begin_write(view.id),
    "earlier release ran": lambda harness, view: harness.catalog.put(HEADS_EPOCH, "0"),
    "log lost records": lambda harness, view: harness.local.views.update({view.id: replace(view, lost=((900, 901),))}),
}


@pytest.mark.parametrize("cause", _CAUSES)
def test_restart_rewrites_an_outdated_head(tmp_path: Path, cause: str, monkeypatch: pytest.MonkeyPatch) -> None:
    async def work(harness: TiererHarness) -> None:
        view = harness.adopt("codec-none-0")
        await harness.open(run_identity())
        await harness.copy()
        _CAUSES[cause](harness, view)
        again = await restart(harness)
        await again.tierer.publisher.tick()
        head = head_of(again, view)
        assert (head.epoch, len(head.entries)) == (again.tierer.context.claim.epoch, len(view.closed))
        assert all(page.totals for page in head.pages)
        await again.close()

    monkeypatch.setattr(head_pages, "MAX_PAGE_ENTRIES", 2)
    run_with_tierer(tmp_path, work)


def test_idle_head_stays_within_a_few_claims_of_the_newest(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def work(harness: TiererHarness) -> None:
        view, epochs = harness.adopt("codec-none-0"), []
        await harness.open(run_identity())
        await harness.copy()
        first = head_of(harness, view).epoch
        for _ in range(4):
            harness = await restart(harness, is_clean=True)
            await harness.tierer.publisher.tick()
            epochs.append(head_of(harness, view).epoch - first)
        assert epochs == [0, 2, 2, 4]
        await harness.close()

    monkeypatch.setattr("tierd.tiering.startup.bucket_loader._MAX_LATER_CLAIMS", 2)
    run_with_tierer(tmp_path, work)


def test_takeover_fences_every_partition_even_across_a_crash(tmp_path: Path) -> None:
    async def work(harness: TiererHarness) -> None:
        view = harness.adopt("codec-none-0")
        add_partitions(harness, view, 2)
        await harness.open(run_identity())
        await harness.copy()
        again = await restart(await restart(harness, "other"), "other")
        await again.tierer.publisher.tick()
        epochs = [head_of(again, each).epoch for each in again.local.views.values()]
        assert epochs == [again.tierer.context.claim.epoch] * 3
        await again.close()

    run_with_tierer(tmp_path, work)


def test_deleting_a_partition_keeps_a_concurrent_drop_of_another(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def work(harness: TiererHarness) -> None:
        view = harness.adopt("codec-none-0")
        deleted, other = add_partitions(harness, view, 2)
        await harness.open(run_identity())
        catalog, gap = harness.catalog, Gap(start=0, stop=5, reason="the disk was full")
        catalog.drop_uncopied(deleted, view.name.topic, gap)
        loop, dropped, json_without = asyncio.get_running_loop(), threading.Event(), catalog.dropped.json_without

        def drop_other() -> None:
            catalog.drop_uncopied(other, view.name.topic, gap)
            dropped.set()

        def race(part: PartitionId) -> str:
            text = json_without(part)
            loop.call_soon_threadsafe(drop_other)
            dropped.wait(0.2)
            return text

        monkeypatch.setattr(catalog.dropped, "json_without", race)
        await harness.tierer.publisher.delete_partitions([row for row in catalog.partitions() if row.part == deleted])
        await asyncio.to_thread(dropped.wait, _TIMEOUT_S)
        assert (catalog.dropped.of(deleted), catalog.dropped.of(other)) == ((), (gap,))

    run_with_tierer(tmp_path, work)
