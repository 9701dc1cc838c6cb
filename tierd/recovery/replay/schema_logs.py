"""Recognizes the topics that a replay must not end with a transaction marker. Blocking.

A *schema log* is the schema history of a Debezium connector, or the topic of a schema registry. Their readers start
only once they have seen a record at the last offset, and they may also read aborted records. So a replay writes these
topics as plain records (`record_checker.py`), even if their source had transactions.

Users choose the names of these topics. They have one partition, and any of their records identifies them.
"""

import json
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import closing, suppress
from enum import Enum, auto
from typing import Any, NamedTuple

from tierd.base.errors import RemoteUnavailable, StartRefused, TierdError
from tierd.base.text import printable
from tierd.query.archive_reader import ArchiveReader
from tierd.query.records.batch_builder import BatchBuilder, BatchRules, PreparedBatch
from tierd.query.records.events import RecordBlock
from tierd.query.records.plan import ReadPlan
from tierd.query.records.reader import RecordReader
from tierd.query.records.selection import Selection
from tierd.query.schemas.model import Schema, strip_context
from tierd.query.schemas.registries import encode_without_sequence, is_out_of_sequence
from tierd.storage.format.record_columns import RecordColumns
from tierd.storage.format.records import Record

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


# --- Keeps the ids of a schema registry valid when its topic is replayed. No I/O.
RegistryRecord = tuple[int, bytes | None, bytes | None]
"""The offset, key and value."""

_INVALID = (ValueError, KeyError, TypeError, OverflowError, RecursionError)


class _Registration(NamedTuple):
    context: str
    """Each context has its own ids."""
    schema_id: int
    definition: tuple[object, ...]


class _Change(NamedTuple):
    version: tuple[str, int]
    """The subject and its version number."""
    registration: _Registration | None
    """None for a permanent deletion."""
    is_ignored: bool


def is_registry_key(raw: bytes | None) -> bool:
    return bool(_parse_key(raw))


def remove_sequence_numbers(
    batches: Iterable[PreparedBatch], rules: BatchRules, warn: Callable[[str], None]
) -> Iterator[PreparedBatch]:
    """Apply `rewrite_records`. The batches that it does not change stay as they are."""
    for batch in batches:
        records = rewrite_records(batch.records, warn)
        if records is batch.records:
            yield batch
        else:
            yield from BatchBuilder(batch.partition, rules).rebuild(records, batch.codec)


def rewrite_records(records: RecordColumns, warn: Callable[[str], None]) -> RecordColumns:
    """Make Redpanda's records independent of their offsets, which a replay changes. Others are returned as they are."""
    keys = [_parse_key(raw) for raw in records.keys]
    if not any("seq" in key for key in keys):
        return records
    warn("the keys of Redpanda's schema registry lose `seq` and `node`, so that it accepts them at new offsets")
    kept = RecordColumns()
    for key, offset, time_ms, raw_key, value, headers in zip(keys, *records.columns, strict=True):
        if is_out_of_sequence(key, value, offset):
            warn("records that the schema registry had ignored, because `seq` is not their offset, are left out")
            continue
        new_key = encode_without_sequence(key) if "seq" in key else raw_key
        kept.append(Record(offset, time_ms, new_key, value, headers))
    return kept


def check_schema_ids(archived: Iterable[RegistryRecord], existing: Iterable[RegistryRecord], target: str) -> None:
    """Raise StartRefused if the *existing* records of the target give an archived id or version another meaning."""
    definitions = defaultdict(set)
    ids = defaultdict(set)
    for version, item, is_ignored in _parse_changes(archived):
        if item is not None and not is_ignored:  # a source can reuse both after a permanent deletion
            definitions[item.context, item.schema_id].add(item.definition)
            ids[version].add(item.schema_id)
    current = {change.version: change.registration for change in _parse_changes(existing) if not change.is_ignored}
    for (subject, number), item in current.items():
        if item is None:
            continue
        where = f"version {number} of subject {printable(subject)}"
        if item.definition not in definitions.get((item.context, item.schema_id), {item.definition}):
            conflict = f"has another schema under id {item.schema_id} ({where}), so records would be decoded wrongly"
        elif item.schema_id not in ids.get((subject, number), {item.schema_id}):
            conflict = f"has {where} with id {item.schema_id}, which the archived version would replace"
        else:
            continue
        raise StartRefused(
            f"topic {target} {conflict}. If its schemas are unused, stop the schema registry and delete the topic. "
            "Otherwise replay the archived schemas with --to-topic, for a schema registry of their own"
        )


def count_ignored_versions(existing: Iterable[RegistryRecord]) -> int:
    """Count the versions that Redpanda would not load, as after a replay that kept `seq`."""
    changes = list(_parse_changes(existing))
    applied = {change.version for change in changes if not change.is_ignored}
    return len({change.version for change in changes} - applied)


def _parse_key(raw: bytes | None) -> dict[str, Any]:
    """Return no fields unless it is the key of a registry."""
    try:
        key = json.loads(raw or b"")
    except _INVALID:
        return {}
    return key if isinstance(key, dict) and "keytype" in key else {}


def _parse_changes(records: Iterable[RegistryRecord]) -> Iterator[_Change]:
    """Like a registry, skip the records that cannot be parsed."""
    for offset, raw_key, value in records:
        key = _parse_key(raw_key)
        if key.get("keytype") != "SCHEMA":
            continue
        try:
            version = str(key["subject"]), int(key["version"])
            registration = _parse_registration(version[0], json.loads(value or b"null"))
        except _INVALID:
            continue
        yield _Change(version, registration, is_out_of_sequence(key, value, offset))


def _parse_registration(subject: str, document: Any) -> _Registration | None:
    if document is None:
        return None
    schema = Schema.parse(document)
    context = subject.removesuffix(strip_context(subject))
    return _Registration(context, int(document["id"]), (schema.kind, schema.text, schema.references))
