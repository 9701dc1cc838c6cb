"""The schemas in the archived topic of a schema registry, as Confluent, Karapace and Redpanda write it."""

import json
from base64 import b64decode
from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import closing
from hashlib import md5
from typing import Any
from uuid import UUID

from tierd.archive.records.archive_reader import ArchiveReader
from tierd.archive.records.events import MissingRecords
from tierd.archive.records.selection import Selection
from tierd.base.errors import UsageError
from tierd.base.text import counted
from tierd.tools.schemas.model import Schema, SchemaId, strip_context
from tierd.tools.schemas.sequence_numbers import is_out_of_sequence

_MAX_LEADING_INVALID = 1000
_MAP_FIELDS = ("tags", "properties", "params")


class SchemasNotArchived(UsageError):
    def __init__(self, reason: str) -> None:
        super().__init__(f"cannot read the schemas: {reason}")
        self.reason = reason


class ArchivedSchemas:
    """A SchemaSource with every schema that was ever registered. It ignores deletions, because old records remain."""

    def __init__(self, reader: ArchiveReader, topic: str, note: Callable[[str], None]) -> None:
        """Read *topic* and all earlier topics of that name, or only one if it is given as `<topic>.<id>`.

        Call it before planning a read with *reader*. Blocking. Raises UsageError, StartRefused and RemoteUnavailable.
        """
        self.name = f"the archived topic {topic}"
        self._by_id: defaultdict[SchemaId, list[Schema]] = defaultdict(list)
        self._versions: dict[tuple[str, str, int], list[Schema]] = {}
        self._subjects: set[str] = set()
        reader.forget_scan()
        reader = ArchiveReader(reader.inventory, include_deleted=True, scan_options=reader.scan_options, wal=reader.wal)
        try:
            found = reader.topic(topic)
        except UsageError as error:
            raise SchemasNotArchived(str(error)) from None
        for item in (found, *(reader.namesakes(topic) if topic == found.original_name else ())):
            self._load(reader, f"{item.original_name}.{item.topic_id}", note)

    def find(self, schema_id: SchemaId, subject: str) -> list[Schema]:
        found = self._by_id.get(schema_id, [])
        return [schema for schema in found if strip_context(schema.subject) == subject] or found

    def find_version(self, subject: str, version: int, referrer: Schema) -> Schema | None:
        """A permanent deletion frees a version number, so this is the one that existed when *referrer* was written."""
        found = self._versions.get((referrer.origin, subject.removeprefix(":.:"), version), [])
        return next((schema for schema in reversed(found) if schema.offset < referrer.offset), next(iter(found), None))

    def has_subject(self, subject: str) -> bool:
        return subject in self._subjects

    def list_schemas(self, kind: str) -> list[Schema]:
        return [schema for versions in self._versions.values() for schema in versions if schema.kind == kind]

    def _load(self, reader: ArchiveReader, topic: str, note: Callable[[str], None]) -> None:
        invalid = 0
        with closing(reader.read(topic, Selection()).events(skip_missing=True)) as events:
            for event in events:
                if isinstance(event, MissingRecords):
                    note(f"schemas may be missing: {event}")
                    continue
                records = event.records
                for row in zip(records.offsets, records.timestamps, records.keys, records.values, strict=True):
                    try:
                        self._add(topic, *row)
                    except ValueError, KeyError, TypeError, OverflowError, RecursionError:
                        invalid += 1
                if invalid > _MAX_LEADING_INVALID and not self._by_id:
                    break
        if invalid and not self._by_id:
            raise UsageError(f"{self.name} is not the topic of a schema registry; correct --schemas-topic")
        if invalid:
            note(f"{self.name}: skipped {counted(invalid, 'record')} of an unknown format")

    def _add(self, topic: str, offset: int, time_ms: int, raw_key: bytes | None, raw_value: bytes | None) -> None:
        key = json.loads(raw_key or b"")
        if key["keytype"] != "SCHEMA" or not raw_value or (value := json.loads(raw_value)) is None:
            return
        ids: list[SchemaId] = [int(value["id"]), _derive_guid(value)]
        schema = Schema.parse(value, origin=topic, offset=offset, registered_ms=-1 if value.get("deleted") else time_ms)
        versions = self._versions.setdefault((topic, schema.subject, int(value["version"])), [])
        if versions and is_out_of_sequence(key, raw_value, offset):
            return  # Redpanda ignores a write that lost a race, and repeats it with another id
        versions.append(schema)
        self._subjects.add(strip_context(schema.subject))
        for schema_id in ids:
            self._by_id[schema_id].append(schema)


def _derive_guid(value: Any) -> UUID:
    """Return the id that Confluent's serializers put into a header. The topic has it only for encrypted metadata."""
    if value.get("md5"):
        return UUID(bytes=b64decode(value["md5"]))
    digest = md5(usedforsecurity=False)
    for name, marker in (("schema", b""), ("references", b""), ("metadata", b"\1"), ("ruleSet", b"\1")):
        if value.get(name) is not None:
            digest.update(marker + b"".join(_flatten(value[name])))
    return UUID(bytes=digest.digest())


def _flatten(item: Any, *, is_map: bool = False) -> Iterator[bytes]:
    """Yield what the registry hashes of a JSON value, in stored order: no field names, but the keys of maps."""
    match item:
        case str():
            yield item.encode(errors="replace")
        case bool():
            yield b"\1" if item else b""
        case int():
            yield item.to_bytes(4, signed=True)
        case list():
            for element in item:
                yield from _flatten(element)
        case dict():
            for name, field in item.items():
                yield from _flatten([name, field]) if is_map else _flatten(field, is_map=name in _MAP_FIELDS)
