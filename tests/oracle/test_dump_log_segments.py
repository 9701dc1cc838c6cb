"""Kafka's DumpLogSegments reads the files that tierd's codecs write."""

import re
from pathlib import Path

import pytest

from kit.servers.kafka import dump_log_segments
from tierd.storage.format import file_names
from tierd.storage.format.batch import ControlType, encode_batch, encode_control_batch
from tierd.storage.format.compression import Codec
from tierd.storage.format.indexes import (
    AbortedEntry,
    IndexEntry,
    TimeEntry,
    encode_index,
    encode_time_index,
    encode_txn_index,
)
from tierd.storage.format.records import Record
from tierd.storage.format.snapshot_file import ProducerEntry, encode_snapshot

pytestmark = pytest.mark.kafka

T0 = 1_700_000_000_000
BASE = 100


@pytest.mark.full
def test_dump_log_segments_accepts_a_segment_and_its_indexes(tmp_path: Path) -> None:
    log, index = b"", []
    offset = BASE
    for codec in Codec:
        records = [
            Record(offset + i, T0 + offset + i, b"k%d" % i, b"v" * 500 * i, (("h", None), ("ü", b"\x00")))
            for i in range(200)
        ]
        index.append(IndexEntry(offset + 199, len(log)))
        log += encode_batch(
            records, codec=codec, producer_id=4, producer_epoch=1, base_sequence=offset, attributes=0x10
        )
        offset += 200
    log += encode_control_batch(
        offset, ControlType.ABORT, producer_id=4, producer_epoch=2, timestamp_ms=T0 + offset, coordinator_epoch=3
    )
    index = index[1:]
    times = [TimeEntry(T0 + entry.offset, entry.offset) for entry in index]
    producer = ProducerEntry(
        producer_id=4,
        epoch=2,
        last_sequence=None,
        last_offset=None,
        offset_delta=0,
        timestamp_ms=T0 + offset,
        coordinator_epoch=3,
        txn_first_offset=None,
    )
    contents = {
        file_names.log_file(BASE): log,
        file_names.index_file(BASE): encode_index(index, BASE),
        file_names.time_index_file(BASE): encode_time_index(times, BASE),
        file_names.txn_index_file(BASE): encode_txn_index([AbortedEntry(4, BASE, offset, offset + 1)]),
        file_names.snapshot_file(offset + 1): encode_snapshot([producer]),
    }
    for name, content in contents.items():
        (tmp_path / name).write_bytes(content)

    output = dump_log_segments(*(tmp_path / name for name in contents))

    assert output.count("isvalid: true") == len(Codec) + 1
    assert "isvalid: false" not in output
    assert not re.search("mismatch|error|corrupt", output, re.IGNORECASE)
    assert re.findall(r"\| offset: (\d+) ", output) == [str(number) for number in range(BASE, offset + 1)]
    assert "endTxnMarker: ABORT coordinatorEpoch: 3" in output
    for entry in index:
        assert f"offset: {entry.offset} position: {entry.position}" in output
    assert f"producerId: 4 firstOffset: {BASE} lastOffset: {offset} lastStableOffset: {offset + 1}" in output
    assert "producerId: 4 producerEpoch: 2 coordinatorEpoch: 3 currentTxnFirstOffset: OptionalLong.empty" in output
