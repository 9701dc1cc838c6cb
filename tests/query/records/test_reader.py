"""The record reader returns exactly the selected records, and reports every offset that it cannot read."""

from itertools import pairwise
from random import Random

import pytest

import tierd
from kit.builders import legacy
from kit.builders.plugin_bucket import EPOCH, PartitionBuilder, bucket_of
from kit.builders.small_partitions import RequestLog
from kit.builders.watch_archive import WatchArchive
from kit.harnesses.records import T0_MS, fill_randomly, open_reader, read_all
from tierd.base.errors import RemoteUnavailable, UsageError
from tierd.query.records import downloads, segment_reader
from tierd.query.records.selection import Selection
from tierd.remote.crc import crc32c
from tierd.remote.errors import ObjectArchived
from tierd.storage.format.batch import encode_batch
from tierd.storage.format.records import Record


@pytest.fixture(autouse=True)
def _small_ranges(monkeypatch):
    """Makes small segments use the indexes, several ranges and several blocks."""
    monkeypatch.setattr(downloads, "_UNINDEXED_BYTES", 0)
    monkeypatch.setattr(downloads, "_RANGE_BYTES", 1000)
    monkeypatch.setattr(segment_reader, "_BLOCK_BYTES", 1500)


def ordered(batches=40, per_segment=10):
    """A partition with one record per batch and second."""
    log = PartitionBuilder("t")
    for number in range(batches):
        log.data(T0_MS + 1000 * number)
    return log, [(base, base + per_segment) for base in range(0, batches, per_segment)]


def key_of(bucket, base, suffix):
    return next(
        info.key for info in bucket.store.list("") if f"/{base:020d}-" in info.key and info.key.endswith(suffix)
    )


def flip(bucket, key, position):
    raw = bytearray(bucket.store.get(key))
    raw[position] ^= 1
    bucket.store.put(key, bytes(raw), crc32c=crc32c(raw))


def offsets(records):
    return [record.offset for record in records]


@pytest.mark.parametrize("seed", range(6))
def test_random_selections_match_a_plain_filter(tmp_path, seed):
    random, log = Random(seed), PartitionBuilder("t")
    written, committed, starts = fill_randomly(log, random, 80, disorder_ms=random.choice([0, 5000, 200_000]))
    bounds = [0, *sorted(random.sample(starts[1:], 7)), log.end]
    overlap = seed % 2  # as if replicas had rolled at different offsets
    ranges = [(starts[max(0, starts.index(base) - overlap)], stop) for base, stop in pairwise(bounds)]
    with open_reader(bucket_of([(log, ranges)]), tmp_path) as archive:
        assert read_all(archive, "t") == (committed, [])
        for _ in range(25):
            since, until = sorted(random.choice(written).timestamp_ms for _ in range(2))
            start, stop = sorted(random.randrange(log.end + 2) for _ in range(2))
            filters = {"since_ms": since, "until_ms": until, "from_offset": start, "to_offset": stop}
            filters |= {"key": random.choice([b"", b"k1"]), "limit": random.randrange(30), "read_committed": False}
            filters = {name: value for name, value in filters.items() if random.random() < 0.4}
            expected = [
                record
                for record in (written if "read_committed" in filters else committed)
                if filters.get("since_ms", 0) <= record.timestamp_ms < filters.get("until_ms", 2**63)
                and filters.get("from_offset", 0) <= record.offset < filters.get("to_offset", 2**63)
                and filters.get("key", record.key) == record.key
            ]
            assert read_all(archive, "t", **filters) == (expected[: filters.get("limit")], []), filters


def test_resuming_after_any_block_gives_the_remaining_records(tmp_path):
    log = PartitionBuilder("t")
    _, committed, starts = fill_randomly(log, Random(1), 40)
    with open_reader(bucket_of([(log, [(0, starts[20]), (starts[20], log.end)])]), tmp_path) as archive:
        count = 0
        for block in archive.read("t", Selection()).events():
            count += len(block.records)
            assert read_all(archive, "t", resume_at={0: block.next_offset}) == (committed[count:], [])
        assert block.next_offset == log.end


