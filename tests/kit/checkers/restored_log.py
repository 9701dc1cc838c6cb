"""Reads the files of a partition as Kafka's broker and Java consumer do together.

That consumer keeps a set of aborted producers, and librdkafka a list of offsets for each. Only the former returns
aborted records if two index entries of a producer overlap.
"""

from pathlib import Path

from tierd.storage.format.batch import ControlType, iter_batches, parse_control
from tierd.storage.format.indexes import parse_txn_index
from tierd.storage.format.records import iter_records


def read_committed_offsets(folder: Path) -> list[int]:
    """Assert that the index entries and ABORT markers match, and that the size of a fetch does not matter."""
    entries = [entry for path in sorted(folder.glob("*.txnindex")) for entry in parse_txn_index(path.read_bytes())]
    raw = b"".join(path.read_bytes() for path in sorted(folder.glob("*.log")))
    batches = [
        (header, list(iter_records(raw[position : position + header.size_bytes], header)))
        for position, header in iter_batches(raw)
    ]
    markers = {(header.producer_id, header.base_offset) for header, records in batches if _is_abort(header, records)}
    assert {(entry.producer_id, entry.marker_offset) for entry in entries} <= markers, f"{folder} lacks a marker"
    offsets = _fetch(batches, entries) if batches else []
    assert offsets == [offset for batch in batches for offset in _fetch([batch], entries)], folder
    return offsets


def _is_abort(header, records):
    return header.control and parse_control(records[0])[0] == ControlType.ABORT


def _fetch(batches, entries):
    start, stop = batches[0][0].base_offset, batches[-1][0].next_offset
    listed = []
    for entry in (entry for entry in entries if entry.marker_offset >= start):
        if entry.first_offset < stop:
            listed.append(entry)
        if entry.last_stable >= stop:
            break
    aborted, offsets = set(), []
    for header, records in batches:
        aborted |= {entry.producer_id for entry in listed if entry.first_offset <= header.last_offset}
        listed = [entry for entry in listed if entry.first_offset > header.last_offset]
        if _is_abort(header, records):
            aborted.discard(header.producer_id)
        elif not header.control and not (header.transactional and header.producer_id in aborted):
            offsets += (record.offset for record in records)
    return offsets
