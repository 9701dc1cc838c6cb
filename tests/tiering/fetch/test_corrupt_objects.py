"""Corrupt, deleted or replaced objects and failed downloads never result in wrong data."""

import errno
import os
import shutil
from pathlib import Path

import pytest

from kit.builders.remote_log import FAR, PART, RemoteLog, bodies, content, indexed, read_all, reader_of, run, synthetic
from tierd.base.errors import CorruptFile, RemoteUnavailable
from tierd.remote.format.segment.manifest import IndexFiles


@pytest.mark.parametrize("damage", ["none", "stray", "falling", "beyond"])
def test_corrupt_offset_index_is_ignored(tmp_path: Path, damage: str) -> None:
    log, good = RemoteLog(), synthetic(1, 60)
    raw = bodies(good.batches)
    files = indexed(raw, 0)
    offset = files.offset
    bad = {"none": b"", "stray": offset + b"abc", "falling": offset[::-1], "beyond": offset + b"\x0f" * 8}[damage]
    log.add(raw, 0, 180, IndexFiles(offset=bad, timestamp=files.timestamp, producer_snapshot=b"", leader_epoch=b""))

    async def work() -> None:
        async with reader_of(log, tmp_path) as reader:
            assert content(await reader.read(PART, 100, max_bytes=1, stop=FAR, committed=False)) == log.expected(100, 1)
            assert await read_all(reader, 0, 5000) == raw

    run(work)


def test_corrupt_range_is_fetched_again(tmp_path: Path) -> None:
    log = synthetic(1, 40)
    key = log.rows.segments[0].log_key
    whole = log.store.get(key)
    broken = bytearray(whole)
    broken[200] ^= 1
    log.gets.clear()

    def corrupt_first_response(operation: str, key_read: str) -> None:
        if operation == "get" and key_read == key:
            log.gets.append(key)
            log.store._objects[key].data = bytes(broken) if len(log.gets) == 1 else whole

    log.store.before = corrupt_first_response

    async def work() -> None:
        async with reader_of(log, tmp_path) as reader:
            assert await read_all(reader, 0, 1 << 20) == whole

    run(work)
    assert len(log.gets) > 2


def test_persistently_corrupt_data_is_neither_returned_nor_cached(tmp_path: Path) -> None:
    log = synthetic(1, 40)
    key = log.rows.segments[0].log_key
    whole = log.store.get(key)
    for position in range(0, 900, 7):
        broken = bytearray(whole)
        broken[position] ^= 0x10
        log.store._objects[key].data = bytes(broken)

        async def work() -> None:
            async with reader_of(log, tmp_path) as reader:
                slice = await reader.read(PART, 0, max_bytes=900, stop=FAR, committed=False)
                data = content(slice)
                changed = [at for at in range(min(len(data), 900)) if data[at] != whole[at]]
                # The CRC does not cover base offset and leader epoch. Everything else must be unchanged.
                assert all(at % 1009 in range(16) for at in changed) or not changed

        try:
            run(work)
        except CorruptFile:
            assert not [name for name in os.listdir(tmp_path) if ".0." in name]
        for name in os.listdir(tmp_path):
            (tmp_path / name).unlink()


def test_failed_download_leaves_no_file_and_is_retried(tmp_path: Path) -> None:
    log = synthetic(2, 40)
    is_unavailable = True

    def fail(operation: str, key: str) -> None:
        if is_unavailable and operation == "get":
            raise RemoteUnavailable("unavailable")

    log.store.before = fail

    async def work() -> None:
        nonlocal is_unavailable
        async with reader_of(log, tmp_path) as reader:
            for _ in range(3):
                with pytest.raises(RemoteUnavailable):
                    await reader.read(PART, 7, max_bytes=1, stop=FAR, committed=False)
            assert not os.listdir(tmp_path)
            is_unavailable = False
            assert await read_all(reader, 0, 3000) == bodies(log.batches)

    run(work)


