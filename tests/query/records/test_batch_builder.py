"""Prepared batches have the selected records, in a form that a broker accepts, packed or as lists."""

from dataclasses import replace
from random import Random

import pytest
from kafka.record.default_records import DefaultRecordBatch

from kit.builders.legacy import message_set
from kit.harnesses.records import T0_MS, random_record
from tierd.query.records import batch_builder
from tierd.query.records.batch_builder import BatchBuilder, BatchRules
from tierd.query.records.batch_decoder import BatchDecoder, BatchRun
from tierd.query.records.selection import Selection
from tierd.storage.format.batch import encode_batch, iter_batches
from tierd.storage.format.batch_header import (
    DELETE_HORIZON,
    HEADER_BYTES,
    LOG_APPEND_TIME,
    TRANSACTIONAL,
    encode_header,
    parse_header,
)
from tierd.storage.format.compression import Codec, decompress
from tierd.storage.format.records import Record, iter_records

KINDS = ("plain", "transactional", "compacted", "cut_off", "append_time", "horizon", "no_max", "wrong_max", "legacy")
ANY_SIZE = BatchRules(max_bytes=1 << 20)


def stored_batch(random, base, kind, codec):
    records = [random_record(random, base + n, header_name="é") for n in range(random.choice([3, 4, 12]))]
    if kind == "legacy":
        rows = [(record.offset, record.timestamp_ms, record.key, record.value) for record in records]
        return message_set(random.randrange(2), codec % 4, rows if codec % 4 else rows[:1])
    options = {
        "transactional": {"attributes": TRANSACTIONAL, "producer_id": 7, "producer_epoch": 1, "base_sequence": 5},
        "cut_off": {"last_offset_delta": len(records)},
        "append_time": {"log_append_time_ms": T0_MS},
        "horizon": {"attributes": DELETE_HORIZON},
    }.get(kind, {})
    if kind == "compacted":
        del records[1]
    batch = encode_batch(records, codec=codec, **options)
    header = parse_header(batch)
    header.max_timestamp_ms += {"no_max": -header.max_timestamp_ms - 1, "wrong_max": 1}.get(kind, 0)
    return encode_header(header) + batch[HEADER_BYTES:]


def prepare(stored, rules=ANY_SIZE, start=0, **filters):
    run = BatchRun(start, 0, b"".join(stored))
    for position, header in iter_batches(run.data):
        run.add(header, position)
        run.stop = header.next_offset
    blocks = BatchDecoder(0, Selection(**filters), 1 << 20, None, pytest.fail, rules).decode(iter([run]))
    return [batch for block in blocks for batch in block.batches]


def decode_independently(batch):
    """Apply a broker's rules for a produced batch, and return its records as kafka-python decodes them."""
    header = parse_header(batch.data)
    assert (header.magic, header.size_bytes) == (2, len(batch.data))
    assert not header.attributes & (LOG_APPEND_TIME | DELETE_HORIZON)
    plain = decompress(header.codec, batch.data[HEADER_BYTES:])
    header = replace(header, base_offset=0, attributes=0, size_bytes=HEADER_BYTES + len(plain))
    records = list(DefaultRecordBatch(encode_header(header) + plain))
    assert [record.offset for record in records] == list(range(batch.count))
    assert (header.last_offset_delta, header.max_timestamp_ms) == (batch.count - 1, max(r.timestamp for r in records))
    return [(record.timestamp, record.key, record.value, tuple(record.headers)) for record in records]


def fields(records):
    return [(record.timestamp_ms, record.key, record.value, record.headers) for record in records]


def content_bytes(record):
    headers = sum(len(name.encode()) + len(value or b"") for name, value in record.headers)
    return 7 + len(record.key or b"") + len(record.value or b"") + headers


@pytest.fixture(params=["packed", "lists"])
def _both_decoders(request, monkeypatch):
    if request.param == "lists":
        monkeypatch.setattr(BatchDecoder, "_pack", lambda self, run, entries, index: (None, index, 0))


