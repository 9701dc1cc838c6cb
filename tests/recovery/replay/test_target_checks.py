"""The checks of records against the target topic, for whole batches and for librdkafka."""

from functools import partial

import pytest

from kit.fakes.clock import FakeClock
from tierd.base.errors import StartRefused
from tierd.query.records.batch_decoder import BatchDecoder, BatchRun
from tierd.query.records.selection import Selection
from tierd.recovery.replay.progress import ReplayedRange
from tierd.recovery.replay.record_checker import RecordChecker
from tierd.recovery.replay.target_settings import TargetTopic
from tierd.storage.format.batch import encode_batch
from tierd.storage.format.batch_header import ATTRIBUTES_AT, parse_header
from tierd.storage.format.compression import Codec
from tierd.storage.format.records import Record

NOW_MS = FakeClock().now_ms()


@pytest.fixture(params=[True, False], ids=["batches", "librdkafka"])
def encodes(request):
    return request.param


@pytest.fixture
def prepare(encodes):
    return partial(check_record, encodes)


def check_record(encodes, settings, record, replayed=()):
    run = BatchRun(record.offset, record.offset + 1, encode_batch([record]))
    run.add(parse_header(run.data), 0)
    target = TargetTopic("copy", "id", 1, settings)
    checker = RecordChecker("t", target, replayed, FakeClock(), lambda _: None, is_compressed=False)
    (block,) = BatchDecoder(0, Selection(), 1000, None, None, checker.batch_rules(encodes=encodes)).decode(iter([run]))
    (batch,) = block.batches
    return checker.check(batch), batch.records


@pytest.mark.parametrize(
    ("name", "sign"),
    [
        ("retention.ms", -1),
        ("message.timestamp.before.max.ms", -1),
        ("message.timestamp.after.max.ms", 1),
        ("message.timestamp.difference.max.ms", -1),
        ("message.timestamp.difference.max.ms", 1),
    ],
)
def test_timestamp_limits_are_exact_and_exempt_records_without_one(prepare, encodes, name, sign):
    for time_ms in (NOW_MS + sign * 1000, NOW_MS, -1, 0):
        prepare({name: "1000"}, Record(7, time_ms, None, None))
    with pytest.raises(StartRefused, match=f"offset 7 of t-0 .* {name}=1000"):
        prepare({name: "1000"}, Record(7, NOW_MS + sign * 1001, None, None))


def test_compacted_target_ignores_retention_and_rejects_null_keys(prepare):
    settings = {"cleanup.policy": "compact", "retention.ms": "1", "retention.bytes": "1"}
    prepare(settings, Record(0, 5, b"", None))
    with pytest.raises(StartRefused, match="has no key"):
        prepare(settings, Record(0, 5, None, b""))


def test_size_retention_counts_earlier_runs(prepare):
    record = Record(0, 5, None, b"x" * 100)
    prepare({"retention.bytes": "1000"}, record)
    with pytest.raises(StartRefused, match=r"retention\.bytes=1000"):
        prepare({"retention.bytes": "1000"}, record, [ReplayedRange(0, 0, 1, 0, 1, 1, 900)])


@pytest.mark.parametrize("length", [0, 63, 64, 8191, 8192])
def test_record_size_limit_is_exact(prepare, length):
    record = Record(0, 5, None, b"v" * length, (("é" * 40, b"h" * length), ("", None)))
    size_bytes = len(encode_batch([record]))
    prepare({"max.message.bytes": str(size_bytes)}, record)
    with pytest.raises(StartRefused, match=f"needs {size_bytes} bytes"):
        prepare({"max.message.bytes": str(size_bytes - 1)}, record)


def test_header_names_that_the_client_cannot_send_are_replaced():
    altered, records = check_record(False, {}, Record(0, 5, None, None, (("a\0b", None), ("\udcff", b""), ("é", b"1"))))
    assert (altered, records.headers) == ({"header_name": 1}, [(("a\ufffdb", None), ("\ufffd", b""), ("é", b"1"))])


def test_timestamp_0_and_odd_header_names_are_altered_only_for_librdkafka(prepare, encodes):
    record = Record(0, 0, None, None, (("a\0b", None), ("\udcff", b"")))
    altered, records = prepare({}, record)
    assert altered == ({} if encodes else {"zero_timestamp": 1, "header_name": 1})
    assert (Record(*next(zip(*records.columns, strict=True))) == record) == encodes


@pytest.mark.parametrize("size_bytes", [1, 70_000], ids=["merged", "whole"])
def test_timestamp_0_is_replaced_if_the_target_would_not_keep_it(size_bytes):
    records = [
        Record(number, time_ms, b"k", bytes(size_bytes)) for number, time_ms in enumerate((0, -1, NOW_MS - 5, 0))
    ]
    run = BatchRun(0, 4, encode_batch(records))
    run.add(parse_header(run.data), 0)
    target = TargetTopic("copy", "id", 1, {"retention.ms": "1000"})
    checker = RecordChecker("t", target, (), FakeClock(), lambda _: None, is_compressed=False)
    (block,) = BatchDecoder(0, Selection(), 10**6, None, None, checker.batch_rules(encodes=True)).decode(iter([run]))
    (batch,) = block.batches
    assert checker.check(batch) == {"zero_timestamp": 2}
    expected = [Record(record.offset, record.timestamp_ms or NOW_MS, b"k", record.value) for record in records]
    assert batch.data[ATTRIBUTES_AT:] == encode_batch(expected)[ATTRIBUTES_AT:]


def test_rules_follow_the_settings_of_the_target():
    def rules(settings, **options):
        target = TargetTopic("copy", "id", 1, settings)
        return RecordChecker("t", target, (), FakeClock(), print, is_compressed=False).batch_rules(
            encodes=True, **options
        )

    codecs = [rules({"compression.type": name}).target_codec for name in ("producer", "uncompressed", "lz4")]
    assert codecs == [None, Codec.NONE, Codec.LZ4]
    assert [rules({"max.message.bytes": "900"}, max_batch_bytes=size).max_bytes for size in (None, 800)] == [900, 800]
    assert (rules({}).is_paced, rules({}, records_per_s=50).records_per_slice) == (False, 5)
