"""Keeps the ids of a schema registry valid when its topic is replayed. No I/O."""

import json
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator
from typing import Any, NamedTuple

from tierd.archive.records.batch_builder import BatchBuilder, BatchRules, PreparedBatch
from tierd.base.errors import StartRefused
from tierd.base.text import printable
from tierd.storage.format.record_columns import RecordColumns
from tierd.storage.format.records import Record
from tierd.tools.schemas.model import Schema, strip_context
from tierd.tools.schemas.sequence_numbers import encode_without_sequence, is_out_of_sequence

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
