"""A read of several topics side by side gives each partition what a read of one partition after another does."""

import gc
import threading
from collections import defaultdict
from dataclasses import replace
from itertools import pairwise
from random import Random

import pytest

from kit.builders.plugin_bucket import PartitionBuilder, bucket_of
from kit.harnesses.records import T0_MS, fill_randomly, open_reader
from kit.seeds import seeds
from tierd.base.errors import CorruptFile, RemoteUnavailable
from tierd.base.ids import PartitionId
from tierd.query.records import interleaved_read, plan, segment_reader, transactions
from tierd.query.records.batch_builder import BatchRules
from tierd.query.records.events import MissingRecords, RecordBlock
from tierd.query.records.interleaved_read import InterleavedRead
from tierd.query.records.plan import PartitionCut
from tierd.query.records.selection import Selection
from tierd.remote.crc import crc32c
from tierd.storage.format.batch_header import parse_header
from tierd.storage.format.records import Record, iter_records

RULES = BatchRules(max_bytes=1 << 20)


@pytest.fixture(autouse=True)
def _small_sizes(monkeypatch):
    monkeypatch.setattr(interleaved_read, "_ALL_PIECES_BYTES", 0)
    monkeypatch.setattr(interleaved_read, "_MIN_PIECE_BYTES", 500)
    monkeypatch.setattr(interleaved_read, "_MIN_PIECE_ENTRIES", 2)
    monkeypatch.setattr(segment_reader, "_BLOCK_BYTES", 1500)


def partitions(topic, count):
    first = PartitionBuilder(topic)
    return [replace(first, partition=number, batches=[], append_ms={}) for number in range(count)]


def steady(topic, count, step_s, per_segment):
    """Partitions with a batch every *step_s* seconds for two minutes."""
    logs = partitions(topic, count)
    for log in logs:
        for second in range(0, 120, step_s):
            log.data(T0_MS + 1000 * second, 5)
    return [(log, list(pairwise([*range(0, log.end, 5 * per_segment), log.end]))) for log in logs]


def interleave(readers, *, skip_missing=False):
    return InterleavedRead([(reader, RULES) for reader in readers], skip_missing=skip_missing)


def collect(events):
    """Return the records and missing ranges of each partition, and its last position."""
    found, positions = defaultdict(list), {}
    for event in events:
        if isinstance(event, MissingRecords):
            found[event.partition].append(event)
            continue
        records = list(map(Record, *event.records.columns))
        sent = [record for batch in event.batches for record in iter_records(batch.data, parse_header(batch.data))]
        assert [replace(record, offset=0) for record in sent] == [replace(record, offset=0) for record in records]
        assert event.next_offset >= positions.get(event.partition, 0)
        found[event.partition] += records
        positions[event.partition] = event.next_offset
    return found, positions


