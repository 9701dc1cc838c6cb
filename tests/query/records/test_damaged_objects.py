"""Whatever is damaged, each selected record is returned once and in order, or is in a reported range."""

from dataclasses import replace
from functools import cache
from itertools import pairwise
from random import Random

import pytest
from cryptography.hazmat.primitives.asymmetric import rsa

from kit.builders.deletions import TENS, DeletionBucket, forty_records
from kit.builders.plugin_bucket import PartitionBuilder, bucket_of
from kit.builders.small_partitions import RequestLog
from kit.harnesses.own_tierer import REMOTE
from kit.harnesses.records import T0_MS, fill_randomly, open_reader, read_all, upload_with_tierer
from tierd.query.records import downloads, reader, segment_reader
from tierd.query.records.events import MissingCause, MissingRecords
from tierd.query.records.selection import Selection
from tierd.remote.crc import crc32c
from tierd.remote.format.head_pages import HeadEntry
from tierd.remote.format.heads import Gap
from tierd.remote.format.segment.keyring import NO_KEYS, KeyRing

RANGE_BYTES = 4096
MANIFEST = ".rsm-manifest"


@pytest.fixture(autouse=True)
def _small_ranges(monkeypatch):
    monkeypatch.setattr(downloads, "_UNINDEXED_BYTES", 0)
    monkeypatch.setattr(downloads, "_RANGE_BYTES", RANGE_BYTES)
    monkeypatch.setattr(segment_reader, "_BLOCK_BYTES", 1500)


@cache
def key_ring():
    return KeyRing({"k": rsa.generate_private_key(public_exponent=65537, key_size=2048)}, "k")


def put(store, key, raw):
    store.put(key, bytes(raw), crc32c=crc32c(raw))


def key_of(store, base, suffix):
    return next(info.key for info in store.list("") if f"/{base:020d}-" in info.key and info.key.endswith(suffix))


def build_bucket(kind, root, log, ranges):
    if kind == "aiven":
        return bucket_of([(log, ranges)])
    remote = REMOTE.model_copy(update={"compression": "zstd" if "zstd" in kind else "none", "chunk_bytes": 2048})
    segments = {base: log.log(base, stop) for base, stop in ranges} | {log.end: b""}
    ring = key_ring() if "encrypted" in kind else NO_KEYS
    return upload_with_tierer(root, log.topic_id, segments, remote=remote, ring=ring)


def damage(random, store, key, *, has_checksums):
    """Remove or truncate the object, or change a range or some bits of it."""
    raw = bytearray(store.get(key))
    at, how = random.randrange(len(raw)), random.choice(["remove", "truncate", "zero", "random", "bits", "bits"])
    if not has_checksums and not key.endswith(".log"):  # nothing detects a plausible change of these
        how = random.choice(["remove", "truncate"])
    if how == "remove" or (how == "truncate" and not at):
        store.delete([key])
        return
    if how == "truncate":
        del raw[at:]
    elif how == "bits":
        for _ in range(random.choice([1, 1, 30])):
            raw[random.randrange(len(raw))] ^= 1 << random.randrange(8)
    else:
        length = random.randint(1, len(raw) - at)
        raw[at : at + length] = bytes(length) if how == "zero" else random.randbytes(length)
    put(store, key, raw)


@pytest.mark.slow
@pytest.mark.parametrize(
    "kind",
    [
        "aiven",
        "plain",
        pytest.param("zstd", marks=pytest.mark.full),
        pytest.param("encrypted", marks=pytest.mark.full),
        "zstd encrypted",
    ],
)
@pytest.mark.parametrize("seed", [1, pytest.param(2, marks=pytest.mark.full)])
def test_random_damage_is_reported_in_a_bounded_number_of_requests(tmp_path, kind, seed):
    random, log = Random(f"{kind} {seed}"), PartitionBuilder("t")
    _, committed, starts = fill_randomly(log, random, 250, codecs=[0] if "zstd" in kind else range(5))
    ranges = list(pairwise([0, *sorted(random.sample(starts[1:], 3)), log.end]))
    bucket = build_bucket(kind, tmp_path, log, ranges)
    store = bucket.store
    objects = {info.key: store.get(info.key) for info in store.list("") if "/tierd/" not in info.key}
    assert kind in ("aiven", "plain") or log.log(*ranges[0]) not in objects.values()
    keys = sorted([*objects, *(key for key in objects if key.endswith(".log"))])
    for attempt in range(25):
        since_ms, start = random.choice([None, random.choice(committed).timestamp_ms]), random.choice([0, 0, 200])
        since_ms = None if kind == "aiven" else since_ms  # its upload times are older than its records
        with open_reader(bucket, tmp_path) as archive:
            if random.random() < 0.3:
                archive.topic("t")  # the damage follows the scan
            for key in dict.fromkeys(random.sample(keys, random.randint(1, 3))):
                # Without a head, a first or last segment that has lost its manifest leaves no trace of its commit.
                if kind != "aiven" or not key.endswith(MANIFEST):
                    damage(random, store, key, has_checksums=kind != "aiven")
            requests = RequestLog(store)
            records, missing = read_all(archive, "t", since_ms=since_ms, from_offset=start)
        bounds = [offset for first, stop, _ in missing for offset in (first, log.end if stop is None else stop)]
        assert bounds == sorted(bounds), attempt
        expected = [
            record
            for record in committed
            if record.offset >= start and record.timestamp_ms >= (since_ms or 0)
            if not any(first <= record.offset < (stop or log.end) for first, stop, _ in missing)
        ]
        assert records == expected, attempt
        assert requests.gets.total() <= 5 * len(log.log()) // RANGE_BYTES + 15 * len(ranges), attempt
        for key, raw in objects.items():
            put(store, key, raw)


