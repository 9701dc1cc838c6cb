"""Seeks, time lookups and replays send few requests, for few bytes, and concurrently where they can."""

import os
import threading
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from kit.builders.remote_log import (
    FAR,
    PART,
    SMALL,
    RemoteLog,
    bodies,
    content,
    indexed,
    read_all,
    reader_of,
    run,
    synthetic,
)
from tierd.remote.crc import crc32c
from tierd.remote.transfer.scheduler import TransferScheduler
from tierd.storage.format.batch import encode_batch
from tierd.storage.format.batch_header import HEADER_BYTES
from tierd.storage.format.records import Record
from tierd.storage.format.timestamps import MAX_AHEAD_MS

LARGE_BATCHES = replace(SMALL, first_bytes=256)
"""The batches of `synthetic` are four times the first range."""
LARGE_INDEXES = replace(SMALL, whole_indexes_bytes=256, index_window_bytes=128)


def record_downloads(log: RemoteLog) -> list[tuple[str, int]]:
    """Return a list that receives the object suffix and the size of each GET."""
    downloads, get = list[tuple[str, int]](), log.store.get

    def recording_get(key: str, *args: Any, **kwargs: Any) -> bytes:
        data = get(key, *args, **kwargs)
        downloads.append((key.rsplit(".")[-1], len(data)))
        return data

    log.store.get = recording_get  # type: ignore[method-assign]
    return downloads


def old_log(batches: int) -> RemoteLog:
    """Return one segment that was appended too early to be scanned for timestamps that its batch headers lack."""
    log = synthetic(1, batches)
    log.rows.segments[0] = replace(log.rows.segments[0], append_ms=-MAX_AHEAD_MS)
    return log


def test_first_read_of_a_segment_is_one_request_even_for_a_large_batch(tmp_path: Path) -> None:
    log = synthetic(1, 40)
    downloads = record_downloads(log)

    async def work() -> None:
        async with reader_of(log, tmp_path, LARGE_BATCHES) as reader:
            assert content(await reader.read(PART, 0, max_bytes=1, stop=FAR, committed=False)) == log.batches[0][1]

    run(work)
    ((kind, size_bytes),) = downloads
    assert kind == "log"
    assert size_bytes < 2 * len(log.batches[0][1])


def test_seek_into_a_large_batch_downloads_only_that_batch(tmp_path: Path) -> None:
    log = synthetic(1, 40)
    downloads = record_downloads(log)

    async def work() -> None:
        async with reader_of(log, tmp_path, LARGE_BATCHES) as reader:
            assert content(await reader.read(PART, 61, max_bytes=1, stop=FAR, committed=False)) == log.batches[20][1]

    run(work)
    assert downloads[1:] == [("log", len(log.batches[20][1]))]


@pytest.mark.parametrize("options", [LARGE_BATCHES, LARGE_INDEXES], ids=["large batches", "large indexes"])
def test_cold_seeks_are_correct_where_the_likely_position_is_wrong(tmp_path: Path, options: Any) -> None:
    """Large batches that follow a small one have no index entry, and offsets are spread unevenly."""
    log, offsets = RemoteLog(), [*range(30), *range(1000, 1030)]
    raw = b"".join(encode_batch([Record(n, n, None, os.urandom(900 if n % 3 else 9))]) for n in offsets)
    log.add(raw, 0, 1030, indexed(raw, 0))

    async def work() -> None:
        for offset in (*offsets[::2], 500):
            async with reader_of(log, tmp_path / str(offset), options) as reader:
                found = await reader.read(PART, offset, max_bytes=1, stop=FAR, committed=False)
                assert content(found) == log.expected(offset, 1)

    run(work)


def test_first_seek_reads_a_window_of_a_large_index_and_a_distant_one_reads_all(tmp_path: Path) -> None:
    log = synthetic(1, 100)
    segment = log.rows.segments[0]
    log.rows.segments[0] = replace(segment, indexes_crc=crc32c(log.store.get(segment.indexes_key)))
    downloads = record_downloads(log)

    async def work() -> None:
        async with reader_of(log, tmp_path, LARGE_INDEXES) as reader:
            for offset in (150, 160, 20, 280):
                found = await reader.read(PART, offset, max_bytes=1, stop=FAR, committed=False)
                assert content(found) == log.expected(offset, 1)

    run(work)
    assert [kind for kind, _ in downloads] == ["indexes", "log", "log", "indexes", "log", "log"]
    assert [size for kind, size in downloads if kind == "indexes"] == [128, segment.indexes_bytes]


