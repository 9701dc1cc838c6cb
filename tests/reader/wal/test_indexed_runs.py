"""A segment from the WAL has the same indexes and producer state from runs as from single batches."""

from random import Random

from crc32c import crc32c

from kit.harnesses.uncompiled import SCALE, uncompiled
from tierd.reader.wal.segment_builder import LogHistory, SegmentIndexer
from tierd.storage.errors import UnknownFormat
from tierd.storage.format.batch import ControlType, encode_batch, encode_control_batch
from tierd.storage.format.batch_header import TRANSACTIONAL
from tierd.storage.format.records import Record


def build_batch(rng, offset, producers):
    fields = {"producer_id": rng.choice(producers), "producer_epoch": offset // 30, "leader_epoch": offset // 70}
    time_ms = offset + rng.randrange(20)
    if rng.random() < 0.4:
        kind = ControlType.ABORT if rng.random() < 0.1 else ControlType.COMMIT
        raw = encode_control_batch(offset, kind, timestamp_ms=time_ms, coordinator_epoch=offset, **fields)
    else:
        attributes = TRANSACTIONAL if rng.random() < 0.95 else 0
        records = [Record(offset, time_ms, None, bytes(rng.randrange(400)))]
        raw = encode_batch(records, base_sequence=rng.randrange(3), attributes=attributes, **fields)
    if rng.random() < 0.02:
        changed = bytearray(raw)
        changed[rng.randrange(len(raw[:78]))] ^= 1 << rng.randrange(8)
        raw = bytes(changed[:17] + crc32c(changed[21:]).to_bytes(4) + changed[21:])
    return raw


def describe(raw, *, follows_loss):
    history = LogHistory(0, None)
    history.skip_gap(is_loss=follows_loss)
    indexer = SegmentIndexer(lambda at, size: raw[at : at + size], 0, 100, history, "file")
    try:
        error = indexer.run(len(raw))
    except UnknownFormat as unknown:
        error = unknown
    indexes = indexer.builder.offsets.to_bytes(), indexer.builder.times.to_bytes()
    totals = indexer.size_bytes, indexer.records, indexer.crc, indexer.find_largest_timestamp_offset()
    return str(error), indexes, totals, history.close_segment(100)


def test_runs_give_the_result_of_single_batches(monkeypatch):
    for seed in range(100 * SCALE):
        rng = Random(seed)
        producers = rng.sample([-1, 0, 1, 2, 251], rng.randint(1, 3))
        raw = b"".join(build_batch(rng, offset, producers) for offset in range(100))
        result = describe(raw, follows_loss=seed % 2)
        with monkeypatch.context() as patch:
            patch.setattr(SegmentIndexer, "_add_run", lambda *args: False)
            assert describe(raw, follows_loss=seed % 2) == result, seed
        with uncompiled():
            assert describe(raw, follows_loss=seed % 2) == result, seed