@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds(4, in_ci=2))
def test_random_reads_match_those_of_one_partition_after_another(tmp_path, seed):
    random, parts = Random(seed), []
    for log in partitions("a", 2) + partitions("b", 1):
        starts = fill_randomly(log, random, 50)[2]
        ranges = list(pairwise([0, *sorted(random.sample(starts[1:], 3)), log.end]))
        if seed % 2:
            del ranges[1]
        parts.append((log, ranges))
    bucket = bucket_of(parts)
    if seed == 2:
        key = min(
            (info for info in bucket.store.list("") if info.key.endswith(".log")), key=lambda info: -info.size
        ).key
        data = bytearray(bucket.store.get(key))
        data[len(data) // 2] ^= 1
        bucket.store.put(key, bytes(data), crc32c=crc32c(data))
    with open_reader(bucket, tmp_path) as archive:
        archive.contents(["a", "b"])
        for _ in range(8):
            since_ms, until_ms = sorted(T0_MS + 1000 * random.randrange(150) for _ in range(2))
            filters = {"since_ms": since_ms, "until_ms": until_ms, "to_offset": 90, "key": b"k1", "limit": 25}
            filters = {name: value for name, value in filters.items() if random.random() < 0.25}
            if "until_ms" in filters and random.random() < 0.5:
                filters["max_lateness_ms"] = 0
            selection, resume_at = Selection(**filters), {0: random.choice([0, 33])}
            skip_missing = random.random() < 0.5
            readers = [archive.read(name, selection, resume_at) for name in "ab"]
            events = list(interleave(readers, skip_missing=skip_missing).events())
            for index, name in enumerate("ab"):
                *own, last = [event for number, event in events if number == index]
                plain = archive.read(name, selection, resume_at)
                assert collect(own) == collect(plain.events(skip_missing=skip_missing, rules=RULES)), filters
                assert (last, readers[index].not_covered()) == (None, plain.not_covered())
                if not filters and skip_missing:
                    assert readers[index].done_bytes == plain.total_bytes


def test_partitions_stay_level_in_time_and_hold_no_block_while_they_wait(tmp_path):
    with open_reader(bucket_of(steady("a", 2, 1, 120) + steady("b", 6, 3, 3)), tmp_path) as archive:
        reached_ms, lag_ms = {}, 0
        for index, event in interleave([archive.read(name, Selection()) for name in "ab"]).events():
            if event and event.records:
                reached_ms[index, event.partition] = event.records.timestamps[-1] - T0_MS
                lag_ms = max(
                    lag_ms, max(reached_ms.values()) - (min(reached_ms.values()) if len(reached_ms) == 8 else 0)
                )
                if (index, event.partition, reached_ms[index, event.partition]) == (1, 5, 60_000):
                    gc.collect()
                    blocks = sum(type(item) is RecordBlock and bool(item.records) for item in gc.get_objects())
    assert lag_ms <= 15_000
    assert blocks <= 3


def test_partition_of_one_small_segment_does_not_run_ahead(tmp_path, monkeypatch):
    monkeypatch.setattr(interleaved_read, "_MIN_PIECE_BYTES", 1 << 20)
    monkeypatch.setattr(interleaved_read, "_MIN_SMALL_PIECE_BYTES", 500)
    with open_reader(bucket_of(steady("a", 2, 1, 120)), tmp_path) as archive:
        reached_ms = [T0_MS, T0_MS]
        for _, event in interleave([archive.read("a", Selection())]).events():
            if event and event.records:
                reached_ms[event.partition] = event.records.timestamps[-1]
                assert max(reached_ms) - min(reached_ms) <= 15_000
    assert min(reached_ms) >= T0_MS + 119_000


def test_failed_and_dropped_topics_do_not_end_the_others(tmp_path, monkeypatch):
    steps, error = plan._steps, CorruptFile("page", 0, "corrupt")

    def failing_steps(log, *arguments):
        yield from steps(log, *arguments)
        if (log.topic, log.partition) == ("a", 0):
            raise error

    monkeypatch.setattr(plan, "_steps", failing_steps)
    with open_reader(bucket_of(part for name in "abc" for part in steady(name, 2, 10, 2)), tmp_path) as archive:
        read, events = interleave([archive.read(name, Selection()) for name in "abc"]), defaultdict(list)
        for index, event in read.events():
            events[index].append(event)
            if index == 1:
                read.drop(index)
        assert (events[0][-1], len(events[1]), events[2].pop()) == (error, 1, None)
        assert [len(records) for records in collect(events[2])[0].values()] == [60, 60]
        error = RemoteUnavailable("down")
        with pytest.raises(RemoteUnavailable):
            list(interleave([archive.read(name, Selection()) for name in "abc"]).events())


@pytest.mark.parametrize(("stop", "expected"), [(0, []), (5, [0, 3]), (8, [0, 3, 6, 7])])
def test_cut_ends_a_partition_and_leaves_out_its_open_transactions(tmp_path, stop, expected):
    log = PartitionBuilder("t")
    log.data(T0_MS, producer=(1, 0))
    log.marker(T0_MS, (1, 0))
    log.data(T0_MS, producer=(1, 0), sequence=1)
    log.data(T0_MS)
    log.data(T0_MS, producer=(2, 0))  # it has no marker
    log.marker(T0_MS, (1, 0))
    log.data(T0_MS, 2)
    cuts = {PartitionId(log.topic_id, 0): PartitionCut(stop, {1: 2, 2: 4})}
    with open_reader(bucket_of([(log, [(0, 3), (3, 8)])]), tmp_path, cuts=cuts) as archive:
        reader = archive.read("t", Selection())
        found, positions = collect(event for _, event in interleave([reader]).events() if event)
        assert ([record.offset for record in found[0]], positions) == (expected, {0: stop})
        assert "open_transaction" not in [note.kind for note in reader.not_covered()]


@pytest.mark.parametrize("producer", [None, (1, 0)])
def test_snapshots_are_read_in_parallel_and_only_for_transactions(tmp_path, monkeypatch, producer):
    logs, on_main_thread, read_producers = partitions("t", 5), [], transactions.read_producers
    for log in logs:
        log.data(T0_MS, producer=producer)
        log.marker(T0_MS, (1, 0))

    def recording_read(*arguments):
        on_main_thread.append(threading.current_thread() is threading.main_thread())
        return read_producers(*arguments)

    monkeypatch.setattr(transactions, "read_producers", recording_read)
    with open_reader(bucket_of((log, [(0, 2)]) for log in logs), tmp_path) as archive:
        list(interleave([archive.read("t", Selection())]).events())
    assert on_main_thread == ([True, False, False, False, False] if producer else [])


def test_outage_during_the_read_ahead_of_a_dropped_topic_is_raised(tmp_path, monkeypatch):
    steps = plan._steps

    def failing_steps(log, *arguments):
        yield from steps(log, *arguments)
        if log.topic == "b":
            raise RemoteUnavailable("down")

    monkeypatch.setattr(plan, "_steps", failing_steps)
    monkeypatch.setattr(interleaved_read, "_ALL_PLANNED_STEPS", 0)
    with open_reader(bucket_of(steady("a", 1, 10, 3) + steady("b", 1, 10, 3)), tmp_path) as archive:
        read = interleave([archive.read(name, Selection()) for name in "ab"])
        events = read.events()
        index, first = next(events)
        assert (index, bool(first.records)) == (0, True)
        read.drop(0)
        with pytest.raises(RemoteUnavailable):
            list(events)


def test_timestamp_in_the_far_future_does_not_hold_back_its_partition(tmp_path):
    logs = partitions("t", 2)
    for log in logs:
        for number in range(6):
            log.data(2 * T0_MS if (log.partition, number) == (0, 1) else T0_MS + 1000 * number)
            log.append_ms[log.end] = T0_MS + 1000 * number
    with open_reader(bucket_of((log, list(pairwise(range(7)))) for log in logs), tmp_path) as archive:
        events = interleave([archive.read("t", Selection())]).events()
        offsets = [event.records.offsets[0] for _, event in events if event and event.records]
    assert max(earlier - later for earlier, later in pairwise(offsets)) <= 1


def test_partitions_with_equal_timestamps_alternate(tmp_path):
    logs = partitions("a", 2)
    for log in logs * 3:
        log.data(T0_MS, 1)
    with open_reader(bucket_of((log, list(pairwise(range(4)))) for log in logs), tmp_path) as archive:
        events = interleave([archive.read("a", Selection())]).events()
        assert [event.partition for _, event in events if event and event.records] == [0, 1] * 3
