"""Packing, its uncompiled source and the decoding into lists read the same records, and report
the same missing offsets and errors."""

import struct
import threading
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from itertools import pairwise
from random import Random

import cramjam
import pytest
import zstandard

from kit.builders.plugin_bucket import PartitionBuilder, bucket_of
from kit.harnesses.records import T0_MS, fill_randomly, open_reader, random_record
from kit.harnesses.uncompiled import SCALE, needs_compiled, uncompiled
from tierd.base.errors import RemoteUnavailable
from tierd.query.records import batch_decoder, downloads, segment_reader
from tierd.query.records.batch_decoder import BatchDecoder, BatchRun
from tierd.query.records.events import MissingCause, MissingRecords
from tierd.query.records.packed_records import Column, PackedRecords, encode_payload, summarize
from tierd.query.records.selection import Selection
from tierd.remote.crc import crc32c
from tierd.remote.format.heads import LossMap
from tierd.storage.format.batch import encode_batch
from tierd.storage.format.batch_header import HEADER_BYTES, LOG_APPEND_TIME, encode_header, parse_header
from tierd.storage.format.compression import Codec, compress
from tierd.storage.format.record_columns import RecordColumns
from tierd.storage.format.record_walk import RecordPacker
from tierd.storage.format.records import Record


def flatten(events):
    """Return the records and missing ranges in order, and where to resume. Block boundaries may differ."""
    found, offset = [], 0
    for event in events:
        if isinstance(event, MissingRecords):
            found.append(event)
        else:
            assert all(offset <= record < event.next_offset for record in event.records.offsets)
            found += map(Record, *event.records.columns)
            offset = event.next_offset
    return found, offset


def read_in_every_way(read):
    result = flatten(read())
    with uncompiled():
        assert result == flatten(read())
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(BatchDecoder, "_pack", lambda self, run, entries, index: (None, index, 0))
        patch.setattr(segment_reader.SegmentReader, "_add_plain_batches", lambda *args: None)
        assert result == flatten(read())
    return result[0]


def mutate(random, data):
    data = bytearray(data)
    for _ in range(random.choice([1, 1, 3])):
        at = random.randrange(min(len(data), random.choice([12, 10**6])) + 1)
        new = random.choice(
            [b"", b"\0", b"\1", b"\x80", b"\xff" * 4 + b"\x0f", b"\xfe" * 9 + b"\1", random.randbytes(1)]
        )
        data[at : at + random.choice([0, 1, 1, 1, len(new), 10**6])] = new
    return bytes(data)


def random_filters(random, end):
    since_ms, until_ms = sorted(T0_MS + random.randrange(1000 * end) for _ in range(2))
    filters = {
        "since_ms": random.choice([since_ms, -(2**70)]),
        "until_ms": random.choice([until_ms, 2**70]),
        "key": random.choice([b"", b"k1"]),
        "headers": random.choice([((b"a", b"1"),), ((b"a", b""),), ((b"a", b"1"), (b"\xc3\xa9\xff", b""))]),
        "grep": random.choice(["ex", "^t.*t$", "", "\0"]),
    }
    return {name: value for name, value in filters.items() if random.random() < 0.2}


def random_batch(random, base, *, is_damaged):
    records = [random_record(random, base + n) for n in range(random.randint(1, 5))]
    records[-1].value = random.choice([records[-1].value, random.randbytes(random.randint(1, 40)) * 30])
    batch = encode_batch(records, attributes=random.choice([0, 0, LOG_APPEND_TIME]))
    header, payload, codec = parse_header(batch), batch[HEADER_BYTES:], random.randrange(5)
    damage = random.choice(["records", "records", "compressed", "compressed", "header"]) if is_damaged else None
    payload = mutate(random, payload) if damage == "records" else payload
    if codec == Codec.SNAPPY and random.random() < 0.5:
        payload = bytes(cramjam.snappy.compress_raw(payload))
    elif codec == Codec.ZSTD and random.random() < 0.5:  # as the Java client writes it
        stream = zstandard.ZstdCompressor(level=1).compressobj()
        payload = stream.compress(payload) + stream.flush()
    else:
        payload = compress(codec, payload)
    payload = mutate(random, payload) if damage == "compressed" else payload
    header.attributes, header.size_bytes = header.attributes | codec, HEADER_BYTES + len(payload)
    if damage == "header":
        changes = [
            ("count", -1),
            ("count", 2),
            ("count", 2**31 - 1),
            ("base_timestamp_ms", 2**63 - 1),
            ("attributes", 5),
        ]
        setattr(header, *random.choice(changes))
    return encode_header(header) + payload


def decode(batches, selection, block_bytes=2000, start=0):
    run = BatchRun(start, parse_header(batches[-1]).next_offset, b"".join(batches))
    for batch in batches:
        run.add(parse_header(batch), run.size_bytes)
        run.size_bytes += len(batch)

    def describe(start, stop, position, reason):
        return MissingRecords("t", 0, start, stop, MissingCause.CORRUPT, f"{position}: {reason}")

    return BatchDecoder(0, selection, block_bytes, None, describe).decode(iter([run]))