def test_segments_outside_the_range_are_not_downloaded(tmp_path):
    bucket = bucket_of([ordered(60)])
    with open_reader(bucket, tmp_path) as archive:
        archive.topic("t")
        for filters in (
            {"from_offset": 22, "to_offset": 27},
            {"since_ms": T0_MS + 22_000, "until_ms": T0_MS + 27_000, "max_lateness_ms": 1000},
        ):
            requests = RequestLog(bucket.store)
            assert offsets(read_all(archive, "t", **filters)[0]) == list(range(22, 27))
            assert set(requests.gets) == {key_of(bucket, 20, ".log"), key_of(bucket, 20, ".indexes")}


@pytest.mark.parametrize("magic", [0, 1])
@pytest.mark.parametrize("codec", [legacy.NONE, legacy.GZIP, legacy.SNAPPY, legacy.LZ4])
def test_old_formats_are_read(tmp_path, magic, codec):
    log, numbered = PartitionBuilder("t"), legacy.numbered(range(9), magic)
    step = 3 if codec else 1
    log.batches += [legacy.message_set(magic, codec, numbered[at : at + step]) for at in range(0, 9, step)]
    with open_reader(bucket_of([(log, [(0, 9)])]), tmp_path) as archive:
        assert read_all(archive, "t", from_offset=1, to_offset=8) == ([Record(*item) for item in numbered[1:8]], [])


def test_batches_without_a_max_timestamp_are_selected_by_their_records(tmp_path):
    log, ranges = ordered(20)
    log.batches = list(map(legacy.with_max_timestamp, log.batches))
    log.append_ms = {10: T0_MS + 10_000, 20: T0_MS + 20_000}
    with open_reader(bucket_of([(log, ranges)]), tmp_path) as archive:
        assert offsets(read_all(archive, "t", since_ms=T0_MS + 7000)[0]) == list(range(7, 20))


def test_gap_is_reported_and_ends_the_partition_unless_it_is_skipped(tmp_path):
    log, ranges = ordered()
    with open_reader(bucket_of([(log, [ranges[0], ranges[3]])]), tmp_path) as archive:
        records, missing = read_all(archive, "t")
        assert (offsets(records), missing) == ([*range(10), *range(30, 40)], [(10, 30, "gap")])
        assert read_all(archive, "t", skip_missing=False) == (records[:10], missing)
        assert read_all(archive, "t", from_offset=12, to_offset=15) == ([], [(12, 15, "gap")])
        assert read_all(archive, "t", to_offset=10) == (records[:10], [])


def test_corrupt_batch_loses_only_the_offsets_up_to_the_next_index_entry(tmp_path):
    log, ranges = ordered()
    bucket = bucket_of([(log, ranges)])
    flip(bucket, key_of(bucket, 10, ".log"), 3 * len(log.batches[0]) + 70)
    with open_reader(bucket, tmp_path) as archive:
        records, missing = read_all(archive, "t")
    assert (offsets(records), missing) == ([*range(13), *range(14, 40)], [(13, 14, "corrupt")])


@pytest.mark.parametrize("suffix", [".log", ".indexes"])
def test_flipped_bit_never_silently_changes_the_result(tmp_path, suffix):
    log, ranges = ordered(6, 6)
    bucket = bucket_of([(log, ranges)])
    key = key_of(bucket, 0, suffix)
    with open_reader(bucket, tmp_path) as archive:
        expected = read_all(archive, "t", since_ms=T0_MS + 3000)[0]
        for position in range(len(bucket.store.get(key))):
            flip(bucket, key, position)
            records, missing = read_all(archive, "t", since_ms=T0_MS + 3000)
            assert missing or records == expected, position
            flip(bucket, key, position)


def test_adjacent_segments_in_glacier_are_one_missing_range(tmp_path):
    bucket = bucket_of([ordered()])
    archived = {key_of(bucket, base, ".log") for base in (0, 10)}

    def refuse(_, key):
        if key in archived:
            raise ObjectArchived(key, "InvalidObjectState", "archived")

    bucket.store.before = refuse
    with open_reader(bucket, tmp_path) as archive:
        records, missing = read_all(archive, "t")
    assert (offsets(records), missing) == (list(range(20, 40)), [(0, 20, "glacier")])


