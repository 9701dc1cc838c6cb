"""Batches whose header has no max timestamp or an impossible one, as Sarama up to 1.45.0 sends them."""

import os
import random
from dataclasses import replace

import pytest

from kit.builders.legacy import with_max_timestamp, write_partition
from kit.builders.logs import SMALL, T0, TOPIC_ID, TP, DataDirectory, by_time, largest_timestamp, log_bytes
from kit.builders.plugin_bucket import PartitionBuilder, bucket_of
from kit.builders.remote_log import FAR, PART, RemoteLog, indexed, reader_of, run
from kit.harnesses.restore import RestoreHarness
from tierd.config.topic_settings import DAY_MS
from tierd.storage.errors import InvalidTimestamp
from tierd.storage.format import timestamps
from tierd.storage.format.batch import encode_batch, iter_batches
from tierd.storage.format.batch_header import check_crc, parse_header
from tierd.storage.format.records import Record

BATCH_RECORDS, SEGMENT_RECORDS, RECORDS = 3, 12, 48
BASES = range(0, RECORDS, SEGMENT_RECORDS)
ASCENDING = [T0 + 1000 * offset for offset in range(RECORDS)]


def sarama(records, max_ms=-1, **fields):
    return with_max_timestamp(encode_batch(records, **fields), max_ms)


def stored_batches(times, seed):
    """Seed 0 leaves all max timestamps out; other seeds mix correct, missing and impossible ones."""
    rng, found = random.Random(seed), []
    for base in range(0, RECORDS, BATCH_RECORDS):
        records = [Record(offset, times[offset], b"k", b"v" * 60) for offset in range(base, base + BATCH_RECORDS)]
        raw = encode_batch(records, codec=rng.choice((0, 1)), leader_epoch=3)
        max_ms = rng.choice((None, None, -1, 0)) if seed else -1
        found.append(raw if max_ms is None else with_max_timestamp(raw, max_ms))
    return found


