"""The newest records and the merge by time agree with simple models, and download little."""

import heapq
import marshal
from dataclasses import replace
from itertools import pairwise
from random import Random

import pytest

from kit.builders.plugin_bucket import EPOCH, PartitionBuilder, bucket_of
from kit.harnesses.key_index import keyed_log, run_index
from kit.harnesses.own_tierer import REMOTE
from kit.harnesses.records import T0_MS, fill_randomly, open_reader, upload_with_tierer
from kit.seeds import seeds
from tierd.base.errors import DiskFull, UsageError
from tierd.query.records import pieces, segment_reader, time_order
from tierd.query.records import pieces as newest
from tierd.query.records.events import MissingRecords
from tierd.query.records.selection import Selection
from tierd.reader.inventory.partition_scanner import ScanDepth
from tierd.remote.crc import crc32c
from tierd.remote.errors import ObjectArchived
from tierd.storage.format.batch import encode_batch
from tierd.storage.format.records import Record


@pytest.fixture(autouse=True)
def _small_sizes(monkeypatch):
    """Makes small segments use several pieces, rounds and temporary files."""
    monkeypatch.setattr(pieces, "_LARGE_BYTES", 2000)
    monkeypatch.setattr(pieces, "_FIRST_PIECE_BYTES", 500)
    monkeypatch.setattr(pieces, "_ALL_PIECES_BYTES", 4000)
    monkeypatch.setattr(pieces, "_MAX_ROUND_PIECES", 8)
    monkeypatch.setattr(segment_reader, "_BLOCK_BYTES", 1500)
    monkeypatch.setattr(time_order, "_POOL_BYTES", 2000)
    monkeypatch.setattr(time_order, "_MEMORY_BYTES", 3000)


def positions(partition, records):
    return [(time, partition, offset) for time, offset in zip(records.timestamps, records.offsets, strict=True)]


def read(archive, *, last=None, by_time=False, **filters):
    """Return (timestamp, partition, offset) of the records, (partition, start, stop) of what is missing, and notes."""
    reader, found, missing = archive.read("t", Selection(**filters)), [], []
    if last is not None:
        reader.keep_newest(last)
    merged = reader.merge_by_time(lambda *block: list(map(marshal.dumps, positions(*block))))
    for item in merged if by_time else reader.events(skip_missing=True):
        if isinstance(item, MissingRecords):
            missing.append((item.partition, item.start, item.stop))
        else:
            found += map(marshal.loads, item) if by_time else positions(item.partition, item.records)
    return found, missing, [note.kind for note in reader.not_covered()]


def by_partition(rows):
    return [[row for row in rows if row[1] == number] for number in sorted({row[1] for row in rows})]


def model_newest(rows, count):
    kept = set(heapq.nlargest(count, (row for part in by_partition(rows) for row in part[::-1][:count])))
    return [row for row in rows if row in kept]


def model_merge(rows):
    return list(heapq.merge(*by_partition(rows)))


def partitions(count):
    first = PartitionBuilder("t")
    return [replace(first, partition=number, batches=[], append_ms={}) for number in range(count)]