def test_many_corrupt_batches_cost_few_requests_and_lose_no_others(tmp_path):
    log = PartitionBuilder("t")
    for _ in range(400):
        log.data(T0_MS)
    bucket = bucket_of([(log, [(0, 400)])])
    key, size_bytes = key_of(bucket.store, 0, ".log"), len(log.batches[0])
    raw, corrupt = bytearray(log.log()), {*range(5, 200, 5), *range(210, 300)}
    for offset in corrupt:
        raw[offset * size_bytes + 70] ^= 1
    put(bucket.store, key, raw)
    requests = RequestLog(bucket.store)
    with open_reader(bucket, tmp_path) as archive:
        records, _ = read_all(archive, "t")
    assert [record.offset for record in records] == sorted(set(range(400)) - corrupt)
    assert requests.gets[key] <= 5 * len(raw) // RANGE_BYTES


@pytest.mark.parametrize(("distance", "expected"), [(10_000, [(0, 10_002)]), (10_001, [(0, 1), (10_002, 10_003)])])
def test_ranges_of_one_error_are_joined_unless_they_are_far_apart(distance, expected):
    ranges = (MissingRecords("t", 0, start, start + 1, MissingCause.CORRUPT, "error") for start in (0, 1 + distance))
    assert [(missing.start, missing.stop) for missing in reader._merge_missing(ranges)] == expected


def test_batch_after_a_corrupt_one_must_match_the_index(tmp_path):
    log = forty_records()
    bucket = bucket_of([(log, [(0, 40)])])
    raw, size_bytes = bytearray(log.log()), len(log.batches[0])
    raw[12 * size_bytes + 70] ^= 1
    raw[13 * size_bytes + 7] = 12  # the CRC does not cover the offset
    put(bucket.store, key_of(bucket.store, 0, ".log"), raw)
    with open_reader(bucket, tmp_path) as archive:
        records, missing = read_all(archive, "t")
    assert {record.timestamp_ms - 1000 * record.offset for record in records} == {T0_MS}
    assert [span[0] for span in missing] == [12]


def test_corrupt_response_is_requested_again(tmp_path):
    log = forty_records()
    bucket = bucket_of([(log, [(0, 40)])])
    get, key, failures = bucket.store.get, key_of(bucket.store, 0, ".log"), [1]

    def get_corrupt_once(wanted, *span, **options):
        raw = get(wanted, *span, **options)
        return raw[:1000].ljust(len(raw), b"\0") if wanted == key and failures and failures.pop() else raw

    bucket.store.get = get_corrupt_once
    with open_reader(bucket, tmp_path) as archive:
        records, missing = read_all(archive, "t")
    assert (len(records), missing, failures) == (40, [], [])


def test_unreadable_snapshot_is_not_requested_for_each_batch(tmp_path):
    log = PartitionBuilder("t")
    for _ in range(50):
        log.data(T0_MS, producer=(7, 0))
        log.marker(T0_MS, (7, 0))
    bucket = bucket_of([(log, [(0, 100)])])
    key = key_of(bucket.store, 0, ".indexes")
    put(bucket.store, key, b"\xff" * len(bucket.store.get(key)))
    requests = RequestLog(bucket.store)
    with open_reader(bucket, tmp_path) as archive:
        records, missing = read_all(archive, "t")
    assert (records, missing[0][0]) == ([], 0)
    assert requests.gets[key] < 10


def test_transaction_that_ends_in_an_unreadable_last_segment_does_not_seem_open(tmp_path):
    log = PartitionBuilder("t")
    log.data(T0_MS)
    log.data(T0_MS, producer=(7, 0))
    log.marker(T0_MS, (7, 0))
    log.data(T0_MS)
    bucket = bucket_of([(log, [(0, 2), (2, 4)])])
    for key in (key_of(bucket.store, 2, suffix) for suffix in (".log", ".indexes")):
        put(bucket.store, key, b"\xff" * len(bucket.store.get(key)))
    with open_reader(bucket, tmp_path) as archive:
        records, missing = read_all(archive, "t")
    assert (len(records), missing) == (1, [(1, 4, "corrupt")])


def abort_without_snapshots():
    """Offset 1 is aborted at offset 3."""
    log = PartitionBuilder("t", has_snapshots=False)
    log.data(T0_MS)
    log.data(T0_MS, producer=(7, 0))
    log.data(T0_MS)
    log.marker(T0_MS, (7, 0), abort=True)
    log.data(T0_MS)
    return log