def test_outage_ends_the_read_with_an_error(tmp_path):
    def fail(_, key):
        if key.endswith(".log"):
            raise RemoteUnavailable("down")

    bucket = bucket_of([ordered()])
    bucket.store.before = fail
    with open_reader(bucket, tmp_path) as archive, pytest.raises(RemoteUnavailable):
        read_all(archive, "t")


def test_transaction_that_ends_in_a_gap_is_reported_even_if_the_gap_is_not_selected(tmp_path):
    log = PartitionBuilder("t")
    log.data(T0_MS)
    log.data(T0_MS, 2, producer=(7, 0))
    log.data(T0_MS)
    log.marker(T0_MS, (7, 0))
    log.data(T0_MS)
    with open_reader(bucket_of([(log, [(0, 4), (5, 6)])]), tmp_path) as archive:
        records, missing = read_all(archive, "t", to_offset=4)
    assert (offsets(records), missing) == ([0, 3], [(1, 3, "transaction_unknown")])


def test_open_transaction_ends_a_committed_read_with_a_notice(tmp_path):
    log = PartitionBuilder("t")
    log.data(T0_MS)
    log.data(T0_MS, producer=(7, 0))
    log.data(T0_MS)
    with open_reader(bucket_of([(log, [(0, 3)])]), tmp_path) as archive:
        assert offsets(read_all(archive, "t")[0]) == [0]
        assert offsets(read_all(archive, "t", read_committed=False)[0]) == [0, 1, 2]
        _, notice = map(str, archive.read("t", Selection()).not_covered())
    assert "offsets 1 to 2 are left out" in notice


def test_records_deleted_since_an_earlier_run_are_missing(tmp_path):
    log, ranges = ordered()
    with open_reader(bucket_of([(log, ranges[2:])]), tmp_path) as archive:
        assert read_all(archive, "t", resume_at={0: 15})[1] == [(15, 20, "deleted")]
        assert read_all(archive, "t")[1] == []


def test_highly_compressed_batch_is_yielded_in_bounded_blocks(tmp_path):
    log = PartitionBuilder("t")
    records = [Record(n, T0_MS, None, bytes(1 << 20)) for n in range(12)]
    log.batches.append(encode_batch(records, codec=4, leader_epoch=EPOCH))
    with open_reader(bucket_of([(log, [(0, 12)])]), tmp_path) as archive:
        assert read_all(archive, "t", from_offset=2) == (records[2:], [])
        assert max(len(block.records) for block in archive.read("t", Selection()).events()) == 1


def test_unknown_topic_and_partition_are_usage_errors(tmp_path):
    with open_reader(bucket_of([ordered()]), tmp_path) as archive:
        with pytest.raises(UsageError, match="did you mean t"):
            archive.read("tt", Selection())
        with pytest.raises(UsageError, match="no partition 1"):
            archive.read("t", Selection(partitions=(0, 1)))


def test_commit_time_of_a_marker_does_not_end_a_read_with_a_maximum_lateness(tmp_path):
    log = PartitionBuilder("t")
    for number in range(6):
        log.data(T0_MS + 1000 * number, producer=(7, 0))
        log.marker(T0_MS + 10**9, (7, 0))
    with open_reader(bucket_of([(log, [(0, 4), (4, 8), (8, 12)])]), tmp_path) as archive:
        records, missing = read_all(archive, "t", until_ms=T0_MS + 4000, max_lateness_ms=0)
    assert (offsets(records), missing) == ([0, 2, 4, 6], [])


def test_unknown_transactions_with_only_markers_between_them_are_one_missing_range(tmp_path):
    log = PartitionBuilder("t")
    for number in range(3):
        log.data(T0_MS, producer=(7, 0))
        log.marker(T0_MS, (7, 0), abort=number == 0)
    bucket = bucket_of([(log, [(0, 6)])])
    flip(bucket, key_of(bucket, 0, ".indexes"), -34)  # the version of the transaction index
    with open_reader(bucket, tmp_path) as archive:
        assert read_all(archive, "t") == ([], [(0, 5, "corrupt")])


def test_topic_without_archived_records_gets_a_notice(tmp_path):
    archive = WatchArchive(tmp_path / "bucket")
    archive.add_topic("t")
    with tierd.open_archive(archive.url) as opened:
        (note,) = opened.reader.read("t", Selection()).not_covered()
    assert note.message.startswith("topic t has no archived records: ")
