"""Data stays correct with concurrent readers, a tiny cache, and a bucket that fails or corrupts objects."""

import asyncio
import contextlib
import random
from dataclasses import replace
from pathlib import Path

import pytest

from kit.builders.remote_log import FAR, PART, SMALL, RemoteLog, content, reader_of, run, synthetic
from tierd.base.errors import CorruptFile, RemoteUnavailable
from tierd.tiering.fetch.remote_reader import RemoteReader

TIGHT = replace(SMALL, cache_bytes=24_000, threads=3, table_bytes=600, index_bytes=500, open_files=6)


class Workload:
    """Concurrent clients of one reader, which share a random number generator."""

    def __init__(self, log: RemoteLog, reader: RemoteReader, rng: random.Random) -> None:
        self.log, self.reader, self.rng = log, reader, rng

    async def consumer(self, sequential: bool) -> None:
        rng, offset = self.rng, self.rng.randrange(self.log.end)
        for _ in range(25):
            max_bytes = rng.choice([1, 1500, 9000])
            try:
                slice = await self.reader.read(PART, offset, max_bytes=max_bytes, stop=FAR, committed=False)
            except RemoteUnavailable:
                continue
            if rng.random() < 0.3:
                await yield_to_others()
            data, expected, after = content(slice), self.log.expected(offset, max_bytes), slice.stop
            assert expected.startswith(data)
            assert bool(data) == bool(expected)
            offset = after if sequential and after is not None else rng.randrange(self.log.end)

    async def forgetter(self) -> None:
        for _ in range(40):
            await yield_to_others()
            self.reader.forget(self.rng.choice(self.log.rows.segments).segment_id)

    async def by_time(self) -> None:
        for _ in range(20):
            number = self.rng.randrange(self.log.end)
            with contextlib.suppress(RemoteUnavailable):
                found = await self.reader.by_time(PART, 1000 + 10 * number, start=0, stop=FAR)
                assert found is not None
                assert found.offset == number

    async def impatient(self) -> None:
        for _ in range(20):
            offset = self.rng.randrange(self.log.end)
            task = asyncio.create_task(self.reader.read(PART, offset, max_bytes=1, stop=FAR, committed=False))
            await self.rng.choice([yield_to_others, lambda: asyncio.sleep(0)])()
            task.cancel()
            (done,) = await asyncio.gather(task, return_exceptions=True)
            if not isinstance(done, BaseException):
                done.release()


@pytest.mark.full
@pytest.mark.parametrize("seed", range(4))
def test_concurrent_reads_are_correct_and_leak_nothing(tmp_path: Path, seed: int) -> None:
    log, rng = synthetic(4, 40), random.Random(seed)

    def sometimes_fail(operation: str, key: str) -> None:
        if operation == "get" and rng.random() < 0.05:
            raise RemoteUnavailable("now and then")

    log.store.before = sometimes_fail

    async def work() -> None:
        async with reader_of(log, tmp_path, TIGHT) as reader:
            workload = Workload(log, reader, rng)
            consumers = [workload.consumer(sequential=n % 2 == 0) for n in range(8)]
            await asyncio.gather(*consumers, workload.forgetter(), workload.by_time(), workload.impatient())
            log.store.before = lambda operation, key: None
            await asyncio.wait_for(workload.consumer(sequential=True), 60)
            await _wait_until_idle(reader)
            assert reader._cache._open == 0
            assert reader._cache.used_bytes == sum(file.size_bytes for file in reader._cache._files.values())
            assert reader._cache.used_bytes <= TIGHT.cache_bytes

    run(work)


async def yield_to_others() -> None:
    for _ in range(20):
        await asyncio.sleep(0)


async def _wait_until_idle(reader: RemoteReader) -> None:
    while True:
        landing = [slot.loading for slots in reader._pool._segments.values() for slot in slots.all() if slot.loading]
        in_flight = [
            *landing,
            *reader._index_loads.values(),
            *(load.task for load in reader._indexes._loading.values()),
        ]
        if not in_flight:
            return
        await asyncio.gather(*in_flight, return_exceptions=True)


@pytest.mark.parametrize("cache_bytes", [1, 2500])
def test_readers_of_a_full_cache_do_not_evict_each_others_downloads(tmp_path: Path, cache_bytes: int) -> None:
    log = synthetic(8, 4)

    async def read(reader: RemoteReader, offset: int) -> None:
        found = await reader.read(PART, offset, max_bytes=1, stop=FAR, committed=False)
        assert content(found) == log.expected(offset, 1)

    async def work() -> None:
        async with reader_of(log, tmp_path, replace(SMALL, cache_bytes=cache_bytes)) as reader:
            abandoned = asyncio.create_task(read(reader, 0))
            await asyncio.sleep(0)
            abandoned.cancel()
            await asyncio.gather(*(read(reader, segment.base) for segment in log.rows.segments[1:]))

    run(work)
    assert sorted(log.gets) == sorted(segment.log_key for segment in log.rows.segments)


@pytest.mark.parametrize("max_bytes", [(1, 1), (1, 3000), (3000, 1), (9000, 1)])
@pytest.mark.parametrize("evicted", [False, True])
def test_readers_at_the_same_offset_skip_no_records(tmp_path: Path, max_bytes: tuple[int, int], evicted: bool) -> None:
    log = synthetic(2, 40)

    async def consume(reader: RemoteReader, offset: int, size_bytes: int) -> None:
        while offset < log.end:
            found = await reader.read(PART, offset, max_bytes=size_bytes, stop=FAR, committed=False)
            await yield_to_others()
            assert log.expected(offset, size_bytes).startswith(content(found))
            offset = found.stop

    async def work() -> None:
        options = replace(SMALL, open_files=1, cache_bytes=1 if evicted else SMALL.cache_bytes)
        async with reader_of(log, tmp_path, options) as reader:
            first = await reader.read(PART, 0, max_bytes=1, stop=FAR, committed=False)
            consumers = asyncio.gather(*(consume(reader, first.stop, size_bytes) for size_bytes in max_bytes))
            await yield_to_others()  # both have found the same stream, and wait for a file descriptor
            first.release()
            await consumers

    run(work)


def test_corrupt_batches_are_never_returned(tmp_path: Path) -> None:
    log, rng = synthetic(2, 40), random.Random(7)
    for segment in log.rows.segments:
        data = bytearray(log.store.get(segment.log_key))
        batch = 991
        for number in rng.sample(range(40), 6):
            data[number * batch + rng.randrange(60, batch)] ^= 1
        log.store._objects[segment.log_key].data = bytes(data)

    async def work() -> None:
        async with reader_of(log, tmp_path, TIGHT) as reader:
            served = refused = 0
            for offset in range(0, log.end, 3):
                try:
                    slice = await reader.read(PART, offset, max_bytes=1, stop=FAR, committed=False)
                except CorruptFile:
                    refused += 1
                    continue
                assert content(slice) == log.expected(offset, 1)
                served += 1
            assert served
            assert refused

    run(work)