def steady(count, batches, per_segment, *, step=1):
    """Partitions that take turns, with one record per second. With a *step*, compaction has removed the others."""
    logs = partitions(count)
    for log in logs:
        for offset in range(0, batches * step, step):
            record = Record(offset, T0_MS + 1000 * (offset // step * count + log.partition), b"k", b"v" * 50)
            log.batches.append(encode_batch([record], leader_epoch=EPOCH))
    bounds = [*range(0, batches * step, per_segment * step), logs[0].end]
    return [(log, list(pairwise(bounds))) for log in logs]


def count_log_bytes(bucket, monkeypatch):
    sizes, get = [], bucket.store.get

    def counting_get(key, *arguments, **options):
        data = get(key, *arguments, **options)
        sizes.extend([len(data)] if key.endswith(".log") else [])
        return data

    monkeypatch.setattr(bucket.store, "get", counting_get)
    return sizes


def check_random_reads(archive, random, end):
    for _ in range(8):
        since, until = sorted(T0_MS + 1000 * random.randrange(end) for _ in range(2))
        start, stop = sorted(random.randrange(end + 2) for _ in range(2))
        filters = {"since_ms": since, "until_ms": until, "from_offset": start, "to_offset": stop, "key": b"k1"}
        filters |= {"read_committed": False, "grep": "text"}
        filters = {name: value for name, value in filters.items() if random.random() < 0.25}
        rows, missing, notes = read(archive, **filters)
        count = random.choice([1, 2, 5, 30, 10_000])
        assert missing == []
        assert read(archive, by_time=True, **filters) == (model_merge(rows), [], notes), filters
        assert read(archive, by_time=True, limit=count, **filters)[:2] == (model_merge(rows)[:count], []), filters
        assert read(archive, last=count, **filters) == (expected := model_newest(rows, count), [], notes), filters
        assert read(archive, last=count, by_time=True, **filters)[0] == model_merge(expected), filters


@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds(4, in_ci=2))
def test_random_reads_match_the_models(tmp_path, seed):
    random, parts = Random(seed), []
    for log in partitions(1 + seed % 4):
        starts = fill_randomly(log, random, random.choice([8, 50]), disorder_ms=[0, 5000, 200_000][seed % 3])[2]
        parts.append((log, list(pairwise([0, *sorted(random.sample(starts[1:], random.choice([0, 2, 6]))), log.end]))))
    with open_reader(bucket_of(parts), tmp_path) as archive:
        check_random_reads(archive, random, max(log.end for log, _ in parts))


def test_random_reads_of_compressed_segments_with_time_bounds_match_the_models(tmp_path):
    random, log = Random(1), PartitionBuilder("t")
    bounds = [0, *fill_randomly(log, random, 90)[2][15::15], log.end]
    segments = {base: log.log(base, stop) for base, stop in pairwise(bounds)} | {log.end: b""}
    remote = REMOTE.model_copy(update={"compression": "zstd", "chunk_bytes": 512})
    bucket = upload_with_tierer(tmp_path, log.topic_id, segments, remote=remote)
    with open_reader(bucket, tmp_path, read_depth=ScanDepth(partition_entries=0)) as archive:
        check_random_reads(archive, random, log.end)


def test_equal_timestamps_are_ordered_by_partition_and_offset(tmp_path):
    logs = partitions(3)
    for log in logs * 10:
        log.data(T0_MS, 4)
    with open_reader(bucket_of([(log, [(0, 20), (20, 40)]) for log in logs]), tmp_path) as archive:
        rows = read(archive)[0]
        assert read(archive, by_time=True)[0] == rows
        assert [read(archive, last=count)[0] for count in (0, 3, 45)] == [[], rows[-3:], rows[-45:]]


@pytest.mark.parametrize(("per_segment", "step"), [(10, 1), (300, 1), (300, 7)])
def test_either_end_is_read_with_few_bytes(tmp_path, monkeypatch, per_segment, step):
    parts = steady(3, 300, per_segment, step=step)
    bucket, total_bytes = bucket_of(parts), sum(len(log.log()) for log, _ in parts)
    with open_reader(bucket, tmp_path) as archive:
        merged = model_merge(read(archive)[0])
        sizes = count_log_bytes(bucket, monkeypatch)
        for options, expected in (({"last": 10}, merged[-10:]), ({"limit": 10}, merged[:10])):
            sizes.clear()
            assert read(archive, by_time=True, **options)[0] == expected
            assert len(sizes) <= 14
            assert sum(sizes) < total_bytes // 6


def test_long_range_from_the_key_index_is_read_from_either_end(tmp_path, monkeypatch):
    monkeypatch.setattr("tierd.query.key_indexer._RANGE_BYTES", 1000)
    log, ranges = keyed_log(600, 600, key_of=lambda offset: b"hot" if 50 <= offset < 550 else b"cold")
    run_index(bucket := bucket_of([(log, ranges)]), tmp_path)
    with open_reader(bucket, tmp_path) as archive:
        rows = read(archive, key=b"hot")[0]
        assert (len(rows), read(archive, key=b"hot", by_time=True)[0]) == (500, rows)
        sizes = count_log_bytes(bucket, monkeypatch)
        assert read(archive, key=b"hot", last=2)[:2] == (rows[-2:], [])
    assert sum(sizes) < len(log.log()) // 2


def test_idle_partitions_are_not_searched(tmp_path, monkeypatch):
    logs = partitions(30)
    for log in logs:
        log.data(T0_MS + log.partition, 5)
    bucket = bucket_of([(log, [(0, 5)]) for log in logs])
    with open_reader(bucket, tmp_path) as archive:
        sizes = count_log_bytes(bucket, monkeypatch)
        assert read(archive, last=2)[0] == [(T0_MS + 29, 29, 3), (T0_MS + 29, 29, 4)]
    assert len(sizes) <= 3


@pytest.mark.parametrize("is_gap", [True, False])
def test_missing_range_is_reported_only_if_it_could_have_had_a_returned_record(tmp_path, is_gap):
    (first, ranges), other = steady(2, 40, 10)
    first.append_ms = {stop: T0_MS + 2000 * stop - 3_600_000 for _, stop in ranges}
    bucket = bucket_of([(first, [ranges[0], ranges[3]] if is_gap else ranges), other])

    def refuse(operation, key):
        if key.endswith(".log") and any(f"/0/{base:020d}-" in key for base in (10, 20)):
            raise ObjectArchived(key, "InvalidObjectState", "archived")

    bucket.store.before = refuse
    with open_reader(bucket, tmp_path) as archive:
        rows, missing, _ = read(archive)
        assert missing == [(0, 10, 30)]
        assert read(archive, last=10, partitions=(0,))[1] == []
        assert read(archive, last=11, partitions=(0,))[1] == missing
        assert read(archive, last=45)[:2] == (model_newest(rows, 45), missing)
        assert read(archive, last=5, to_offset=30)[1] == [(0, 10 if is_gap else 20, 30)]
        assert is_gap or read(archive, last=15)[1] == []
        assert read(archive, by_time=True, limit=15)[1] == []
        found, merged_missing, _ = read(archive, by_time=True)
    assert found == model_merge(rows)
    assert [offset for _, start, stop in merged_missing for offset in range(start, stop)] == list(range(10, 30))


@pytest.mark.parametrize("suffix", [".log", ".indexes"])
def test_flipped_bit_never_silently_changes_the_result(tmp_path, suffix):
    random, bucket = Random(1), bucket_of(steady(2, 30, 30))
    key = next(info.key for info in bucket.store.list("") if "/0/" in info.key and info.key.endswith(suffix))
    intact = bucket.store.get(key)
    with open_reader(bucket, tmp_path) as archive:
        rows = read(archive)[0]
        for _ in range(20):
            raw = bytearray(intact)
            raw[random.randrange(len(raw))] ^= 1 << random.randrange(8)
            bucket.store.put(key, bytes(raw), crc32c=crc32c(raw))
            for options, expected in (({"by_time": True}, model_merge(rows)), ({"last": 25}, model_newest(rows, 25))):
                found, missing, _ = read(archive, **options)
                lost = {(partition, offset) for partition, start, stop in missing for offset in range(start, stop)}
                assert [row for row in found if row in expected] == [row for row in expected if row[1:] not in lost]


def test_maximum_lateness_ends_each_partition_as_in_a_plain_read(tmp_path):
    parts = steady(2, 60, 30)
    for log, ranges in parts:
        ranges.append((log.data(T0_MS + 5), log.end))
    filters = {"until_ms": T0_MS + 30_000, "max_lateness_ms": 4000}
    with open_reader(bucket_of(parts), tmp_path) as archive:
        rows = read(archive, **filters)[0]
        assert len(rows) == 30
        assert read(archive, by_time=True, **filters)[0] == model_merge(rows)
        assert read(archive, last=100, **filters)[0] == rows


def test_end_of_the_archive_is_noted_only_if_the_merge_reaches_it(tmp_path):
    with open_reader(bucket_of(steady(2, 10, 5)), tmp_path) as archive:
        assert [read(archive, by_time=True, limit=limit)[2] for limit in (5, 21)] == [[], ["archive_end"]]


def test_too_many_newest_records_are_refused(tmp_path, monkeypatch):
    monkeypatch.setattr(newest, "MAX_NEWEST_RECORDS", 20)
    with open_reader(bucket_of(steady(1, 21, 30)), tmp_path) as archive:
        assert len(read(archive, last=1000, from_offset=1)[0]) == 20
        with pytest.raises(UsageError, match="at most 20 records"):
            read(archive, last=21)


def test_waiting_output_beyond_the_budget_needs_space_for_a_temporary_file(tmp_path, monkeypatch):
    with open_reader(bucket_of(steady(20, 30, 15)), tmp_path) as archive:
        assert read(archive, by_time=True)[0] == model_merge(read(archive)[0])
        monkeypatch.setattr("os.pwrite", lambda *_: 0)
        with pytest.raises(DiskFull, match="No space left on device; free space there, set TMPDIR"):
            read(archive, by_time=True)