def segments_of(batches):
    return {
        base: b"".join(batches[base // BATCH_RECORDS : (base + SEGMENT_RECORDS) // BATCH_RECORDS]) for base in BASES
    }


def first_at(times, timestamp_ms):
    return next((offset for offset, time_ms in enumerate(times) if time_ms >= timestamp_ms), None)


def offset_of(found):
    return None if found is None else found.offset


@pytest.fixture(params=[(size, seed) for size in ("small", "large") for seed in range(4)], ids=str)
def stored(request, monkeypatch):
    """Record timestamps and batches. Small segments may have any order; large ones, which are not read just because
    they are near the result, have ascending timestamps."""
    size, seed = request.param
    times = list(ASCENDING)
    if size == "small":
        random.Random(seed).shuffle(times)
    else:
        monkeypatch.setattr(timestamps, "NEARBY_BYTES", 1)
    return times, stored_batches(times, seed)


@pytest.mark.parametrize("codec", [0, 1])
@pytest.mark.parametrize("max_ms", [-1, 0, T0 - 1, T0 + 400 * DAY_MS])
def test_produce_corrects_the_header(tmp_path, codec, max_ms):
    data_dir = DataDirectory(tmp_path)
    log = data_dir.new_log(data_dir.open())
    raw = sarama([Record(0, T0), Record(1, T0 + 9), Record(2, T0 + 5)], max_ms, codec=codec)
    log.append(memoryview(bytearray(raw)), now_ms=T0)
    written = log_bytes(log)
    assert (parse_header(written).max_timestamp_ms, check_crc(written, 0, len(written))) == (T0 + 9, True)


def test_produce_checks_the_record_timestamps(tmp_path):
    data_dir = DataDirectory(tmp_path)
    log = data_dir.new_log(data_dir.open())
    raw = sarama([Record(0, T0), Record(1, T0 + 115 * DAY_MS)])
    with pytest.raises(InvalidTimestamp) as refused:
        log.append(memoryview(bytearray(raw)), now_ms=T0)
    assert ([error.batch_index for error in refused.value.record_errors], log.log_end) == ([1], 0)


def test_local_time_lookups(tmp_path, stored):
    times, batches = stored
    data_dir = DataDirectory(tmp_path)
    write_partition(data_dir.data / str(TP), segments_of(batches), TOPIC_ID)
    for timestamp_ms in (*ASCENDING[::5], ASCENDING[-1], ASCENDING[-1] + 1):
        directory = data_dir.open()  # nothing is cached from an earlier search
        assert offset_of(by_time(directory.logs[TP], timestamp_ms)) == first_at(times, timestamp_ms)
        directory.close(clean=True)
    assert largest_timestamp(data_dir.open().logs[TP]).offset == times.index(max(times))


def remote_log(batches):
    log = RemoteLog()
    for base, raw in segments_of(batches).items():
        segment = log.add(raw, base, base + SEGMENT_RECORDS, indexed(raw, base, 100))
        header_ms = max(header.max_timestamp_ms for _, header in iter_batches(raw))
        log.rows.segments[-1] = replace(
            segment, largest_timestamp_ms=header_ms if header_ms >= 0 else None, append_ms=ASCENDING[-1]
        )
    return log


def test_remote_time_lookups(tmp_path, stored):
    times, batches = stored
    log = remote_log(batches)

    async def work():
        for timestamp_ms in (*ASCENDING[::2], ASCENDING[-1], ASCENDING[-1] + 1):
            async with reader_of(log, tmp_path) as reader:
                found = await reader.by_time(PART, timestamp_ms, start=0, stop=FAR)
            assert offset_of(found) == first_at(times, timestamp_ms)

    run(work)


def test_remote_largest_timestamp(tmp_path):
    times = [*ASCENDING[:20], T0 + DAY_MS, *ASCENDING[21:]]

    async def work():
        async with reader_of(remote_log(stored_batches(times, 0)), tmp_path) as reader:
            assert (await reader.largest_timestamp(PART, start=0, stop=FAR)).offset == 20

    run(work)


def test_remote_search_reads_a_large_segment_only_up_to_the_result(tmp_path, monkeypatch):
    monkeypatch.setattr(timestamps, "NEARBY_BYTES", 1)
    raw = b"".join(sarama([Record(offset, T0 + offset, None, bytes(1000))]) for offset in range(400))
    log = RemoteLog()
    segment = log.add(raw, 0, 400, indexed(raw, 0))
    log.rows.segments[0] = replace(segment, largest_timestamp_ms=None, append_ms=T0)

    async def work():
        async with reader_of(log, tmp_path) as reader:
            requests = []
            for offset in (100, 50, 399):
                assert (await reader.by_time(PART, T0 + offset, start=0, stop=FAR)).offset == offset
                requests.append(len(log.gets))
            assert requests[0] == requests[1] < requests[2] / 2

    run(work)


def test_search_after_the_last_append_needs_no_request(tmp_path):
    log = remote_log([encode_batch([Record(offset, T0)]) for offset in range(0, RECORDS, BATCH_RECORDS)])

    async def work():
        async with reader_of(log, tmp_path) as reader:
            assert await reader.by_time(PART, T0 + DAY_MS, start=0, stop=FAR) is None

    run(work)
    assert log.gets == []


@pytest.mark.slow
def test_restore_until(tmp_path, stored):
    times, batches = stored
    bucket = bucket_of([(PartitionBuilder("t", batches=batches), [(base, base + SEGMENT_RECORDS) for base in BASES])])
    for until_ms in ASCENDING[3::4]:
        (partition,) = RestoreHarness(bucket, tmp_path).plan(until_ms=until_ms).partitions
        first = first_at(times, until_ms)
        assert partition.log_end == first - first % BATCH_RECORDS


def test_stored_segments_keep_their_retention_age(tmp_path):
    """Neither a lookup nor an append of old records makes them older than their last append."""
    appended_ms = T0 + 100 * DAY_MS
    data_dir = DataDirectory(tmp_path, replace(SMALL, retention_ms=DAY_MS))
    write_partition(data_dir.data / str(TP), segments_of(stored_batches(ASCENDING, 0)), TOPIC_ID)
    for path in (data_dir.data / str(TP)).glob("*.log"):
        os.utime(path, (appended_ms / 1000, appended_ms / 1000))
    log = data_dir.open().logs[TP]
    log.begin(4, 0)
    assert by_time(log, ASCENDING[-1]).offset == RECORDS - 1
    log.append(memoryview(bytearray(sarama([Record(0, T0)]))), now_ms=appended_ms)
    assert [(view.base, view.age_anchor_ms) for view in log.closed()] == [(base, appended_ms) for base in BASES]