def test_mutated_batches_give_the_same_records_and_errors():
    errors = 0
    for seed in range(600 * SCALE):
        random, batches = Random(seed), []
        for _ in range(random.randint(1, 4)):
            base = parse_header(batches[-1]).next_offset + random.choice([0, 2]) if batches else 0
            batches.append(random_batch(random, base, is_damaged=random.random() < 0.5))
        selection = Selection(**random_filters(random, 15))
        found = read_in_every_way(lambda: decode(batches, selection))  # noqa: B023
        errors += any(isinstance(item, MissingRecords) for item in found)
    assert errors > 300 * SCALE


def test_valid_batches_of_every_codec_are_packed():
    batches = [random_batch(Random(seed), 10 * seed, is_damaged=False) for seed in range(100)]
    batches += [encode_batch([Record(1000 + codec, 0, None, b"abc" * 70_000)], codec=codec) for codec in range(5)]
    assert {type(block.records) for block in decode(batches, Selection())} == {PackedRecords}
    assert read_in_every_way(lambda: decode(batches, Selection()))[-1].value == b"abc" * 70_000


def test_batches_that_are_not_packed_share_a_block():
    batches = []
    for offset in range(20):
        batch = encode_batch([Record(offset, 0)], codec=Codec.GZIP)
        header, payload = parse_header(batch), batch[HEADER_BYTES:] + compress(Codec.GZIP, b"")  # two frames
        header.size_bytes = HEADER_BYTES + len(payload)
        batches.append(encode_header(header) + payload)
    assert [block.records.offsets for block in decode(batches, Selection())] == [list(range(20))]


def test_filter_that_drops_everything_does_not_make_one_long_call():
    batch = encode_batch([Record(0, 0, None, bytes(7 << 20))], codec=Codec.ZSTD)
    batches = [struct.pack(">q", offset) + batch[8:] for offset in range(12)]
    assert [block.next_offset for block in decode(batches, Selection(key=b"k"))] == [10, 12]


@pytest.mark.parametrize("window_log", [17, 21])
def test_zstd_batch_may_exceed_its_window_but_a_match_may_not(window_log):
    value = Random(1).randbytes(300_000)
    batch = encode_batch([Record(0, 0, None, value), Record(1, 0, None, value)])
    parameters = zstandard.ZstdCompressionParameters.from_level(3, window_log=window_log)
    stream, header = zstandard.ZstdCompressor(compression_params=parameters).compressobj(), parse_header(batch)
    payload = bytearray(stream.compress(batch[HEADER_BYTES:]) + stream.flush())
    payload[5] = 7 << 3  # a window of 128 KiB
    header.attributes, header.size_bytes = Codec.ZSTD, HEADER_BYTES + len(payload)
    batches = [encode_header(header) + payload]
    found = read_in_every_way(lambda: decode(batches, Selection()))
    if window_log == 17:
        assert [record.value for record in found] == [value, value]
        assert isinstance(next(decode(batches, Selection())).records, PackedRecords)
    else:
        assert found[-1].cause is MissingCause.CORRUPT


def test_record_outside_its_batch_is_reported():
    batch = encode_batch([Record(0, 0), Record(5, 0)])
    header = parse_header(batch)
    header.last_offset_delta = 1
    (missing,) = read_in_every_way(lambda: decode([encode_header(header) + batch[HEADER_BYTES:]], Selection()))
    assert (missing.start, missing.stop, missing.detail) == (0, 2, "0: a record has an offset outside its batch")


@pytest.mark.slow
@pytest.mark.parametrize("seed", sorted({*range(6 * SCALE), 33}))  # 33 has an empty block between missing ranges
def test_damaged_and_compacted_archives_give_the_same_events(tmp_path, monkeypatch, seed):
    random, log = Random(seed), PartitionBuilder("t")
    monkeypatch.setattr(downloads, "_UNINDEXED_BYTES", 0)
    monkeypatch.setattr(downloads, "_RANGE_BYTES", random.choice([3000, 100_000]))
    monkeypatch.setattr(segment_reader, "_BLOCK_BYTES", random.choice([3000, 100_000]))
    starts = fill_randomly(log, random, 90)[2]
    ranges = list(pairwise([0, starts[30], starts[60], log.end]))
    if seed % 2:
        log.batches = [raw for raw in log.batches if parse_header(raw).transactional or random.random() < 0.7]
        evidence = {"losses": LossMap(never_uploaded=((starts[10], starts[25]),)), "compacted_below": starts[75]}
        create = segment_reader.SegmentReader.__init__
        monkeypatch.setattr(
            segment_reader.SegmentReader,
            "__init__",
            lambda self, bucket, log, *rest, **more: create(self, bucket, replace(log, **evidence), *rest, **more),
        )
    if seed % 3 == 0:
        del ranges[1]  # some outcomes are then unknown
    bucket = bucket_of([(log, ranges)])
    objects = {info.key: bucket.store.get(info.key) for info in bucket.store.list("") if info.key.endswith(".log")}
    with open_reader(bucket, tmp_path) as archive:
        for _ in range(10):
            key = random.choice(sorted(objects, key=lambda key: key.rsplit("/", 1)[1]))
            data, positions = bytearray(objects[key]), [0]
            while (following := positions[-1] + parse_header(data, positions[-1]).size_bytes) < len(data):
                positions.append(following)
            data[random.choice([random.randrange(len(data)), random.choice(positions) + 7])] ^= random.randrange(4)
            bucket.store.put(key, bytes(data), crc32c=crc32c(data))
            filters = random_filters(random, log.end) | {"read_committed": random.random() < 0.7}
            if random.random() < 0.3:
                filters["from_offset"], filters["to_offset"] = sorted(random.sample(range(log.end), 2))
            if "until_ms" in filters:
                filters["max_lateness_ms"] = 0
            read_in_every_way(lambda: archive.read("t", Selection(**filters)).events(skip_missing=True))  # noqa: B023
            bucket.store.put(key, objects[key], crc32c=crc32c(objects[key]))


