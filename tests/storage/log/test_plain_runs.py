"""A mirror writes the same files on its fast path as on the general one."""

import shutil
import struct
from dataclasses import replace
from random import Random

from crc32c import crc32c

from kit.builders.logs import SMALL, T0, DataDirectory
from kit.harnesses.uncompiled import SCALE, uncompiled
from tierd.base.errors import TierdError
from tierd.storage.format.batch import encode_batch, iter_batches
from tierd.storage.format.batch_header import TRANSACTIONAL
from tierd.storage.format.batch_walk import find_last_whole_batch
from tierd.storage.format.records import Record
from tierd.storage.log import mirror_appender

HEADER_FIELDS = [(0, 8), (8, 4), (12, 4), (16, 1), (21, 2), (23, 4), (27, 8), (35, 8), (43, 8), (57, 4)]


def mutate_header(rng, raw):
    at, size = rng.choice(HEADER_FIELDS)
    old = int.from_bytes(raw[at : at + size])
    new = rng.choice([0, -1, old + 1, old - 1, old ^ TRANSACTIONAL, old ^ 1 << rng.randrange(min(8 * size, 40))])
    raw = raw[:at] + (new % 256**size).to_bytes(size) + raw[at + size :]
    return raw if rng.random() < 0.1 else raw[:17] + struct.pack(">I", crc32c(raw[21:])) + raw[21:]


def build_response(rng, offset, *, is_mutated):
    batches = []
    for _ in range(rng.choice([1, 3, 20])):
        time_ms = T0 + offset % 1000 + rng.randrange(20)
        value = bytes(70_000 if rng.random() < 0.005 else rng.randrange(100))
        records = [Record(offset + n, time_ms + n, None, value) for n in range(rng.randint(1, 3))]
        producer = {"producer_id": rng.randrange(-1, 4), "producer_epoch": rng.randrange(2)}
        batches.append(encode_batch(records, base_sequence=offset % 1000, **producer))
        offset += len(records)
    if is_mutated:
        number = rng.randrange(len(batches))
        batches[number] = mutate_header(rng, batches[number])
    raw = b"".join(batches)
    return memoryview(bytearray(raw[: rng.randrange(len(raw))] if is_mutated and rng.random() < 0.1 else raw))


def append_responses(root, seed, settings, mutation_rate):
    """Return the result and the state after each response, and the files."""
    rng, states = Random(seed), []
    root.mkdir()
    data_dir = DataDirectory(root, settings)
    directory = data_dir.open()
    log = data_dir.new_log(directory, 3)
    appender = mirror_appender.MirrorAppender(log)
    first_offset = rng.choice([0, 2**40])
    appender.append(memoryview(b""), (), fetch_offset=first_offset, high_watermark=first_offset)
    for _ in range(25):
        is_near_offset_limit = rng.random() < mutation_rate / 10
        offset = max(log.log_end, log.view().active_base + 2**31 - 50 if is_near_offset_limit else 0)
        records = build_response(rng, offset, is_mutated=rng.random() < mutation_rate)
        try:
            result = appender.append(
                records, (), fetch_offset=log.log_end, high_watermark=2**62, allows_skips=lambda _: rng.random() < 0.7
            )
        except TierdError as error:
            result = type(error), str(error)
        active = log._segments.active
        states.append((result, log.view(), log.producers, active.hidden_ms, active.builder.first_timestamp_ms))
    log.roll()
    files = {path.name: path.read_bytes() for path in log.directory.glob("0*")}
    directory.close(clean=False)
    shutil.rmtree(root)
    return states, files


def test_files_state_and_errors_are_identical(tmp_path, monkeypatch):
    for seed in range(15 * SCALE):
        rng = Random(seed)
        settings = replace(
            SMALL,
            internal_segment_bytes=rng.choice([10_000, 2**20]),
            segment_index_bytes=rng.choice([240, 10_000]),
            index_interval_bytes=rng.choice([0, 150, 4096]),
        )
        result = append_responses(tmp_path / "root", seed, settings, 0.3)
        with monkeypatch.context() as patch:
            patch.setattr(mirror_appender, "prepare_plain_run", lambda *args, **options: None)
            assert result == append_responses(tmp_path / "root", seed, settings, 0.3), f"seed {seed}"
        with uncompiled():
            assert result == append_responses(tmp_path / "root", seed, settings, 0.3), f"seed {seed}"


def test_batches_of_idempotent_producers_take_the_fast_path(tmp_path, monkeypatch):
    monkeypatch.delattr(mirror_appender.MirrorAppender, "_append")
    settings = replace(SMALL, internal_segment_bytes=2**30, segment_index_bytes=10_000)
    states, _ = append_responses(tmp_path / "root", 0, settings, 0)
    assert {producer.producer_id for producer in states[-1][2]} == {0, 1, 2, 3}


def test_the_last_whole_batch_ends_before_a_cut():
    for seed in range(300 * SCALE):
        rng = Random(seed)
        records = build_response(rng, 0, is_mutated=False)
        cut = rng.randint(0, len(records))
        bounds = [(at, at + header.size_bytes) for at, header in iter_batches(records)]
        assert find_last_whole_batch(records[:cut]) == max([(0, 0), *(pair for pair in bounds if pair[1] <= cut)])
        start, stop = find_last_whole_batch(mutated := build_response(rng, 0, is_mutated=True))
        assert 0 <= start <= stop <= len(mutated)
