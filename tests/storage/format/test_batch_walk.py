"""Scans of batches and records give the same results and errors compiled and uncompiled, also on mutated input."""

import struct
from dataclasses import replace
from itertools import accumulate
from random import Random

import pytest
import zstandard
from crc32c import crc32c

from kit.builders import legacy
from kit.checkers.file_formats import mutations
from kit.harnesses.compaction import run_job
from kit.harnesses.records import T0_MS, random_record
from kit.harnesses.uncompiled import SCALE, needs_compiled, uncompiled
from tierd.base.errors import CorruptFile, TierdError
from tierd.base.ids import Uuid
from tierd.reader.verify import content_check
from tierd.reader.verify.content_check import ExpectedSegment, check_content
from tierd.reader.verify.findings import Coverage
from tierd.remote.format.segment.manifest import IndexFiles
from tierd.remote.format.views import EpochStart
from tierd.storage.compaction.batch_cleaner import extract_keys, parse_raw_records, records_at
from tierd.storage.compaction.job import CleanJob, SourceSegment
from tierd.storage.format import batch_walk, segment_scan, timestamps
from tierd.storage.format.batch import ControlType, encode_batch, encode_control_batch, iter_batches
from tierd.storage.format.batch_header import CONTROL, DELETE_HORIZON, LOG_APPEND_TIME, TRANSACTIONAL, parse_header
from tierd.storage.format.batch_walk import walk_bounds, walk_headers
from tierd.storage.format.compression import Codec, compress, decompress
from tierd.storage.format.file_names import MAX_OFFSET
from tierd.storage.format.indexes import AbortedEntry
from tierd.storage.format.records import Record, encode_records
from tierd.storage.fs.posix_disk import PosixDisk
from tierd.storage.log import batch_validation
from tierd.storage.log.batch_validation import RecordChecks, validate_records, validate_records_inline
from tierd.storage.segment.sparse_index import IndexBuilder
from tierd.tiering.fetch.extents import ExtentBatchTableBuilder
from tierd.tiering.upload.batch_validator import BatchValidator

BASE = 100
HEADER_FIELDS = [(0, 8), (8, 4), (12, 4), (16, 1), (21, 2), (23, 4), (27, 8), (35, 8), (43, 8), (57, 4)]


def outcome(function, *args):
    try:
        return function(*args)
    except TierdError as error:
        return type(error), str(error)


def assert_same(seed, function, *args):
    """Return the result of *function*, or its error, after comparing it with that of the uncompiled source."""
    compiled = outcome(function, *args)
    with uncompiled():
        assert compiled == outcome(function, *args), f"seed {seed}"
    return compiled


def with_crc(raw):
    return raw[:17] + struct.pack(">I", crc32c(raw[21:])) + raw[21:]


def with_payload(raw, payload):
    return with_crc(raw[:8] + struct.pack(">i", 49 + len(payload)) + raw[12:61] + payload)


def random_records(random, base, count):
    records = [random_record(random, base + number, value_bytes=100) for number in range(count)]
    if random.random() < 0.7:
        records = [replace(record, key=b"k%d" % random.randrange(30)) for record in records]
    return records


def random_batch(random, base, epoch=0):
    producer = {
        "producer_id": random.randrange(2),
        "producer_epoch": 0,
        "leader_epoch": random.choice([epoch] * 9 + [-1]),
    }
    if random.random() < 0.1:
        kind = random.choice(list(ControlType))
        return encode_control_batch(base, kind, timestamp_ms=T0_MS, coordinator_epoch=0, **producer)
    records = random_records(random, base, random.choice([1, 1, 2, 7]))
    raw = encode_batch(
        records if random.random() < 0.9 else records[::2],
        codec=random.choice([Codec.NONE, *Codec]),
        attributes=random.choice([0, 0, 0, TRANSACTIONAL, DELETE_HORIZON]),
        log_append_time_ms=random.choice([None] * 7 + [T0_MS + base]),
        **producer,
    )
    return legacy.with_max_timestamp(raw, 2 * T0_MS) if random.random() < 0.15 else raw


