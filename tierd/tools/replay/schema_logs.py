"""Recognizes the topics that a replay must not end with a transaction marker. Blocking.

A *schema log* is the schema history of a Debezium connector, or the topic of a schema registry. Their readers start
only once they have seen a record at the last offset, and they may also read aborted records. So a replay writes these
topics as plain records (`plain_records.py`), even if their source had transactions.

Users choose the names of these topics. They have one partition, and any of their records identifies them.
"""

import json
from collections.abc import Mapping
from contextlib import closing, suppress
from enum import Enum, auto

from tierd.archive.records.archive_reader import ArchiveReader
from tierd.archive.records.events import RecordBlock
from tierd.archive.records.plan import ReadPlan
from tierd.archive.records.reader import RecordReader
from tierd.archive.records.selection import Selection
from tierd.base.errors import RemoteUnavailable, TierdError
from tierd.tools.replay.schema_records import is_registry_key

_TAIL_OFFSETS = 8
"""A few, because the last ones may be markers."""
_HISTORY_FIELDS = frozenset({"source", "position"})
_HISTORY_CHANGES = frozenset({"ddl", "tableChanges"})


class SchemaLogKind(Enum):
    HISTORY = auto()
    REGISTRY = auto()


def find_schema_logs(archive: ArchiveReader, plans: Mapping[str, ReadPlan]) -> dict[str, SchemaLogKind]:
    """Find the topics that are the log of a schema registry, and the kind of each.

    *plans* has the read of each topic with one partition, by name. Raises RemoteUnavailable.

    It reads one of the newest records, because older segments may be frozen. If there is none, it reads the oldest.
    """
    tails = {name: max(plan.start, plan.stop - _TAIL_OFFSETS) for name, plan in plans.items() if plan.start < plan.stop}
    samples = _read_samples(archive, tails)
    retried = {name: plans[name].start for name in tails if name not in samples and plans[name].start < tails[name]}
    samples |= _read_samples(archive, retried)
    kinds = {name: classify_record(*sample) for name, sample in samples.items()}
    return {name: kind for name, kind in kinds.items() if kind is not None}


def classify_record(key: bytes | None, value: bytes | None) -> SchemaLogKind | None:
    if is_registry_key(key):
        return SchemaLogKind.REGISTRY
    with suppress(ValueError, RecursionError):
        document = json.loads(value or b"")
        if isinstance(document, dict) and document.keys() >= _HISTORY_FIELDS and document.keys() & _HISTORY_CHANGES:
            return SchemaLogKind.HISTORY
    return None


def describe_final_marker(target: str, offset: int) -> str:
    return (
        f"{target} ends with a transaction marker at offset {offset}, at which Debezium or a schema registry would "
        f"wait forever; delete {target} in the target cluster, and repeat the command"
    )


def _read_samples(archive: ArchiveReader, starts: Mapping[str, int]) -> dict[str, tuple[bytes | None, bytes | None]]:
    """Return the key and value of the first readable record from each start on."""
    readers = [archive.read(name, Selection(from_offset=start, limit=1)) for name, start in starts.items()]
    with archive.inventory.bucket.transfers.group() as group:
        samples = list(group.imap(_read_first, readers))
    return {name: sample for name, sample in zip(starts, samples, strict=True) if sample is not None}


def _read_first(reader: RecordReader) -> tuple[bytes | None, bytes | None] | None:
    try:
        with closing(reader.events(skip_missing=True)) as events:
            for event in events:
                if isinstance(event, RecordBlock) and event.records:
                    return event.records.keys[0], event.records.values[0]
    except RemoteUnavailable:
        raise
    except TierdError:
        pass  # the replay's own read reports it for this topic
    return None
