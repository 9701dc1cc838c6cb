"""The disk cache evicts idle files in LRU order, keeps files in use, and reports a full disk."""

import asyncio
import errno
import os
from pathlib import Path

import pytest

from kit.builders.remote_log import SMALL, read_all, reader_of, run, synthetic
from tierd.base.errors import DiskFull
from tierd.tiering.fetch.disk_cache import CacheFile, DiskCache


def put(cache: DiskCache, name: str, size_bytes: int, gone: list[str] | None = None) -> CacheFile:
    cache.write(name, iter([name[:1].encode() * size_bytes]))
    return cache.add(name, size_bytes, lambda: gone.append(name) if gone is not None else None)


def test_least_recently_used_idle_files_are_evicted(tmp_path: Path) -> None:
    async def work() -> None:
        cache, gone = DiskCache(tmp_path / "c", 30, 9), list[str]()
        list(cache.existing_files())
        files = [put(cache, name, 10, gone) for name in "abc"]
        fd = cache.acquire(files[0])
        cache.release(files[0])
        assert fd >= 0
        put(cache, "d", 10, gone)
        assert gone == ["b"]
        held = cache.acquire(files[2])
        put(cache, "e", 20, gone)
        assert gone == ["b", "a", "d"]
        assert os.pread(held, 10, 0) == b"c" * 10
        assert cache.used_bytes == 30
        cache.drop(files[2])
        assert os.pread(held, 10, 0) == b"c" * 10
        assert cache.used_bytes == 30
        cache.release(files[2])
        assert cache.used_bytes == 20

    run(work)
    assert os.listdir(tmp_path / "c") == ["e"]


def test_dropped_name_can_be_reused_immediately(tmp_path: Path) -> None:
    async def work() -> None:
        cache = DiskCache(tmp_path, 100, 9)
        for _ in range(20):
            cache.drop(put(cache, "a", 10))
            file = put(cache, "a", 10)
            assert os.pread(cache.acquire(file), 10, 0) == b"a" * 10
            cache.release(file)
            cache.drop(file)

    run(work)


def test_reservation_waits_for_a_release_or_is_refused(tmp_path: Path) -> None:
    async def work() -> None:
        cache = DiskCache(tmp_path, 30, 9)
        file = put(cache, "a", 20)
        cache.acquire(file)
        assert await cache.reserve(10, wait=False)
        assert not await cache.reserve(10, wait=False)
        waiting = asyncio.create_task(cache.reserve(10, wait=True))
        await asyncio.sleep(0)
        assert not waiting.done()
        cache.release(file)
        assert await waiting
        assert cache.used_bytes == 20
        cache.unreserve(10)
        cache.unreserve(10)
        assert await cache.reserve(500, wait=True)
        assert cache.used_bytes == 500

    run(work)


@pytest.mark.parametrize("code", [errno.ENOSPC, errno.EDQUOT, errno.EIO])
def test_failed_write_leaves_no_partial_file(code: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def full(fd: int, data: memoryview) -> int:
        raise OSError(code, "no")

    cache = DiskCache(tmp_path, 100, 9)
    with monkeypatch.context() as patch:
        patch.setattr("tierd.tiering.fetch.disk_cache.os.write", full)
        with pytest.raises(OSError if code == errno.EIO else DiskFull):
            cache.write("a", iter([b"x"]))
    assert not os.listdir(tmp_path)


def test_files_of_an_earlier_run_are_listed_oldest_first(tmp_path: Path) -> None:
    cache = DiskCache(tmp_path, 100, 9)
    for number, name in enumerate("cab"):
        cache.write(name, iter([b"x" * 3]))
        os.utime(tmp_path / name, (number, number))
    (tmp_path / "half.tmp").write_bytes(b"")
    assert list(cache.existing_files()) == [("c", 3), ("a", 3), ("b", 3)]
    assert not (tmp_path / "half.tmp").exists()


def test_cache_gives_way_to_a_full_disk_and_reads_continue(tmp_path: Path) -> None:
    log = synthetic(4, 20)

    def cached_bytes() -> int:
        return sum(file.stat().st_size for file in tmp_path.iterdir())

    async def work() -> None:
        async with reader_of(log, tmp_path) as reader:
            expected = await read_all(reader, 0, 3000)
            full_bytes = cached_bytes()
            for _ in range(2):
                await reader.fit_cache(lambda: full_bytes // 2 - cached_bytes())
            assert full_bytes // 3 < cached_bytes() <= full_bytes // 2
            await reader.fit_cache(lambda: -full_bytes)
            for data in await asyncio.gather(*(read_all(reader, offset, 3000) for offset in range(0, log.end, 30))):
                assert data
                assert expected.endswith(data)
            await reader.fit_cache(lambda: -full_bytes)
            await reader._cache.wait_for_unlinks()
            assert cached_bytes() == 0, "producers get all of the space"
            await reader.fit_cache(lambda: 1 << 40)
            assert reader._cache.budget_bytes == SMALL.cache_bytes

    run(work)