def mutate_batch(random, raw):
    """Change the records, their compressed form or a header field. Mostly, the CRC matches afterwards."""
    seed, codec, choice = random.getrandbits(32), parse_header(raw).codec, random.randrange(10)
    if choice == 0:
        return next(mutations(raw, 1, seed))
    if choice == 1:
        return with_payload(raw, next(mutations(raw[61:], 1, seed)))
    if choice < 5:
        return with_payload(raw, compress(codec, next(mutations(decompress(codec, raw[61:]), 1, seed))))
    at, size = random.choice(HEADER_FIELDS)
    old, top = int.from_bytes(raw[at : at + size], "big"), 1 << 8 * size
    flags = [old ^ flag for flag in (CONTROL, LOG_APPEND_TIME, DELETE_HORIZON)]
    new = random.choice([old + 1, old - 1, 0, -1, top // 2, top // 2 - 1, *flags])
    return with_crc(raw[:at] + (new % top).to_bytes(size, "big") + raw[at + size :])


def random_log(random):
    """Return a log, the same log with few or no mutations, and its end offset."""
    batches, changed, end, epoch = [], [], BASE, 0
    for _ in range(random.randint(1, 14)):
        end, epoch = end + random.choice([0] * 9 + [2]), epoch + (random.random() < 0.1)
        if random.random() < 0.03:
            changed.append(raw := legacy.message_set(1, legacy.NONE, [(end, T0_MS, b"k1", b"old")]))
        else:
            raw = random_batch(random, end, epoch)
            changed.append(mutate_batch(random, raw) if random.random() < 0.12 else raw)
        batches.append(raw)
        end = parse_header(raw).next_offset
    return b"".join(batches), b"".join(changed), end + random.choice([0] * 8 + [-1, 1])


def pieces(raw, size):
    return (memoryview(raw[at : at + size]) for at in range(0, len(raw), size))


def cases(rounds):
    return ((seed, Random(seed)) for seed in range(rounds * SCALE))


def test_walk_returns_the_headers_of_batches_of_every_size():
    random, sizes = Random(1), [*range(20), *range(1480, 1500), 3100, 70_000]
    batches = [
        encode_batch([Record(n, -5, None, random.randbytes(size))], base_sequence=n) for n, size in enumerate(sizes)
    ]
    log, stops = b"".join(batches), accumulate(map(len, batches))
    headers = [header for _, header in iter_batches(log)]
    assert list(walk_headers(memoryview(log), 0, 2**70)) == headers
    assert walk_bounds(memoryview(log), 7, 0, 2**70)[2].tolist() == [7 + stop for stop in stops]
    for at in range(len(log) - 70_000, len(log), 499):
        damaged = log[:at] + bytes([log[at] ^ 1]) + log[at + 1 :]
        assert list(walk_headers(memoryview(damaged), 0, 100)) == headers[:-1]


def test_small_batches_end_at_the_first_wrong_crc():
    """Their CRCs are checked together. The same damage in two batches must not cancel out."""
    batches = [encode_batch([Record(n, T0_MS, None, b"value")]) for n in range(600)]
    for seed, random in cases(300):
        damaged, at = sorted(random.sample(range(600), random.randint(1, 3))), random.randrange(17, len(batches[0]))
        log, bit = bytearray(b"".join(batches)), 1 << random.randrange(8)
        for number in damaged:
            log[number * len(batches[0]) + at] ^= bit
        assert len(walk_bounds(memoryview(log), 0, 0, 600)[0]) == damaged[0], seed


@needs_compiled
def test_small_batches_share_calls_of_crc32c(monkeypatch):
    calls = []
    monkeypatch.setattr(batch_walk, "crc32c", lambda *args: calls.append(1) or crc32c(*args))
    log = b"".join(encode_batch([Record(n, T0_MS)]) for n in range(1000))
    assert len(walk_bounds(memoryview(log), 0, 0, 1000)[0]) == 1000
    assert len(calls) < 20


def test_segment_scan(monkeypatch):
    def scan(raw, size_bytes):
        found = segment_scan.SegmentScan(lambda at, length: raw[at : at + length], size_bytes, BASE)
        batches = [(at, header, bytes(found.batch(header)), found.next_offset) for at, header in found]
        return batches, found.good_bytes, repr(found.problem)

    for seed, random in cases(300):
        monkeypatch.setattr(segment_scan, "WINDOW_BYTES", random.choice([200, 1000, 1 << 20]))
        _, raw, _ = random_log(random)
        assert_same(seed, scan, raw, len(raw) + random.choice([0, 0, 0, -1, 1]))


def test_batch_table_of_a_remote_read():
    def build(raw, end, piece_bytes):
        builder = ExtentBatchTableBuilder("log", 1000, floor=BASE, ceiling=end)
        for piece in pieces(raw, piece_bytes):
            builder.feed(piece)
        return builder.table()

    for seed, random in cases(300):
        assert_same(seed, build, *random_log(random)[1:], random.choice([200, 1000, 1 << 20]))


def test_content_check(monkeypatch):
    def check(expected, raw, files, piece_bytes):
        coverage = Coverage(BASE, expected.next_base)
        return check_content(expected, pieces(raw, piece_bytes), files, coverage), coverage

    reasons = ""
    for seed, random in cases(500):
        monkeypatch.setattr(content_check, "_MAX_TABLE_ROWS", random.choice([2, 4096]))
        (intact, raw, end), builder, epochs = random_log(random), IndexBuilder(BASE), {}
        for at, header in iter_batches(intact):
            builder.note(at, header.size_bytes, header.last_offset, header.max_timestamp_ms, 100)
            epochs.setdefault(max(header.leader_epoch, 0), header.base_offset)
        column = random.choice([builder.offsets.positions, builder.offsets.relatives, builder.times.timestamps, None])
        if column:
            at = random.randrange(len(column))
            column[at] = max(column[at] + random.choice([-3000, -2, -1, 1]), 0)
        expected = ExpectedSegment(
            log_key="log",
            indexes_key="indexes",
            segment_id=Uuid(bytes(16)),
            base=BASE,
            next_base=end,
            size_bytes=len(raw),
            largest_timestamp_ms=builder.max_timestamp_ms,
            epochs=tuple(EpochStart(*entry) for entry in epochs.items() if random.random() < 0.9),
        )
        files = IndexFiles(
            offset=builder.offsets.to_bytes(),
            timestamp=builder.times.to_bytes(),
            producer_snapshot=b"",
            leader_epoch=b"0\n0\n",
            transaction=None,
        )
        findings, _ = assert_same(seed, check, expected, raw, files, random.choice([200, 1000, 1 << 20]))
        reasons += "".join(finding.reason for finding in findings)
    for text in ("wrong position", "are newer than", "leader epoch 1", "CRC", "no entry for the transaction"):
        assert text in reasons


def validate_upload(raw, end, piece_bytes, scans=True, reports=False):
    seen = []
    on_batch = (lambda *batch: seen.append(batch)) if reports else None
    validator = BatchValidator(BASE, end, "log", on_batch, scan_timestamps=scans)
    for piece in pieces(raw, piece_bytes):
        validator.feed(piece)
    validator.finish()
    fields = {name: value for name, value in vars(validator).items() if not name.startswith("_")}
    return validator.smallest_ms, validator.next_offset, fields, seen


def test_upload_validation():
    smallest = set()
    for seed, random in cases(800):
        options = random.choice([200, 1000, 1 << 20]), random.random() < 0.8, random.random() < 0.3
        smallest.add(assert_same(seed, validate_upload, *random_log(random)[1:], *options)[0])
    assert {None, -1, CorruptFile} < smallest


def test_timestamp_scan_of_small_compressed_batches_stays_within_its_limit(monkeypatch):
    monkeypatch.setattr(timestamps, "_INITIAL_WORK", 20_000)
    pairs = [[Record(n, T0_MS), Record(n + 1, T0_MS - n)] for n in range(BASE, 200, 2)]
    raw = b"".join(encode_batch(pair, codec=Codec.SNAPPY) for pair in pairs)
    assert validate_upload(raw, 200, 1000)[0] == T0_MS - 198
    monkeypatch.setattr(timestamps, "_WORK_PER_STORED_BYTE", 4)
    assert validate_upload(raw, 200, 1000)[0] is None


def test_work_limit_does_not_depend_on_the_piece_size(monkeypatch):
    monkeypatch.setattr(timestamps, "_INITIAL_WORK", 0)
    results = []
    for value_bytes in range(0, 30_000, 500):
        pairs = [[Record(n, T0_MS), Record(n + 1, T0_MS - 1)] for n in range(BASE, 120, 2)]
        pairs[-1][1].value = bytes(value_bytes)
        raw = b"".join(encode_batch(pair, codec=Codec.GZIP) for pair in pairs)
        results.append({validate_upload(raw, 120, piece_bytes)[0] for piece_bytes in (50, 333, 1 << 20)})
    assert set(map(frozenset, results)) == {frozenset([None]), frozenset([T0_MS - 1])}


def test_produce_validation():
    passed = 0
    for seed, random in cases(2000):
        raw = random_batch(random, 0)
        raw = mutate_batch(random, raw) if seed % 2 else raw
        between_ms = random.choice([(), (T0_MS - 4000, T0_MS + 9000), (-(2**64), 2**64)])
        checks = RecordChecks("t-0", between_ms, random.random() < 0.5)
        if isinstance(header := outcome(parse_header, raw), tuple) or header.is_legacy:
            continue
        result = assert_same(seed, validate_records, memoryview(raw), header, checks)
        inline = outcome(validate_records_inline, memoryview(raw), header, checks)
        assert inline == result or inline[0] is batch_validation.ValidationDeferred, f"seed {seed}"
        passed += outcome(result.check) is None
    assert 500 < passed / SCALE < 1500


def test_zstd_match_beyond_the_window_is_refused():
    value, packer = Random(1).randbytes(300_000), zstandard.ZstdCompressor().compressobj()
    raw = encode_batch([Record(0, T0_MS, None, value), Record(1, T0_MS, None, value)])
    frame = packer.compress(raw[61:]) + packer.flush()
    raw = with_payload(raw[:22] + bytes([Codec.ZSTD]) + raw[23:], frame[:5] + bytes([7 << 3]) + frame[6:])  # 128 KiB
    assert assert_same(0, validate_records, memoryview(raw), parse_header(raw), RecordChecks("t-0")).broken


@needs_compiled
@pytest.mark.parametrize(
    ("codec", "count", "value_bytes", "key", "is_inline"),
    [
        *[(codec, 1000, 10, b"k", True) for codec in Codec],
        (Codec.NONE, 1000, 1000, b"k", True),
        (Codec.NONE, 1100, 1000, b"k", False),
        (Codec.ZSTD, 10, 10_000, b"k", False),
        (Codec.NONE, 3, 10, None, True),
        (Codec.NONE, 3, 10_000, None, False),
        (Codec.ZSTD, 3, 10, None, False),
    ],
)
def test_inline_validation_is_limited_by_size(codec, count, value_bytes, key, is_inline):
    raw = encode_batch([Record(n, T0_MS, key, bytes(value_bytes)) for n in range(count)], codec=codec)
    arguments = memoryview(raw), parse_header(raw), RecordChecks("t-0", (), True)
    assert (outcome(validate_records_inline, *arguments) == validate_records(*arguments)) == is_inline


def test_records_for_compaction():
    for seed, random in cases(60):
        count = random.choice([1, 3, 70])
        payload = encode_records(random_records(random, 0, count), 0, T0_MS)
        assert len(parse_raw_records(payload, count, "log")) == count
        for raw in (payload, *mutations(payload, 15, seed)):
            numbers = sorted(random.sample(range(count + 1), random.randint(0, count) // 2))
            assert_same(seed, extract_keys, raw, count)
            assert_same(seed, parse_raw_records, raw, count, "log")
            assert_same(seed, records_at, raw, numbers, "log")


@pytest.mark.parametrize(
    "body",
    [b"\0\0\0\2k\x81\0\0", b"\0\0\0\x81\0\1\0", b"\0\0\1\2k\0\0", b"\0\x80\0\x80\0\x82\0k\0\0"],
    ids=["long null value", "long null key", "negative offset delta", "long varints"],
)
def test_unusual_records_for_compaction(body):
    payload = bytes([2 * len(body)]) + body
    assert_same(0, extract_keys, payload, 1)
    assert_same(0, parse_raw_records, payload, 1, "log")


class UnsyncedDisk(PosixDisk):
    def fsync_file(self, path):
        pass


def test_compaction_writes_the_same_files(tmp_path):
    def compact(job):
        return run_job(job, UnsyncedDisk()), {path.name: path.read_bytes() for path in tmp_path.glob("*.cleaned")}

    for suffix in ("index", "timeindex"):
        (tmp_path / f"{BASE:020}.{suffix}").touch()
    completed = 0
    for seed, random in cases(150):
        (intact, raw, end), aborted, first = random_log(random), [], {}
        for at, header in iter_batches(intact):
            if header.transactional:
                start = first.setdefault(header.producer_id, header.base_offset)
            if header.control and first.pop(header.producer_id) and intact[at + 69] == ControlType.ABORT:
                aborted.append(AbortedEntry(header.producer_id, start, header.base_offset, start))
        (tmp_path / f"{BASE:020}.log").write_bytes(raw)
        job = CleanJob(
            directory=tmp_path,
            sources=(SourceSegment(base=BASE, next_base=end, size_bytes=len(raw), append_ms=T0_MS),),
            first_dirty=random.choice([BASE, random.randint(BASE, end)]),
            stop=end,
            now_ms=T0_MS + 1000 * random.randint(BASE, end),
            delete_retention_ms=5000,
            segment_bytes=1 << 20,
            index_bytes=1 << 20,
            index_interval_bytes=100,
            keep_deletes_from=0 if random.random() < 0.2 else MAX_OFFSET,
            aborted=tuple(aborted),
            last_batches=(),
            memory_bytes=random.choice([2000, 1 << 20]),
            reserve_bytes=0,
        )
        completed += isinstance(assert_same(seed, compact, job)[1], dict)
    assert completed > 75
