"""Limits shared by all readers: index memory, and the end of read-ahead."""

import asyncio
from collections import Counter
from dataclasses import replace
from pathlib import Path

import pytest

from kit.builders.remote_log import FAR, PART, SMALL, RemoteLog, content, reader_of, run, synthetic
from tierd.base.errors import RemoteUnavailable
from tierd.tiering.fetch.remote_reader import RemoteReader


def test_index_evicted_from_memory_is_read_from_the_disk_cache(tmp_path: Path) -> None:
    log = synthetic(4, 40)

    async def work() -> None:
        async with reader_of(log, tmp_path, replace(SMALL, index_bytes=1)) as reader:
            for delta in (31, 91):  # in the second round, neither the index is in memory nor the range cached
                for segment in log.rows.segments:
                    content(await reader.read(PART, segment.base + delta, max_bytes=1, stop=FAR, committed=False))
            assert len(reader._indexes._loaded) == 1

    run(work)
    requests = Counter(key for key in log.gets if key.endswith(".indexes"))
    assert len(requests) == 4
    assert set(requests.values()) == {1}


async def wait_until_idle(reader: RemoteReader) -> None:
    while reader._index_loads or any(slot.loading for slots in reader._pool._segments.values() for slot in slots.all()):
        await asyncio.sleep(0)


def test_read_ahead_crosses_segments_and_stops_at_the_local_log(tmp_path: Path) -> None:
    log = synthetic(4, 10)
    stop = log.rows.segments[2].base
    options = replace(SMALL, read_ahead=20)

    async def work() -> None:
        async with reader_of(log, tmp_path, options) as reader:
            offset = 0
            for _ in range(9):
                slice = await reader.read(PART, offset, max_bytes=1, stop=stop, committed=False)
                assert slice.stop is not None
                content(slice)
                offset = slice.stop
                await wait_until_idle(reader)

    run(work)
    assert [was_read(log, number) for number in range(4)] == [True, True, False, False]


def test_tables_of_consumed_extents_are_discarded_before_those_read_ahead(tmp_path: Path) -> None:
    log = synthetic(1, 100)

    async def work() -> None:
        async with reader_of(log, tmp_path, replace(SMALL, table_bytes=2200)) as reader:
            offset = 0
            while offset < log.end:
                slice = await reader.read(PART, offset, max_bytes=1, stop=log.end, committed=False)
                content(slice)
                offset = slice.stop or FAR
                await wait_until_idle(reader)
                slots = reader._pool.slots(log.rows.segments[0].segment_id).all()
                assert all(slot.table is not None for slot in slots if slot.next_offset > offset)
            assert any(slot.table is None for slot in slots)

    run(work)


def test_retries_of_a_failing_read_do_not_repeat_the_read_ahead(tmp_path: Path) -> None:
    log, failed = synthetic(6, 1), Counter[str]()

    def fail(operation: str, key: str) -> None:
        failed[key] += 1
        raise RemoteUnavailable("unavailable")

    async def work() -> None:
        async with reader_of(log, tmp_path) as reader:
            content(await reader.read(PART, 0, max_bytes=1, stop=FAR, committed=False))
            log.store.before = fail
            for _ in range(3):
                with pytest.raises(RemoteUnavailable):
                    await reader.read(PART, 3, max_bytes=1, stop=FAR, committed=False)
                await wait_until_idle(reader)

    run(work)
    assert [failed[segment.log_key] for segment in log.rows.segments] == [0, 3, 1, 1, 1, 1]


def was_read(log: RemoteLog, number: int) -> bool:
    """Return whether the log of segment *number* was requested."""
    return log.rows.segments[number].log_key in log.gets