@pytest.mark.slow
@pytest.mark.parametrize("byte", range(8))
def test_corrupt_index_window_never_changes_the_result(tmp_path: Path, byte: int) -> None:
    log = synthetic(1, 40)
    segment = log.rows.segments[0]
    stored = log.store._objects[segment.indexes_key]
    log.rows.segments[0] = replace(segment, indexes_crc=crc32c(stored.data))
    flipped = bytearray(stored.data)
    flipped[19 * 8 + byte] ^= 0x02
    stored.data = bytes(flipped)

    async def work() -> None:
        for offset in range(57, 66):
            async with reader_of(log, tmp_path / str(offset), LARGE_INDEXES) as reader:
                found = await reader.read(PART, offset, max_bytes=1, stop=FAR, committed=False)
                assert content(found) == log.expected(offset, 1)

    run(work)


def test_time_lookup_among_large_batches_downloads_one_batch_and_one_header(tmp_path: Path) -> None:
    log, both_requested = old_log(40), threading.Barrier(2, timeout=30)
    downloads = record_downloads(log)
    log.store.before = lambda _, key: key.endswith(".log") and both_requested.wait()

    async def work() -> None:
        async with reader_of(log, tmp_path, LARGE_BATCHES) as reader:
            found = await reader.by_time(PART, 1000 + 10 * 61, start=0, stop=FAR)
            assert found is not None
            assert found.offset == 61

    run(work)
    assert sorted(downloads[1:]) == [("log", HEADER_BYTES), ("log", len(log.batches[20][1]))]


def test_time_lookup_among_small_batches_downloads_less_than_a_first_range(tmp_path: Path) -> None:
    log, options = old_log(200), replace(SMALL, first_bytes=32_768)
    downloads = record_downloads(log)

    async def work() -> None:
        async with reader_of(log, tmp_path, options) as reader:
            found = await reader.by_time(PART, 1000 + 10 * 301, start=0, stop=FAR)
            assert found is not None
            assert found.offset == 301

    run(work)
    assert [kind for kind, _ in downloads] == ["indexes", "log"]
    assert downloads[1][1] < options.first_bytes // 4


def test_small_segments_are_read_ahead_concurrently_without_indexes_or_reserved_memory(tmp_path: Path) -> None:
    """The second read waits for its segment, and the following ones are requested meanwhile."""
    log, all_requested = synthetic(8, 3), threading.Barrier(7, timeout=30)
    downloads, first = record_downloads(log), log.rows.segments[0]
    log.store.before = lambda _, key: key == first.log_key or all_requested.wait()
    options = replace(SMALL, first_bytes=4096, range_bytes=16_384)

    async def work() -> None:
        async with reader_of(log, tmp_path, options, TransferScheduler(memory_bytes=1)) as reader:
            assert await read_all(reader, 0, 1 << 20) == bodies(log.batches)

    run(work)
    assert downloads == [("log", first.size_bytes)] * 8


@pytest.mark.parametrize("max_bytes", [1, 2500])
def test_sequential_reader_gets_several_responses_per_read(tmp_path: Path, max_bytes: int) -> None:
    log, options = synthetic(6, 20), replace(SMALL, range_bytes=65_536, spans=3)

    async def work() -> None:
        async with reader_of(log, tmp_path, options) as reader:
            await read_all(reader, 0, 1 << 20)
            data, offset, counts = b"", 0, []
            while offset < 300:
                found = await reader.read(PART, offset, max_bytes=max_bytes, stop=300, committed=False, following=True)
                responses = (found, *found.following)
                assert len({span.fd for response in responses for span in response.spans}) <= options.spans
                assert all(response.length <= max(max_bytes, len(log.batches[0][1])) for response in responses)
                following = b"".join(map(content, found.following))
                data, offset = data + content(found) + following, responses[-1].stop or FAR
                counts.append(len(responses))
            assert data == log.expected(0, 1 << 20, 300)
            assert counts[0] == 1, "a first read may be the only one"
            assert sum(counts) > 4 * len(counts)
            assert reader._cache._open == 0

    run(work)


def test_download_of_a_large_index_counts_against_the_memory_budget(tmp_path: Path) -> None:
    log, transfers, reserved = old_log(200), TransferScheduler(), list[int]()
    log.store.before = lambda _, key: key.endswith(".indexes") and reserved.append(transfers.memory.used_bytes)

    async def work() -> None:
        async with reader_of(log, tmp_path, LARGE_INDEXES, transfers) as reader:
            assert await reader.by_time(PART, 0, start=0, stop=FAR) is not None

    run(work)
    assert max(reserved) >= log.rows.segments[0].layout.timestamp.length > 0
