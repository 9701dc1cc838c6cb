"""On a slow link, ranges are small, few are in flight, and no byte is downloaded twice."""

import asyncio
import threading
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from kit.builders.aiven_buckets import recorded_bucket, recorded_ring
from kit.builders.remote_log import FAR, PART, SMALL, bodies, content, read_all, reader_of, run, synthetic
from kit.fakes.clock import FakeClock
from kit.fakes.memory_store import MemoryStore
from tierd.config.topic_settings import MIB
from tierd.remote.transfer.scheduler import TransferScheduler
from tierd.remote.wrappers.availability import MonitoredStore
from tierd.tiering.fetch import download_queue
from tierd.tiering.fetch.download_queue import MIN_BUDGET_BYTES, Download, DownloadQueue, DownloadRate
from tierd.tiering.fetch.extents import ReaderOptions
from tierd.tiering.fetch.remote_reader import RemoteReader


def record_log_downloads(store: MemoryStore, clock: FakeClock, bytes_per_s: int) -> list[int]:
    """Return a list that receives the size of each GET of a `.log` object. A GET advances *clock* by its duration."""
    sizes, get, link = list[int](), store.get, threading.Lock()

    def timed_get(key: str, *args: Any, **kwargs: Any) -> bytes:
        data = get(key, *args, **kwargs)
        with link:
            clock.advance(1000 * len(data) // bytes_per_s)
            if key.endswith(".log"):
                sizes.append(len(data))
        return data

    store.get = timed_get  # type: ignore[method-assign]
    return sizes


def download(rate: DownloadRate, now_ms: int, duration_ms: int, size_bytes: int) -> int:
    rate.on_start(now_ms)
    rate.on_finish(now_ms + duration_ms, size_bytes)
    return now_ms + duration_ms


def test_budget_follows_the_rate_and_ignores_idle_time() -> None:
    rate = DownloadRate()
    assert rate.budget_bytes(0) == MIN_BUDGET_BYTES
    now_ms = download(rate, 0, 1000, 100 * MIB)
    now_ms = download(rate, now_ms + 5000, 1000, 100 * MIB)
    assert rate.budget_bytes(now_ms) == 400 * MIB
    assert rate.budget_bytes(now_ms + 60_000) == MIN_BUDGET_BYTES, "the rate may have changed"
    for _ in range(60):
        now_ms = download(rate, now_ms, 1000, 2 * MIB)
    assert 8 * MIB <= rate.budget_bytes(now_ms) < 9 * MIB


@pytest.mark.slow
@pytest.mark.parametrize(("bytes_per_s", "is_slow"), [(MIB, True), (1000 * MIB, False)])
def test_range_size_follows_the_rate(tmp_path: Path, bytes_per_s: int, is_slow: bool) -> None:
    log, clock = synthetic(1, 240, value_bytes=50_000, per_batch=1), FakeClock()
    sizes = record_log_downloads(log.store, clock, bytes_per_s)

    async def work() -> None:
        reader = RemoteReader(log.store, log.rows, tmp_path, clock, ReaderOptions())
        assert await read_all(reader, 0, MIB) == bodies(log.batches)
        assert reader.arrivals > len(sizes)
        await reader.close()

    run(work)
    assert (max(sizes) < 2 * MIB) == is_slow


def test_waiting_clients_are_served_in_order_within_the_budget() -> None:
    gates = [threading.Event() for _ in range(16)]

    async def work() -> None:
        clock = FakeClock()
        queue = DownloadQueue(TransferScheduler(), None, clock)
        downloads = [Download(lambda gate=gate: gate.wait(60), urgent=True, size_bytes=MIB) for gate in gates]
        for each in downloads:
            queue.start(each)
        assert queue.max_range_bytes() == MIN_BUDGET_BYTES // 17
        assert not queue.allows_read_ahead(1)
        assert await queue.run(Download(lambda: "header", urgent=True)) == "header"
        for number, gate in enumerate(gates):
            assert [each for each in queue._submitted if each.size_bytes] == downloads[number : number + 4]
            clock.advance(1000)
            gate.set()
            while downloads[number] in queue._submitted:
                await asyncio.sleep(0)
        assert queue.allows_read_ahead(MIB)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(download_queue, "STALLED_MS", 3_600_000)
        run(work)


def test_hanging_download_does_not_hold_back_the_others(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(download_queue, "STALLED_MS", 1)
    gate = threading.Event()

    async def work() -> None:
        queue = DownloadQueue(TransferScheduler(), None, FakeClock())
        hanging = Download(lambda: gate.wait(120), urgent=True, size_bytes=MIN_BUDGET_BYTES)
        queue.start(hanging)
        assert await queue.run(Download(lambda: "range", urgent=True, size_bytes=MIB)) == "range"
        assert not hanging.future.done()
        gate.set()
        await queue.close()

    run(work)


@pytest.mark.parametrize("variant", ["plain", "zstd", "enc", "enc-nocomp"])
def test_small_ranges_download_each_byte_once(tmp_path: Path, variant: str) -> None:
    """The ranges end within batches and within chunks."""
    store, rows = recorded_bucket(variant)
    sizes, first = record_log_downloads(store, FakeClock(), MIB), rows.segments[0]
    options = ReaderOptions(first_bytes=700, stretch_bytes=700, range_bytes=2800, read_ahead=0)

    async def work() -> None:
        reader = RemoteReader(store, rows, tmp_path, FakeClock(), options, recorded_ring())
        offset, size_bytes = first.base, 0
        while (found := await reader.read(first.part, offset, max_bytes=MIB, stop=FAR, committed=False)).stop:
            size_bytes += len(content(found))
            offset = found.stop
        assert size_bytes == sum(segment.size_bytes for segment in rows.segments)
        await reader.close()

    run(work)
    assert sum(sizes) == sum(segment.stored_bytes or segment.size_bytes for segment in rows.segments)


def test_leftover_that_was_damaged_in_transit_is_downloaded_again(tmp_path: Path) -> None:
    log = synthetic(1, 10)
    get, damaged = log.store.get, list[str]()

    def damage_first_range(key: str, *args: Any, **kwargs: Any) -> bytes:
        data = get(key, *args, **kwargs)
        if not key.endswith(".log") or damaged:
            return data
        damaged.append(key)
        return data[:-1] + bytes([data[-1] ^ 1])

    log.store.get = damage_first_range  # type: ignore[method-assign]

    async def work() -> None:
        async with reader_of(log, tmp_path, replace(SMALL, first_bytes=1500, read_ahead=0)) as reader:
            assert await read_all(reader, 0, MIB) == bodies(log.batches)

    run(work)


def test_forgotten_segment_leaves_no_leftover(tmp_path: Path) -> None:
    log = synthetic(1, 10)

    async def work() -> None:
        async with reader_of(log, tmp_path, replace(SMALL, first_bytes=1500)) as reader:
            content(await reader.read(PART, 0, max_bytes=1, stop=FAR, committed=False))
            assert reader._pool._leftovers.segment_ids
            await reader.purge(lambda _: set())
            assert not reader._pool.segment_ids

    run(work)


def test_response_that_arrives_slowly_is_no_outage() -> None:
    log, clock = synthetic(1, 2), FakeClock()
    store = MonitoredStore(log.store, clock)

    def receive_slowly(pieces: Any) -> tuple[int, int]:
        clock.advance(100_000)
        next(pieces)
        return store.calls.silent_ms, store.calls.oldest_ms

    assert store.pieces(log.rows.segments[0].log_key, 0, 100, receive_slowly) == (0, 0)
