"""Streaming a `.log` object in parallel ranges, within the memory budget."""

import threading
from dataclasses import replace
from random import Random

import pytest

from kit.builders.remote_log import bare_segment
from kit.fakes.clock import FakeClock
from kit.fakes.memory_store import MemoryStore
from tierd.base.errors import CorruptFile, RemoteUnavailable
from tierd.base.ids import Uuid
from tierd.reader.segments import log_stream
from tierd.reader.segments.log_stream import LogStream, stoppable_group
from tierd.reader.segments.segment_objects import CachedSegment, SegmentObjects
from tierd.remote.crc import crc32c
from tierd.remote.format.segment.chunk_index import plain_chunks, variable_chunks
from tierd.remote.format.segment.keyring import ChunkDecoder
from tierd.remote.format.segment.transform import SegmentCipher, Transform
from tierd.remote.object_keys import Keys
from tierd.remote.stores.factory import Bucket
from tierd.remote.transfer.scheduler import TransferScheduler

RANGE_BYTES = 1000
DATA = Random(1).randbytes(7500)
PLAIN = ChunkDecoder(plain_chunks(len(DATA)), Transform())


@pytest.fixture(autouse=True)
def small_ranges(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(log_stream, "RANGE_BYTES", RANGE_BYTES)


def bucket_with(stored: bytes, memory_bytes: int = 1 << 20) -> tuple[Bucket, MemoryStore]:
    store = MemoryStore(FakeClock())
    store.put("s.log", stored, crc32c=crc32c(stored))
    return Bucket(store, Keys(), "memory:", transfers=TransferScheduler(memory_bytes=memory_bytes)), store


def objects_of(bucket, decoder=PLAIN):
    stored_bytes = None if decoder is PLAIN else decoder.chunks.stored_bytes
    segment = replace(bare_segment(0, 1, Uuid(bytes(16))), stem="s", size_bytes=len(DATA), stored_bytes=stored_bytes)
    return SegmentObjects(bucket, segment, CachedSegment(decoder=decoder))


def read(bucket: Bucket, decoder: ChunkDecoder = PLAIN) -> tuple[bytes, int]:
    with LogStream(bucket, objects_of(bucket, decoder)) as stream:
        return b"".join(stream.pieces()), stream.crc


def test_ranges_are_requested_at_once_and_delivered_in_order() -> None:
    bucket, store = bucket_with(DATA)
    barrier = threading.Barrier(8, timeout=20)
    store.before = lambda *_: barrier.wait()
    assert read(bucket) == (DATA, crc32c(DATA))
    assert bucket.transfers.memory.used_bytes == 0


def test_transformed_chunks_are_decoded_and_the_crc_covers_the_stored_bytes() -> None:
    transform = Transform(compressed=True, secret=SegmentCipher(bytes(32), bytes(32)))
    chunks = [transform.store(DATA[at : at + 400]) for at in range(0, len(DATA), 400)]
    decoder = ChunkDecoder(variable_chunks(len(DATA), 400, tuple(map(len, chunks))), transform)
    assert read(bucket_with(b"".join(chunks))[0], decoder) == (DATA, crc32c(b"".join(chunks)))


def test_streams_share_a_small_budget_without_deadlock() -> None:
    bucket, store = bucket_with(DATA, memory_bytes=4 * RANGE_BYTES)
    used = []
    store.before = lambda *_: used.append(bucket.transfers.memory.used_bytes)
    with bucket.transfers.group() as group:
        assert list(group.imap(read, [bucket] * 20)) == [(DATA, crc32c(DATA))] * 20
    assert RANGE_BYTES <= min(used) <= max(used) <= 4 * RANGE_BYTES
    assert bucket.transfers.memory.used_bytes == 0


@pytest.mark.parametrize("limit", [{"max_ranges": 2}, {"size_bytes": 1500}], ids=str)
def test_read_ahead_is_limited_and_released_by_an_early_exit(limit: dict[str, int]) -> None:
    bucket, _ = bucket_with(DATA)
    with LogStream(bucket, objects_of(bucket), **limit) as stream:
        assert next(stream.pieces()) == DATA[:RANGE_BYTES]
        assert bucket.transfers.memory.used_bytes == 2 * RANGE_BYTES
    assert (bucket.transfers.memory.used_bytes, stream.ended) == (0, False)


def test_stream_finishes_while_no_thread_is_free() -> None:
    bucket, _ = bucket_with(DATA, memory_bytes=4 * RANGE_BYTES)
    finished = threading.Event()
    with bucket.transfers.group() as group:
        waits = [group.submit(finished.wait, 20) for _ in range(group.width)]
        assert read(bucket) == (DATA, crc32c(DATA))
        finished.set()
    assert all(wait.result() for wait in waits)


def test_short_object_is_corrupt() -> None:
    bucket, _ = bucket_with(DATA[:-1])
    with pytest.raises(CorruptFile, match="shorter than 7500 bytes"):
        read(bucket)
    assert bucket.transfers.memory.used_bytes == 0


def test_interrupt_stops_a_running_download_at_its_next_range(monkeypatch: pytest.MonkeyPatch) -> None:
    plain, store = bucket_with(DATA, memory_bytes=RANGE_BYTES)
    requested, closed = threading.Semaphore(0), threading.Event()
    monkeypatch.setattr(store, "close", closed.set)
    store.before = lambda *_: (requested.release(), closed.wait(20))
    with pytest.raises(KeyboardInterrupt), stoppable_group(plain) as (bucket, group):  # noqa: PT012
        download = group.submit(read, bucket)
        requested.acquire()
        raise KeyboardInterrupt
    assert closed.is_set()
    assert isinstance(download.exception(), RemoteUnavailable)
    assert not requested.acquire(blocking=False)