def test_abort_after_a_gap_is_found_without_producer_snapshots(tmp_path):
    with open_reader(bucket_of([(abort_without_snapshots(), [(0, 2), (3, 5)])]), tmp_path) as archive:
        records, missing = read_all(archive, "t")
    assert (len(records), missing) == (2, [(2, 3, "gap")])


def test_unreadable_later_index_makes_outcomes_unknown_without_producer_snapshots(tmp_path):
    bucket = bucket_of([(abort_without_snapshots(), [(0, 2), (2, 5)])])
    key = key_of(bucket.store, 2, ".indexes")
    put(bucket.store, key, b"\xff" * len(bucket.store.get(key)))
    with open_reader(bucket, tmp_path) as archive:
        records, missing = read_all(archive, "t")
    assert (len(records), missing) == (3, [(1, 2, "corrupt")])


@pytest.mark.parametrize(("base", "expected"), [(0, (0, 10, "gap")), (30, (30, None, "corrupt"))])
@pytest.mark.parametrize("has_head", [False, True])
def test_corrupt_manifest_at_either_end_is_reported(tmp_path, base, expected, has_head):
    built, log = DeletionBucket(), forty_records()
    if has_head:  # which lags behind the uploads
        built.add(log, TENS[1:3], copied_to=30)
    log.upload(built.store, *(TENS[::3] if has_head else TENS))
    key = key_of(built.store, base, MANIFEST)
    put(built.store, key, b"{")
    with open_reader(built.bucket, tmp_path) as archive:
        records, missing = read_all(archive, "t")
        assert (len(records), missing) == (30, [expected])
        assert read_all(archive, "t", from_offset=10, to_offset=30)[1] == []
        assert [(gap.start, gap.stop, gap.cause) for gap in archive.read("t", Selection()).gaps()] == missing
        listing = archive.listing()
    assert listing.topics[0].partitions[0].gaps or listing.unreadable == (key,) == listing.topics[0].unreadable


def test_corrupt_head_is_reported_unless_the_segments_cover_the_selected_offsets(tmp_path):
    built = DeletionBucket()
    log = built.add(forty_records())
    built.remove_segments(log, 0)
    put(built.store, built.head_key(log), b"{")
    with open_reader(built.bucket, tmp_path) as archive:
        assert read_all(archive, "t", to_offset=20)[1] == [(40, None, "corrupt")]
        assert read_all(archive, "t", from_offset=10, to_offset=20)[1] == []


@pytest.mark.parametrize("is_accepted", [False, True])
def test_message_for_one_missing_offset_has_no_plural(tmp_path, is_accepted):
    built = DeletionBucket()
    gaps = (Gap(start=1, stop=2, reason="lost"),) if is_accepted else ()
    built.add(forty_records(), [(0, 1), (2, 40)], gaps=gaps)
    with open_reader(built.bucket, tmp_path) as archive:
        (message,) = map(str, archive.read("t", Selection()).gaps())
    assert message.startswith("t-0: cannot read offset 1: ")
    assert not {"they", "them", "their"} & set(message.replace(";", "").split())


def test_corrupt_topic_file_is_named(tmp_path):
    built = DeletionBucket()
    log = built.delete_topic(built.add(forty_records()))
    put(built.store, key := built.keys.topic_file("t", log.topic_id), b"{")
    with open_reader(built.bucket, tmp_path) as archive:
        (notice,) = archive.read("t", Selection()).notices()
    assert notice.startswith(f"{key} is corrupt")


def test_recorded_loss_at_the_end_is_reported(tmp_path):
    built = DeletionBucket()
    built.add(forty_records(), gaps=(Gap(start=40, stop=45, reason="lost"),), lost=((50, 60),))
    with open_reader(built.bucket, tmp_path) as archive:
        assert read_all(archive, "t")[1] == [(40, 45, "gap")]  # offsets 45 to 49 may still be uploaded


def test_search_for_the_newest_records_reports_offsets_lost_before_their_upload(tmp_path):
    built = DeletionBucket()
    log = built.add(forty_records(), lost=((40, 45),))
    empty = HeadEntry(base=40, next_base=45, segment_id=log.topic_id, size_bytes=0, index_sizes=())
    built.change_head(log, lambda head: replace(head, entries=(*head.entries, empty), copied_to=45))
    with open_reader(built.bucket, tmp_path) as archive:
        reader = archive.read("t", Selection())
        reader.keep_newest(100)
        missing = [event for event in reader.events(skip_missing=True) if isinstance(event, MissingRecords)]
    assert [(event.start, event.stop) for event in missing] == [(40, 45)]


@pytest.mark.parametrize(("compacted_below", "expected"), [(None, []), (20, [(25, 26, "gap")])])
def test_current_cleanup_policy_does_not_prove_a_loss(tmp_path, compacted_below, expected):
    built, log = DeletionBucket(), forty_records()
    del log.batches[25], log.batches[5]
    built.describe(built.add(log), config={"cleanup.policy": "delete"})
    built.change_head(log, lambda head: replace(head, compacted_below=compacted_below))
    with open_reader(built.bucket, tmp_path) as archive:
        assert read_all(archive, "t")[1] == expected
