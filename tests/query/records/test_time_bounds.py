"""Uploads record each segment's smallest timestamp, and reads by time use it to skip segments."""

from dataclasses import replace
from functools import partial
from itertools import pairwise
from types import SimpleNamespace

import pytest

from kit.builders import legacy
from kit.builders.plugin_bucket import PartitionBuilder
from kit.builders.small_partitions import RequestLog
from kit.harnesses.own_tierer import KEYS, REMOTE
from kit.harnesses.records import T0_MS, open_reader, read_all, upload_with_tierer
from tierd.base.ids import Uuid
from tierd.query.records.selection import Selection
from tierd.query.records.transactions import may_split_transaction
from tierd.remote.crc import crc32c
from tierd.remote.format.heads import update_head
from tierd.storage.format.batch import encode_batch
from tierd.storage.format.compression import Codec
from tierd.storage.format.records import Record

TOPIC_ID = Uuid(b"t" * 16)
SEGMENTS, RECORDS = 20, 10
PAST_MS = T0_MS - 1000
"""A time before the last append of every segment."""


def time_of(offset):
    return T0_MS - 1000 * (SEGMENTS * RECORDS - offset)


def upload(root, *, times=(), undated=(), remote=REMOTE):
    """Upload segments of two batches, with one record per second unless *times* has another timestamp for an offset.

    The batches whose base offsets are in *undated* lack their max timestamp.
    """
    times = dict(times)

    def encode(base):
        records = [Record(n, times.get(n, time_of(n)), None, b"v", ()) for n in range(base, base + RECORDS // 2)]
        raw = encode_batch(records, codec=Codec.ZSTD, leader_epoch=2)
        return legacy.with_max_timestamp(raw) if base in undated else raw

    end = SEGMENTS * RECORDS
    segments = {base: encode(base) + encode(base + RECORDS // 2) for base in range(0, end, RECORDS)}
    return upload_with_tierer(root, TOPIC_ID, segments | {end: b""}, remote=remote)


def read(bucket, root, start, stop):
    """Read the times of offsets [start, stop). Return the offsets, the missing ranges and the requested segments."""
    requests = RequestLog(bucket.store)
    with open_reader(bucket, root) as archive:
        records, missing = read_all(archive, "t", since_ms=time_of(start), until_ms=time_of(stop))
    bases = {KEYS.parse(key).name.base for key in requests.gets if key.endswith((".log", ".indexes"))}
    return [record.offset for record in records], missing, bases - {(SEGMENTS - 1) * RECORDS}  # read by every scan


@pytest.mark.parametrize("has_head", [True, False])
def test_ordered_topic_requests_only_the_segments_in_range(tmp_path, has_head):
    bucket = upload(tmp_path)
    if not has_head:
        bucket.store.delete([KEYS.head("t", TOPIC_ID, 0)])
    assert read(bucket, tmp_path, 53, 70) == (list(range(53, 70)), [], {50, 60})


def test_without_the_scan_all_later_segments_are_read(tmp_path):
    bucket = upload(tmp_path, remote=REMOTE.model_copy(update={"scan_timestamps": False}))
    offsets, missing, bases = read(bucket, tmp_path, 53, 70)
    assert (offsets, missing) == (list(range(53, 70)), [])
    assert bases >= set(range(50, 190, RECORDS))


def test_late_record_inside_a_batch_of_a_late_segment_is_found(tmp_path):
    bucket = upload(tmp_path, times={157: time_of(55)})
    assert read(bucket, tmp_path, 53, 70) == ([*range(53, 70), 157], [], {50, 60, 150})


@pytest.mark.parametrize("has_head", [True, False])
def test_batches_without_a_max_timestamp_are_read_exactly(tmp_path, has_head):
    bucket = upload(tmp_path, times={7: time_of(160), 182: time_of(161)}, undated={5, 180})
    if not has_head:
        bucket.store.delete([KEYS.head("t", TOPIC_ID, 0)])
    assert read(bucket, tmp_path, 160, 163) == ([7, 160, 161, 162, 182], [], {0, 160, 180})


def test_lost_segment_is_reported_only_inside_the_time_range(tmp_path):
    bucket = upload(tmp_path)
    lost = (f"/{20:020d}-", f"/{120:020d}-")
    bucket.store.delete([info.key for info in bucket.store.list("") if any(name in info.key for name in lost)])
    assert read(bucket, tmp_path, 53, 70)[:2] == (list(range(53, 70)), [])
    assert read(bucket, tmp_path, 118, 121)[:2] == ([118, 119], [(120, 130, "gap")])


def test_lost_segment_with_future_timestamps_is_reported(tmp_path):
    future_ms = T0_MS + 10**12
    bucket = upload(tmp_path, times={25: future_ms})
    bucket.store.delete([info.key for info in bucket.store.list("") if f"/{20:020d}-" in info.key])
    with open_reader(bucket, tmp_path) as archive:
        assert read_all(archive, "t", since_ms=future_ms) == ([], [(20, 30, "gap")])


@pytest.mark.parametrize(("first_ms", "expected"), [(0, [(2, 4, "gap")]), (-1, [])])
def test_gap_that_a_slow_clock_has_dated_is_reported_if_the_next_record_is_in_range(tmp_path, first_ms, expected):
    since_ms = T0_MS + 10**12  # far ahead of the uploader's clock

    def encode(base, time_ms):
        return encode_batch([Record(n, time_ms + n - base, None, b"v", ()) for n in (base, base + 1)], leader_epoch=2)

    segments = {0: encode(0, T0_MS), 2: b"", 4: encode(4, since_ms + first_ms), 6: b""}
    bucket = upload_with_tierer(tmp_path, TOPIC_ID, segments)
    update_head(bucket.store, KEYS, partial(replace, lost=((2, 4),)), topic="t", topic_id=TOPIC_ID, partition=0)
    with open_reader(bucket, tmp_path) as archive:
        assert read_all(archive, "t", since_ms=since_ms)[1] == expected


def test_segment_with_only_a_marker_does_not_end_a_read_with_a_maximum_lateness(tmp_path):
    log = PartitionBuilder("t")
    log.data(T0_MS, producer=(7, 0))
    log.marker(T0_MS + 10**9, (7, 0))
    log.data(T0_MS + 1)
    bucket = upload_with_tierer(tmp_path, TOPIC_ID, {base: log.log(base, base + 1) for base in range(4)})
    with open_reader(bucket, tmp_path) as archive:
        records, missing = read_all(archive, "t", until_ms=T0_MS + 1000, max_lateness_ms=0)
    assert ([record.offset for record in records], missing) == ([0, 2], [])


def upload_at_bases(root, log, bases):
    segments = {base: log.log(base, stop) for base, stop in pairwise([*bases, log.end])}
    return upload_with_tierer(root, TOPIC_ID, segments)


def build_one_transaction():
    """Offsets 1 and 2 are a transaction, and 3 is its marker."""
    log = PartitionBuilder("t")
    log.data(PAST_MS)
    log.data(PAST_MS + 10, producer=(7, 0))
    log.data(PAST_MS + 20, producer=(7, 0), sequence=1)
    log.marker(PAST_MS + 30, (7, 0))
    log.data(PAST_MS + 40)
    return log


@pytest.mark.parametrize(
    ("bases", "until_ms", "filters", "is_noted"),
    [
        ([0, 5], 15, {}, True),
        ([0, 5], 15, {"latest_per_key": True}, True),
        ([0, 2, 5], 15, {}, True),
        ([0, 1, 2, 3, 4, 5], 25, {}, True),
        ([0, 1, 5], 5, {}, False),
        ([0, 4, 5], 35, {}, False),
        ([0, 5], 35, {}, False),
        ([0, 5], 15, {"read_committed": False}, False),
        ([0, 5], None, {}, False),
    ],
)
def test_transaction_in_progress_at_the_end_time_is_noted(tmp_path, bases, until_ms, filters, is_noted):
    with open_reader(upload_at_bases(tmp_path, build_one_transaction(), bases), tmp_path) as archive:
        reader = archive.read("t", Selection(until_ms=until_ms and PAST_MS + until_ms, **filters))
        assert [note.kind for note in reader.not_covered()].count("partial_transaction") == is_noted


@pytest.mark.parametrize(
    ("bases", "to_offset", "filters", "is_noted"),
    [
        ([0, 5], 2, {}, True),
        ([0, 2, 5], 2, {}, True),
        ([0, 3, 5], 2, {}, True),
        ([0, 1, 5], 1, {}, False),
        ([0, 3, 5], 3, {"from_offset": 2}, True),
        ([0, 3, 5], 1, {}, False),
        ([0, 5], 4, {}, False),
        ([0, 5], 9, {}, False),
        ([0, 5], 2, {"read_committed": False}, False),
    ],
)
def test_transaction_in_progress_at_the_end_offset_is_noted(tmp_path, bases, to_offset, filters, is_noted):
    with open_reader(upload_at_bases(tmp_path, build_one_transaction(), bases), tmp_path) as archive:
        notes = archive.read("t", Selection(to_offset=to_offset, **filters)).not_covered()
        assert ["end offset" in note.message for note in notes if note.kind == "partial_transaction"] == [
            True
        ] * is_noted


@pytest.mark.parametrize("bases", [[0, 1, 2, 3, 4, 5], [0, 1, 5]])
@pytest.mark.parametrize("until_ms", [PAST_MS + 50, T0_MS + 1000], ids=["past", "future"])
@pytest.mark.parametrize(("late_offsets", "is_noted"), [({0, 2}, True), ({1}, True), ({0}, False)])
def test_transaction_with_unordered_timestamps_is_noted(tmp_path, bases, until_ms, late_offsets, is_noted):
    times_ms = [until_ms + 1 if offset in late_offsets else PAST_MS + offset for offset in range(3)]
    log = PartitionBuilder("t")
    log.data(times_ms[0])
    log.data(times_ms[1], producer=(7, 0))
    log.data(times_ms[2], producer=(7, 0), sequence=1)
    log.marker(PAST_MS + 3 if until_ms > PAST_MS + 50 or not is_noted else until_ms + 2, (7, 0))
    log.data(PAST_MS + 4)
    with open_reader(upload_at_bases(tmp_path, log, bases), tmp_path) as archive:
        reader = archive.read("t", Selection(until_ms=until_ms))
        assert [note.kind for note in reader.not_covered()].count("partial_transaction") == is_noted


@pytest.mark.parametrize(("bases", "until_ms", "is_noted"), [([0], 15, True), ([0, 1], 15, True), ([0, 4], 45, False)])
def test_transaction_is_noted_if_a_slow_clock_has_dated_its_marker(tmp_path, bases, until_ms, is_noted):
    log = PartitionBuilder("t")
    log.data(PAST_MS)
    log.data(PAST_MS + 10, producer=(7, 0))
    log.data(PAST_MS + 20, producer=(7, 0), sequence=1)
    log.marker(PAST_MS - 7_200_000, (7, 0))
    log.data(PAST_MS + 40)
    log.data(PAST_MS + 50)
    log.data(PAST_MS + 60)
    with open_reader(upload_at_bases(tmp_path, log, [*bases, 6]), tmp_path) as archive:
        reader = archive.read("t", Selection(until_ms=PAST_MS + until_ms))
        assert [note.kind for note in reader.not_covered()].count("partial_transaction") == is_noted


def test_split_transaction_is_noted_if_its_producer_has_begun_another(tmp_path):
    log = PartitionBuilder("t")
    log.data(PAST_MS, producer=(7, 0))
    log.data(PAST_MS + 20, producer=(7, 0), sequence=1)
    log.marker(PAST_MS + 30, (7, 0))
    log.data(PAST_MS + 40, producer=(7, 0), sequence=2)
    log.marker(PAST_MS + 50, (7, 0))
    with open_reader(upload_at_bases(tmp_path, log, [0, 4]), tmp_path) as archive:
        reader = archive.read("t", Selection(until_ms=PAST_MS + 10, to_offset=3))
        assert "partial_transaction" in [note.kind for note in reader.not_covered()]


@pytest.mark.parametrize(("last_ms", "is_noted"), [(0, True), (30, False)])
def test_compaction_is_noted_up_to_the_last_selected_segment(tmp_path, last_ms, is_noted):
    """Offset 2 was removed for offset 3. Its timestamp is unknown, but a later record is before the end time."""
    times_ms = {0: 0, 1: 20, 3: 20, 4: last_ms}
    batches = {at: encode_batch([Record(at, PAST_MS + delay_ms, b"k", b"v")]) for at, delay_ms in times_ms.items()}
    segments = {0: batches[0], 1: batches[1], 2: batches[3], 4: batches[4], 5: b""}
    bucket = upload_with_tierer(tmp_path, TOPIC_ID, segments)
    change = partial(replace, compacted_below=5)
    update_head(bucket.store, KEYS, change, topic="t", topic_id=TOPIC_ID, partition=0)
    with open_reader(bucket, tmp_path) as archive:
        reader = archive.read("t", Selection(until_ms=PAST_MS + 10))
        assert ("compacted_state" in [note.kind for note in reader.not_covered()]) == is_noted


def test_split_transaction_is_noted_if_its_last_selected_segment_is_outdated(tmp_path):
    log = PartitionBuilder("t")
    log.data(PAST_MS, records=2, producer=(7, 0))
    log.data(PAST_MS + 1, producer=(7, 0), sequence=2)
    log.data(PAST_MS + 20, producer=(7, 0), sequence=3)
    log.marker(PAST_MS + 30, (7, 0))
    log.data(PAST_MS + 2)
    with open_reader(upload_at_bases(tmp_path, log, [0, 2, 3, 5, 6]), tmp_path) as archive:
        plan = archive.read("t", Selection(until_ms=PAST_MS + 10, to_offset=5)).plans[0]
        only_first = SimpleNamespace(has_any=lambda start, stop: start == 0)
        assert may_split_transaction(archive.inventory.bucket, replace(plan, log=replace(plan.log, latest=only_first)))


def test_damaged_leader_epochs_do_not_hide_a_transaction_in_progress(tmp_path):
    log = PartitionBuilder("t")
    log.data(T0_MS, producer=(7, 0))
    log.marker(T0_MS + 20, (7, 0))
    log.data(T0_MS + 30)
    bucket = upload_with_tierer(tmp_path, TOPIC_ID, {0: log.log(0, 2), 2: log.log(2), 3: b""})
    key = min(info.key for info in bucket.store.list(KEYS.prefix) if info.key.endswith(".indexes"))
    damaged = bucket.store.get(key)[:-2] + b"??"
    bucket.store.put(key, damaged, crc32c=crc32c(damaged))
    with open_reader(bucket, tmp_path) as archive:
        reader = archive.read("t", Selection(until_ms=T0_MS + 10))
        assert "partial_transaction" in [note.kind for note in reader.not_covered()]
