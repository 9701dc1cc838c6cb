"""A flipped bit in a remote index never changes the result of a lookup, whatever the size of the index."""

from dataclasses import replace

import pytest

from kit.builders.remote_log import FAR, PART, SMALL, content, reader_of, run, synthetic
from tierd.remote.crc import crc32c

SIZE_LIMITS = pytest.mark.parametrize("whole_bytes", [0, 1 << 20], ids=["large", "small"])


def corrupt(log, position, mask, *, checksum):
    """Flip a bit of the `.indexes` object in place; the checksum is taken "before" or "after" that, or not at all."""
    segment = log.rows.segments[0]
    stored = log.store._objects[segment.indexes_key]
    original, flipped = stored.data, bytearray(stored.data)
    flipped[position] ^= mask
    stored.data = bytes(flipped)
    crc = {"before": crc32c(original), "after": crc32c(stored.data), None: None}[checksum]
    log.rows.segments[0] = replace(segment, indexes_crc=crc)


@SIZE_LIMITS
@pytest.mark.parametrize("checksum", ["before", "after", None])
@pytest.mark.parametrize(("byte", "mask"), [(7, 0x10), (11, 0x04)], ids=["earlier timestamp", "later offset"])
def test_time_lookups_are_correct(tmp_path, whole_bytes, checksum, byte, mask):
    log = synthetic(1, 20, value_bytes=60)
    part = log.rows.segments[0].layout.timestamp
    raw = log.store.get(log.rows.segments[0].indexes_key)
    is_set = byte == 7
    position = next(at + byte for at in range(part.start + 12, part.stop, 12) if bool(raw[at + byte] & mask) is is_set)
    corrupt(log, position, mask, checksum=checksum)

    async def work():
        async with reader_of(log, tmp_path, replace(SMALL, whole_indexes_bytes=whole_bytes)) as reader:
            found = [await reader.by_time(PART, 1000 + 10 * offset, start=0, stop=FAR) for offset in range(60)]
            assert [result.offset for result in found] == list(range(60))

    run(work)


@SIZE_LIMITS
def test_fetch_skips_no_batch_after_an_offset_index_bit_flip(tmp_path, whole_bytes):
    log = synthetic(1, 40, value_bytes=60)
    raw = log.store.get(log.rows.segments[0].indexes_key)
    position = next(at for at in range(11, log.rows.segments[0].layout.offset.stop, 8) if raw[at] & 0x04)
    corrupt(log, position, 0x04, checksum="before")
    offset = raw[position] - 4

    async def work():
        async with reader_of(log, tmp_path, replace(SMALL, whole_indexes_bytes=whole_bytes)) as reader:
            found = await reader.read(PART, offset, max_bytes=1, stop=FAR, committed=False)
            assert content(found) == log.expected(offset, 1)

    run(work)
