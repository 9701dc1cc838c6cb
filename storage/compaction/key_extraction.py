"""Extracts the keys of a batch in which every record has one, for the offset map of compaction."""

from dataclasses import dataclass, field

from tierd import native
from tierd.base.errors import CorruptFile
from tierd.storage.compaction.raw_records import parse_raw_records


@dataclass(slots=True)
class BatchKeys:
    """The keys of a batch in record order."""

    found: list[bytes] = field(default_factory=list)
    longest: int = 0
    """An upper bound for the key length."""
    dense: bool = True
    """Whether record i has offset delta i."""
    tombstones: bool = False
    """Whether any record has a null value."""


def extract_keys(payload: bytes, count: int) -> BatchKeys | None:
    """Return the keys of the *count* records that make up *payload*, or None if a key is null or a record corrupt."""
    if native.compiled is not None and (fields := native.compiled.extract_keys(payload, count)) is not None:
        return BatchKeys(*fields)
    try:
        records = parse_raw_records(payload, count, "")
    except CorruptFile:
        return None
    found = [record[2] for record in records if record[2] is not None]
    if len(found) < len(records):
        return None
    dense = [record[0] for record in records] == list(range(count))
    return BatchKeys(found, max(map(len, found), default=0), dense, not all([record[3] for record in records]))