@pytest.mark.usefixtures("_both_decoders")
def test_random_batches_keep_their_selected_records_within_the_rules(monkeypatch):
    for seed in range(150):
        random, stored, end = Random(seed), [], 0
        monkeypatch.setattr(batch_builder, "_SMALL_BYTES", dict.fromkeys(Codec, random.choice([0, 600, 10**6])))
        for _ in range(random.randint(1, 6)):
            stored.append(stored_batch(random, end + random.choice([0, 1]), random.choice(KINDS), random.randrange(5)))
            end = next(iter_batches(stored[-1]))[1].next_offset
        rules = BatchRules(
            max_bytes=random.choice([300, 1000, 10**6]),
            records_per_slice=random.choice([0.1, 5, *[float("inf")] * 3]),
            bytes_per_slice=random.choice([500, *[float("inf")] * 3]),
            cuts={0: sorted(random.choices(range(end), k=2))},
        )
        start, key = random.choice([0, 0, 2]), random.choice([None, None, b"k1"])
        expected = [record for raw in stored for record in iter_records(raw, next(iter_batches(raw))[1])]
        expected = [record for record in expected if record.offset >= start and key in (None, record.key)]
        for batch in prepare(stored, rules, start, key=key):
            own, expected = expected[: batch.count], expected[batch.count :]
            assert decode_independently(batch) == fields(own), seed
            assert (batch.source_start, batch.source_stop) == (own[0].offset, own[-1].offset + 1)
            assert batch.size_bytes == sum(map(content_bytes, own))
            times = [record.timestamp_ms for record in own]
            assert batch.summary[2:5] == (min(times), max(times), all(record.key is not None for record in own))
            assert batch.data in stored or not any(own[0].offset < cut <= own[-1].offset for cut in rules.cuts[0])
            if batch.count > 1:
                assert len(batch.data) <= rules.max_bytes
                assert batch.count <= rules.records_per_slice
                assert batch.size_bytes <= rules.bytes_per_slice
        assert expected == [], seed


@pytest.mark.usefixtures("_both_decoders")
@pytest.mark.parametrize("codec", Codec)
def test_only_batches_that_need_it_are_encoded_again_and_keep_their_codec(monkeypatch, codec):
    monkeypatch.setattr(batch_builder, "_SMALL_BYTES", {})
    for kind in KINDS[:-1]:
        before, stored = stored_batch(Random(1), 0, "plain", codec), stored_batch(Random(2), 50, kind, codec)
        rules = replace(ANY_SIZE, cuts={0: [1]})
        first, second = prepare([before, stored], rules, since_ms=0)  # a filter that removes nothing
        assert (first.data, second.data == stored) == (before, kind in ("plain", "transactional"))
        assert parse_header(second.data).codec == codec


def test_small_batches_are_merged_with_the_best_of_their_codecs():
    stored = [
        encode_batch([Record(n, T0_MS, None, b"value")], codec=(0, Codec.GZIP, Codec.LZ4)[n % 3]) for n in range(90)
    ]
    (batch,) = prepare(stored)
    assert (batch.count, parse_header(batch.data).codec) == (90, Codec.GZIP)


def test_merging_does_not_enlarge_batches_of_tiny_records():
    records = [Record(n, T0_MS + n // 60 * 10**7, None, b"v") for n in range(6000)]
    stored = [encode_batch(records[n : n + 60]) for n in range(0, 6000, 60)]
    batches = prepare(stored)
    assert [item for batch in batches for item in decode_independently(batch)] == fields(records)
    assert sum(len(batch.data) for batch in batches) <= 1.05 * sum(map(len, stored))


def test_batches_still_fit_after_the_broker_has_decompressed_them():
    stored = [encode_batch([Record(n, T0_MS, None, bytes(1000)) for n in range(50)], codec=Codec.ZSTD)]
    assert [batch.data for batch in prepare(stored, BatchRules(max_bytes=10_000, target_codec=Codec.ZSTD))] == stored
    batches = prepare(stored, BatchRules(max_bytes=10_000, target_codec=Codec.NONE))
    assert max(len(decompress(Codec.ZSTD, batch.data[HEADER_BYTES:])) for batch in batches) < 10_000 - HEADER_BYTES


@pytest.mark.usefixtures("_both_decoders")
def test_timestamp_deltas_do_not_overflow():
    records = [Record(n, time_ms) for n, time_ms in enumerate([-1, 2**63 - 1, 0, -1])]
    batches = prepare([encode_batch([record]) for record in records])
    assert [item for batch in batches for item in decode_independently(batch)] == fields(records)


@pytest.mark.parametrize("count", [1, 3, 4, 6])
def test_truncation_keeps_the_first_records(monkeypatch, count):
    monkeypatch.setattr(batch_builder, "_SMALL_BYTES", {})
    records = [Record(n, T0_MS + n) for n in range(6)]
    stored = [encode_batch(records[:3], codec=Codec.LZ4), encode_batch(records[3:], codec=Codec.LZ4)]
    batches = list(BatchBuilder(0, ANY_SIZE).truncate(prepare(stored), count))
    assert [item for batch in batches for item in decode_independently(batch)] == fields(records[:count])
    assert {parse_header(batch.data).codec for batch in batches} == {Codec.LZ4}
