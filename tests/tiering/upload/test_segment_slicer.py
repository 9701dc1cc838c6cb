"""Slices of segments that a real Kafka wrote, and the search for batch boundaries."""

import os
import shutil
import struct
from unittest.mock import Mock

import pytest

from kit.fakes.local_tier import view_of
from kit.golden import golden
from tierd.base.errors import CorruptFile
from tierd.config.topic_settings import TopicSettings
from tierd.storage.format import file_names
from tierd.storage.format.batch import encode_batch, iter_batches
from tierd.storage.format.indexes import parse_txn_index
from tierd.storage.format.records import Record
from tierd.storage.format.snapshot_file import parse_snapshot
from tierd.tiering.upload import batch_validator
from tierd.tiering.upload.batch_validator import open_log
from tierd.tiering.upload.segment_slicer import SegmentSlicer

RECORDED = golden("kafka") / "clean" / "txn-0"


def segment_with_aborts():
    closed = view_of(RECORDED, TopicSettings()).closed
    segment = next(item for item in closed if (RECORDED / file_names.txn_index_file(item.base)).exists())
    raw = (RECORDED / file_names.log_file(segment.base)).read_bytes()
    return segment, raw, parse_txn_index((RECORDED / file_names.txn_index_file(segment.base)).read_bytes())


def test_suffix_has_the_last_batches_and_their_aborted_transactions():
    segment, raw, aborts = segment_with_aborts()
    for position, header in iter_batches(raw):
        suffix = SegmentSlicer(RECORDED, segment).slice(header.base_offset, segment.next_base)
        assert (suffix.position, suffix.size_bytes) == (position, len(raw) - position)
        assert list(suffix.aborted) == [item for item in aborts if item.marker_offset >= header.base_offset]
        assert suffix.snapshot == (RECORDED / file_names.snapshot_file(segment.next_base)).read_bytes()


def test_consecutive_slices_reproduce_the_producer_state_and_aborts_of_kafka(tmp_path):
    segment, raw, aborts = segment_with_aborts()
    for name in (file_names.log_file(segment.base), file_names.snapshot_file(segment.base)):
        if (RECORDED / name).exists():
            shutil.copy(RECORDED / name, tmp_path)
    previous, found = None, []
    for _, header in iter_batches(raw):
        previous = SegmentSlicer(tmp_path, segment, previous).slice(header.base_offset, header.next_offset)
        found += previous.aborted
    recorded = (RECORDED / file_names.snapshot_file(segment.next_base)).read_bytes()
    assert found == aborts
    assert set(parse_snapshot(previous.snapshot)) == set(parse_snapshot(recorded))


def test_range_that_splits_a_batch_is_rejected():
    recorded = golden("kafka") / "clean" / "codec-none-0"
    segment = view_of(recorded, TopicSettings()).closed[0]
    raw = (recorded / file_names.log_file(segment.base)).read_bytes()
    long = next(header for _, header in iter_batches(raw) if header.next_offset - header.base_offset > 1)
    for span in ((long.base_offset + 1, segment.next_base), (segment.base, long.base_offset + 1)):
        with pytest.raises(CorruptFile, match="a batch spans offset"):
            SegmentSlicer(recorded, segment).slice(*span)


@pytest.mark.parametrize("index", ["recorded", "preallocated", "missing", "shifted"])
def test_boundaries_are_found_whatever_the_state_of_the_index(tmp_path, index):
    recorded = golden("kafka") / "clean" / "codec-none-0"
    raw, entries = ((recorded / name(0)).read_bytes() for name in (file_names.log_file, file_names.index_file))
    assert entries
    (tmp_path / file_names.log_file(0)).write_bytes(raw + bytes(500))
    shifted = bytes(byte ^ 1 if at % 8 == 7 else byte for at, byte in enumerate(entries))
    contents = {"recorded": entries, "preallocated": entries + bytes(8000), "shifted": shifted}
    if index in contents:
        (tmp_path / file_names.index_file(0)).write_bytes(contents[index])
    with open_log(tmp_path, 0) as file:
        for position, header in iter_batches(raw):
            assert file.find_position(header.base_offset) == file.find_position(header.last_offset) == position
        assert file.find_boundary().position == len(raw)


def test_preallocated_index_of_a_small_log_is_read_once(tmp_path, monkeypatch):
    batches = [encode_batch([Record(offset, 0, None, b"x")]) for offset in range(100)]
    (tmp_path / file_names.log_file(0)).write_bytes(b"".join(batches))
    (index := tmp_path / file_names.index_file(0)).write_bytes(struct.pack(">ii", 50, 50 * len(batches[0])))
    os.truncate(index, 10 << 20)
    with open_log(tmp_path, 0) as file:
        monkeypatch.setattr(os, "pread", pread := Mock(wraps=os.pread))
        assert file.find_boundary().offset == 100
        assert sum(call.args[0] != file.fd for call in pread.call_args_list) == 1
        assert all(call.args[2] for call in pread.call_args_list if call.args[0] == file.fd), "the entry is used"


@pytest.mark.parametrize("index", ["complete", "preallocated", "missing", "shifted"])
def test_epoch_starts_are_found_without_reading_every_batch(tmp_path, monkeypatch, index):
    epochs = [0] * 900 + [1] + [3] * 1500 + [4] * 2 + [7] * 600
    batches = [encode_batch([Record(offset, 0, None, b"x")], leader_epoch=epoch) for offset, epoch in enumerate(epochs)]
    shift = index == "shifted"
    entries = b"".join(struct.pack(">ii", offset, offset * len(batches[0]) + shift) for offset in range(50, 3000, 50))
    (tmp_path / file_names.log_file(0)).write_bytes(b"".join(batches))
    if index != "missing":
        (tmp_path / file_names.index_file(0)).write_bytes(entries + bytes(8000 * (index == "preallocated")))
    with open_log(tmp_path, 0) as file:
        monkeypatch.setattr(batch_validator, "parse_header", parse := Mock(wraps=batch_validator.parse_header))
        starts = [(header.leader_epoch, header.base_offset) for header in file.iter_epoch_starts()]
        assert starts == [(0, 0), (1, 900), (3, 901), (4, 2401), (7, 2403)]
        assert index in ("missing", "shifted") or parse.call_count < 300
        assert [header.leader_epoch for header in file.iter_epoch_starts(stop=2401)] == [0, 1, 3]
