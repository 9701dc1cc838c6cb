"""Read-ahead sizing: the calculation, and its effect on a reader's requests."""

import asyncio
from dataclasses import replace
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kit.builders.remote_log import FAR, PART, SMALL, RemoteLog, content, run, synthetic
from kit.fakes.clock import FakeClock
from tierd.tiering.fetch.extents import ReaderOptions
from tierd.tiering.fetch.read_ahead import ReadHistory, size_read_ahead, smallest_range
from tierd.tiering.fetch.remote_reader import RemoteReader

MIB = 1024 * 1024
LARGEST = ReaderOptions().range_bytes
SHARE = ReaderOptions().read_ahead * LARGEST


def reads(count: int, size_bytes: int, thought_ms: int) -> ReadHistory:
    """Return the history of a reader that reads *size_bytes* per request and pauses between requests."""
    history = ReadHistory().after_response(size_bytes)
    for _ in range(count - 1):
        history = history.after_request(thought_ms).after_response(size_bytes)
    return history


def test_default_ranges_are_4_to_16_mib() -> None:
    assert smallest_range(LARGEST) == 4 * MIB
    assert LARGEST == 16 * MIB


def test_window_grows_with_the_bytes_read_sequentially() -> None:
    begun = size_read_ahead(reads(2, MIB, 5), SHARE, LARGEST)
    assert (begun.window_bytes, begun.range_bytes) == (16 * MIB, 16 * MIB // 3)
    middle = size_read_ahead(reads(3, MIB, 5), SHARE, LARGEST)
    assert (middle.window_bytes, middle.range_bytes) == (24 * MIB, 8 * MIB)
    long = size_read_ahead(reads(100, 8 * MIB, 5), SHARE, LARGEST)
    assert (long.window_bytes, long.range_bytes) == (112 * MIB, 16 * MIB)


def test_reader_that_waits_for_the_bucket_gets_more_connections() -> None:
    history = reads(100, 8 * MIB, 5).after_response(MIB, wait_ms=50)
    assert size_read_ahead(history, SHARE, LARGEST).range_bytes == 8 * MIB
    assert size_read_ahead(history, SHARE, LARGEST, active=8).range_bytes == 16 * MIB, "each has its own connections"
    for _ in range(50):
        history = history.after_request(5).after_response(8 * MIB)
    assert size_read_ahead(history, SHARE, LARGEST).range_bytes == 16 * MIB


def test_slow_reader_gets_a_few_seconds_of_data_in_small_ranges() -> None:
    slow = size_read_ahead(reads(1000, 100_000, 1000), SHARE, LARGEST)
    assert 300_000 < slow.window_bytes < 500_000
    assert slow.range_bytes == 4 * MIB
    steady = size_read_ahead(reads(1000, MIB, 100), SHARE, LARGEST)
    assert 38 * MIB < steady.window_bytes < 42 * MIB


def test_window_adapts_quickly_when_the_speed_changes() -> None:
    history = reads(1000, 8 * MIB, 5)
    for _ in range(30):
        history = history.after_request(2000).after_response(100_000)
    assert size_read_ahead(history, SHARE, LARGEST).window_bytes < MIB
    for _ in range(30):
        history = history.after_request(10).after_response(8 * MIB)
    assert size_read_ahead(history, SHARE, LARGEST).window_bytes == 112 * MIB


@given(st.integers(0, 1 << 40), st.integers(0, 1 << 40), st.integers(0, 1 << 40), st.integers(0, 1 << 36))
def test_window_and_range_stay_within_their_limits(run: int, taken: int, ms: int, share: int) -> None:
    found = size_read_ahead(ReadHistory(run, taken, ms), share, LARGEST)
    assert found.window_bytes >= 0
    assert found.window_bytes == 0 or found.window_bytes + found.range_bytes <= share
    assert smallest_range(LARGEST) <= found.range_bytes <= LARGEST
    assert 0 <= found.step_bytes <= found.window_bytes


async def wait_until_idle(reader: RemoteReader) -> None:
    while reader._index_loads or any(slot.loading for slots in reader._pool._segments.values() for slot in slots.all()):
        await asyncio.sleep(0)


async def ahead_after(log: RemoteLog, cache_dir: Path, pause_ms: int, options: ReaderOptions, total_bytes: int) -> int:
    """Return the bytes prefetched for a reader that pauses between reads of 1 KiB."""
    clock = FakeClock()
    reader = RemoteReader(log.store, log.rows, cache_dir, clock, options)
    offset = done = 0
    while done < total_bytes:
        slice = await reader.read(PART, offset, max_bytes=1024, stop=FAR, committed=False)
        assert slice.stop is not None
        offset, done = slice.stop, done + len(content(slice))
        await wait_until_idle(reader)
        clock.advance(pause_ms)
    cached_bytes = sum(slot.stop - slot.start for slots in reader._pool._segments.values() for slot in slots.all())
    await reader.close()
    return cached_bytes - done


def test_fast_reader_gets_more_read_ahead_than_a_slow_one(tmp_path: Path) -> None:
    log = synthetic(3, 100)
    options = replace(SMALL, range_bytes=16_384, read_ahead=6)

    async def work() -> None:
        fast = await ahead_after(log, tmp_path / "fast", 0, options, 40_000)
        slow = await ahead_after(log, tmp_path / "slow", 8_000, options, 40_000)
        assert fast > 80_000
        assert slow < 10_000, "at most the rest of its range, or one more range of the smallest size"

    run(work)


@pytest.mark.parametrize("max_bytes", [2000, 1 << 20])
def test_bucket_latency_does_not_count_as_reader_think_time(tmp_path: Path, max_bytes: int) -> None:
    log = synthetic(2, 100)
    clock = FakeClock()
    log.store.before = lambda operation, key: clock.advance(5_000)  # the latency of each request

    async def work() -> None:
        reader = RemoteReader(log.store, log.rows, tmp_path, clock, replace(SMALL, read_ahead=0))
        offset = 0
        for _ in range(12):
            slice = await reader.read(PART, offset, max_bytes=max_bytes, stop=FAR, committed=False)
            assert slice.stop is not None
            content(slice)
            offset, (stream,) = slice.stop, reader._streams._streams.values()
            assert stream.history.think_time_ms == 0
        await reader.close()

    run(work)


def test_reader_that_reaches_the_end_releases_its_share(tmp_path: Path) -> None:
    log = synthetic(2, 40)

    async def work() -> None:
        reader = RemoteReader(log.store, log.rows, tmp_path, FakeClock(), SMALL)
        offset = 0
        while offset < log.end:
            slice = await reader.read(PART, offset, max_bytes=3000, stop=log.end, committed=False)
            assert slice.stop is not None
            content(slice)
            offset = slice.stop
            assert reader._streams.count_active(now_ms=0) <= 1
        assert reader._streams.count_active(now_ms=0) == 0
        await reader.close()

    run(work)
