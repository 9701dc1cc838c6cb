"""Parses just enough of each record to compact and copy it. Tuples are used because there are millions of them."""

from collections.abc import Iterable

from tierd.base.errors import CorruptFile
from tierd.base.text import counted
from tierd.storage.format.batch_header import HEADER_BYTES, BatchHeader
from tierd.storage.format.compression import decompress
from tierd.storage.format.record_walk import BatchKeys, RecordCursor, explain
from tierd.storage.format.record_walk import RawRecord as RawRecord


def decompress_payload(batch: memoryview, header: BatchHeader, where: str) -> bytes:
    """Return the decompressed records of a batch. Raises CorruptFile."""
    return decompress(header.codec, batch[HEADER_BYTES : header.size_bytes], where=where)


def extract_keys(payload: bytes, count: int) -> BatchKeys | None:
    """Return the keys of the *count* records that make up *payload*, or None if a key is null or a record corrupt."""
    return RecordCursor(payload).extract_keys(count)


def parse_raw_records(payload: bytes, count: int, where: str) -> list[RawRecord]:
    """Parse the *count* records that make up *payload*. Raises CorruptFile."""
    records, end = _parse_checked(payload, range(count), where)
    if end != len(payload):
        raise CorruptFile(where, 0, f"{counted(len(payload) - end, 'extra byte')} after {counted(count, 'record')}")
    return records


def records_at(payload: bytes, numbers: Iterable[int], where: str) -> list[RawRecord]:
    """Parse the records with the ascending indexes *numbers*, and skip the others. Raises CorruptFile."""
    return _parse_checked(payload, numbers, where)[0]


def _parse_checked(payload: bytes, numbers: Iterable[int], where: str) -> tuple[list[RawRecord], int]:
    """Return the selected records, and the position after the last one."""
    found: list[RawRecord] = []
    try:
        return found, RecordCursor(payload).read_raw_records(numbers, found)
    except (IndexError, ValueError) as error:
        reason = f"invalid record after {counted(len(found), 'valid one')}: {explain(error)}"
        raise CorruptFile(where, 0, reason) from error
