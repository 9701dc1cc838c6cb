"""Batch headers, in-place patching, log append time, markers, and encoding as Kafka's producer does."""

import dataclasses
from pathlib import Path

import pytest

from kit.golden import golden
from tierd.base.errors import CorruptFile
from tierd.storage.format.batch import (
    ControlType,
    batch_size_at,
    clear_log_append_bit,
    encode_batch,
    encode_control_batch,
    iter_batches,
    parse_control,
    set_log_append_time,
)
from tierd.storage.format.batch_header import (
    CODEC_MASK,
    HEADER_BYTES,
    LOG_APPEND_TIME,
    BatchHeader,
    check_crc,
    encode_header,
    parse_header,
)
from tierd.storage.format.compression import Codec
from tierd.storage.format.records import Record, iter_records

CLEAN = golden("kafka") / "clean"


def _batches(partition: str) -> list[tuple[bytes, BatchHeader]]:
    found: list[tuple[bytes, BatchHeader]] = []
    for path in sorted((CLEAN / partition).glob("*.log")):
        raw = path.read_bytes()
        found += [(raw[at : at + header.size_bytes], header) for at, header in iter_batches(raw, path.name)]
    return found


@pytest.mark.parametrize("partition", ["codec-none-0", "codec-lz4-0", "idempotent-0", "compacted-0", "txn-0"])
def test_encoded_batches_match_the_bytes_that_kafka_stored(partition: str) -> None:
    for raw, header in _batches(partition):
        if header.delete_horizon:
            continue
        built = encode_batch(
            list(iter_records(raw, header)),
            codec=header.codec,
            base_offset=header.base_offset,
            leader_epoch=header.leader_epoch,
            producer_id=header.producer_id,
            producer_epoch=header.producer_epoch,
            base_sequence=header.base_sequence,
            attributes=header.attributes & ~CODEC_MASK,
            last_offset_delta=header.last_offset_delta,
        )
        assert built == raw


def test_encoded_markers_match_the_bytes_that_kafka_stored() -> None:
    markers = [(raw, header) for raw, header in _batches("txn-0") if header.control]
    assert len(markers) == 48
    for raw, header in markers:
        [record] = iter_records(raw, header)
        kind, epoch = parse_control(record)
        built = encode_control_batch(
            header.base_offset,
            ControlType(kind),
            producer_id=header.producer_id,
            producer_epoch=header.producer_epoch,
            timestamp_ms=record.timestamp_ms,
            coordinator_epoch=epoch,
            leader_epoch=header.leader_epoch,
        )
        assert built == raw
        assert len(raw) == 78


def test_log_append_time_changes_only_timestamp_flag_and_crc() -> None:
    """The topics `codec-zstd` and `logappend` got the same payloads, one with the broker's time."""
    for (sent, plain), (stored, header) in zip(_batches("codec-zstd-0"), _batches("logappend-0"), strict=False):
        assert sent[HEADER_BYTES:] == stored[HEADER_BYTES:]
        raw = bytearray(sent)
        set_log_append_time(raw, 0, header.max_timestamp_ms)
        ours = parse_header(raw)
        assert (ours.crc, ours.attributes, ours.base_timestamp_ms) == (
            _crc_with(stored, plain),
            header.attributes,
            plain.base_timestamp_ms,
        )


def _crc_with(stored: bytes, plain: BatchHeader) -> int:
    """The CRC of *stored* had it come from the producer of *plain* (the CRC covers the ids)."""
    swapped = bytearray(stored)
    swapped[43:57] = _ids(plain)
    clear_log_append_bit(swapped, 0)
    set_log_append_time(swapped, 0, parse_header(swapped).max_timestamp_ms)
    return parse_header(swapped).crc


def _ids(header: BatchHeader) -> bytes:
    return (
        header.producer_id.to_bytes(8, "big", signed=True)
        + header.producer_epoch.to_bytes(2, "big", signed=True)
        + header.base_sequence.to_bytes(4, "big", signed=True)
    )


def test_log_append_time_flag_is_set_and_cleared() -> None:
    raw = bytearray(b"other bytes before" + encode_batch([Record(0, 5, b"k", b"v")]))
    at = len(b"other bytes before")
    before = bytes(raw)
    set_log_append_time(raw, at, 77)
    assert parse_header(raw, at).log_append_time
    assert parse_header(raw, at).max_timestamp_ms == 77
    assert check_crc(raw, at, len(raw) - at)
    clear_log_append_bit(raw, at)
    assert not parse_header(raw, at).attributes & LOG_APPEND_TIME
    assert check_crc(raw, at, len(raw) - at)
    again = bytearray(before)
    clear_log_append_bit(again, at)
    assert again == before


@pytest.mark.parametrize(
    ("change", "reason"),
    [
        ({"magic": 3}, "byte 7: unknown batch magic 3: expected 0 to 2"),
        ({"magic": 1}, r"byte 7: invalid batch header \(magic 1"),
        ({"magic": 0}, r"byte 7: invalid batch header \(magic 0"),
        ({"size_bytes": 60}, "byte 7: batch size 60 is below"),
        ({"size_bytes": -5}, "byte 7: batch size -5 is below"),
    ],
)
def test_invalid_headers_are_rejected(change: dict[str, int], reason: str) -> None:
    header = dataclasses.replace(parse_header(encode_batch([Record(0, 5)])), **change)
    with pytest.raises(CorruptFile, match=f"a.log: {reason}"):
        parse_header(b"1234567" + encode_header(header), 7, "a.log")


def test_header_parses_from_exactly_61_bytes() -> None:
    raw = encode_batch([Record(0, 5, b"k" * 1000)])
    assert parse_header(raw[:HEADER_BYTES]).size_bytes == len(raw) == batch_size_at(raw)
    with pytest.raises(CorruptFile, match="truncated batch header"):
        parse_header(raw[: HEADER_BYTES - 1])


def test_crc_covers_the_whole_batch() -> None:
    raw = encode_batch([Record(0, 5, b"key", b"value")])
    assert check_crc(b"xx" + raw + b"yy", 2, len(raw))
    assert not check_crc(raw, 0, len(raw) + 1)
    assert not check_crc(raw, 0, HEADER_BYTES - 1)
    for at in range(16, len(raw)):
        changed = bytearray(raw)
        changed[at] ^= 1
        assert check_crc(changed, 0, len(raw)) == (at == 16)  # the magic is not covered


def test_iteration_stops_at_a_truncated_batch() -> None:
    raw = encode_batch([Record(0, 5)]) + encode_batch([Record(1, 6)])
    batches = iter_batches(raw[:-1], "x")
    assert next(batches)[0] == 0
    with pytest.raises(CorruptFile, match=f"x: byte {len(raw) // 2}: truncated batch: .* of .* bytes"):
        next(batches)


def test_control_records_of_unknown_types_are_parsed() -> None:
    assert parse_control(Record(0, 0, b"\x00\x00\x00\x03", b"\x00\x00\x00\x00\x00\x07")) == (3, 7)
    assert parse_control(Record(0, 0, b"\x00\x00\x00\x02", None)) == (2, -1)
    with pytest.raises(CorruptFile, match="too short"):
        parse_control(Record(0, 0, b"\x00"))


def test_codecs_are_numbered_as_stored() -> None:
    stored = {path.parent.name: parse_header(path.read_bytes()).codec for path in _first_logs()}
    assert stored == {f"codec-{codec.name.lower()}-0": codec for codec in Codec}


def _first_logs() -> list[Path]:
    return sorted(CLEAN.glob("codec-*/00000000000000000000.log"))