def test_concurrently_deleted_segment_is_looked_up_again(tmp_path: Path) -> None:
    log = synthetic(3, 40)
    first = log.rows.segments[0]
    log.store.delete([first.log_key])

    def gone_from_catalog_too(operation: str, key: str) -> None:
        if key == first.log_key and first in log.rows.segments:
            log.rows.segments.remove(first)

    async def work() -> None:
        async with reader_of(log, tmp_path) as reader:
            with pytest.raises(CorruptFile, match="no longer in the bucket"):
                await reader.read(PART, 5, max_bytes=1, stop=FAR, committed=False)
            log.store.before = gone_from_catalog_too
            with pytest.raises(CorruptFile, match="missing from the bucket"):
                await reader.read(PART, 5, max_bytes=1, stop=FAR, committed=False)
            assert content(await reader.read(PART, 120, max_bytes=1, stop=FAR, committed=False))

    run(work)


def test_segment_that_is_committed_between_two_lookups_is_no_gap(tmp_path: Path, monkeypatch) -> None:
    log = synthetic(2, 40)
    last = log.rows.segments.pop()

    def commit_first(part, offset):
        if last not in log.rows.segments:
            log.rows.segments.append(last)
        return log.rows.__getattr__("next_after")(part, offset)

    async def work() -> None:
        async with reader_of(log, tmp_path) as reader:
            monkeypatch.setattr(log.rows, "next_after", commit_first)
            assert content(await reader.read(PART, last.base, max_bytes=1, stop=FAR, committed=False))

    run(work)


def test_corrupt_object_is_logged_with_decreasing_frequency(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    log = synthetic(1, 40)
    stored = log.store._objects[log.rows.segments[0].log_key]
    stored.data = stored.data[:100] + bytes(len(stored.data) - 100)

    async def work() -> None:
        async with reader_of(log, tmp_path) as reader:
            for _ in range(5):
                with pytest.raises(CorruptFile):
                    await reader.read(PART, 0, max_bytes=900, stop=FAR, committed=False)

    run(work)
    assert [vars(record)["times"] for record in caplog.records if "corrupt range" in record.message] == [1, 2, 4]


def test_replaced_object_is_not_read(tmp_path: Path) -> None:
    log = synthetic(1, 40)
    segment = log.rows.segments[0]
    log.store.keep(segment.log_key, log.store.get(segment.log_key) + b"x", None)

    async def work() -> None:
        async with reader_of(log, tmp_path) as reader:
            with pytest.raises(CorruptFile, match="has been replaced"):
                await reader.read(PART, 5, max_bytes=1, stop=FAR, committed=False)

    run(work)


@pytest.mark.parametrize("whole_folder", [False, True])
def test_externally_deleted_cache_is_filled_again(tmp_path: Path, *, whole_folder: bool) -> None:
    log = synthetic(3, 40)
    cache = tmp_path / "cache"

    async def work() -> None:
        async with reader_of(log, cache) as reader:
            for _ in range(3):
                assert await read_all(reader, 0, 3000) == bodies(log.batches)
                assert await reader.by_time(PART, 1000 + 10 * 200, start=0, stop=FAR) is not None
                if whole_folder:
                    shutil.rmtree(cache)
                else:
                    for name in os.listdir(cache):
                        (cache / name).unlink()

    run(work)


def test_cache_file_is_usable_after_a_transient_open_error(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    log = synthetic(1, 40)

    async def work() -> None:
        async with reader_of(log, tmp_path) as reader:
            await read_all(reader, 0, 3000)
        async with reader_of(log, tmp_path) as reader:
            with monkeypatch.context() as patched:
                patched.setattr(os, "open", _no_descriptor)
                with pytest.raises(OSError, match="too many"):
                    await reader.read(PART, 0, max_bytes=1, stop=FAR, committed=False)
            assert await read_all(reader, 0, 3000) == bodies(log.batches)

    run(work)


def _no_descriptor(*_: object) -> int:
    raise OSError(errno.EMFILE, "too many open files")