def test_small_transactional_batches_cost_no_python_each(tmp_path, monkeypatch):
    log, checked = PartitionBuilder("t"), []
    for number in range(100):
        log.data(T0_MS, producer=(number % 3, 0))
        log.marker(T0_MS, (number % 3, 0), abort=number % 2 == 1)
    original = segment_reader.SegmentReader._may_match
    monkeypatch.setattr(segment_reader.SegmentReader, "_may_match", lambda *args: checked.append(1) or original(*args))
    with open_reader(bucket_of([(log, [(0, log.end)])]), tmp_path) as archive:
        records, _ = flatten(archive.read("t", Selection()).events())
    assert ([record.offset for record in records], len(checked)) == (list(range(0, 200, 4)), 1)


@needs_compiled
@pytest.mark.parametrize("has_threads", [True, False])
def test_blocks_are_formatted_ahead_in_order_and_precede_an_error(monkeypatch, has_threads):
    threads, pulled, lines = set(), [], []

    def formatter(partition, records):
        threads.add(threading.current_thread())
        return b"%d" % records.offsets[0]

    def runs():
        for offset in range(50):
            pulled.append(offset)
            run = BatchRun(offset, offset + 1, encode_batch([Record(offset, 0)]))
            run.add(parse_header(run.data), 0)
            yield run
        raise RemoteUnavailable("down")

    def consume():
        for block in BatchDecoder(0, Selection(), 1000, formatter, None).decode(runs()):
            assert len(pulled) - len(lines) <= 4
            lines.append(block.format(formatter))

    with ThreadPoolExecutor(2) as pool:
        if not has_threads:
            pool.shutdown()  # as after the main thread has ended
        monkeypatch.setattr(batch_decoder, "_pool", lambda: pool)
        monkeypatch.setattr(batch_decoder, "_THREADS", 2)
        with pytest.raises(RemoteUnavailable):
            consume()
    assert lines == [b"%d" % offset for offset in range(50)]
    assert (len(threads) > 1) == has_threads


def test_positions_outside_the_data_are_refused():
    for at, length in ((4, 1), (0, 5), (2**31 - 1, 2)):
        records = PackedRecords(b"data", struct.pack("qqii16x", 0, 0, at, length), b"")
        with pytest.raises(IndexError):
            records.keys  # noqa: B018
        with pytest.raises(IndexError):
            records.arrow_buffers(Column.KEYS)
        with pytest.raises(IndexError):
            encode_payload(records, 0)
    batch = encode_batch([Record(0, 0)])
    for position in (-1, 1, 2**62):
        run = BatchRun(0, 1)
        run.add(parse_header(batch), position)
        result = RecordPacker((0, 1), (0, 1), None, None, ()).pack(batch, run.entries[0], 0, 100)
        assert result == ((b"", b"", b""), 0)


def test_packed_records_are_summarized_and_encoded_like_lists():
    for seed in range(300 * SCALE):
        random = Random(seed)
        for block in decode([random_batch(random, 0, is_damaged=seed % 2 == 1)], Selection()):
            if isinstance(records := getattr(block, "records", None), PackedRecords) and records:
                lists, base_ms = RecordColumns(*records.columns), records.timestamps[0]
                assert summarize(records) == summarize(lists), seed
                assert encode_payload(records, base_ms) == encode_payload(lists, base_ms), seed


@needs_compiled
def test_thread_ends_after_an_interrupt_during_its_start(monkeypatch):
    threads, start = [], threading.Thread.start

    def start_and_interrupt(thread):
        threads.append(thread)
        thread.daemon = True  # so that a failure does not hang the test run
        start(thread)
        raise KeyboardInterrupt

    batch_decoder._pool.cache_clear()
    monkeypatch.setattr(threading.Thread, "start", start_and_interrupt)
    with pytest.raises(KeyboardInterrupt):
        BatchDecoder(0, Selection(), 1000, None, pytest.fail)._submit(BatchRun(0, 1, entries=[b""]))
    threads[0].join(10)
    assert not threads[0].is_alive()
