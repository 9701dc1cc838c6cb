"""Finds the type of an `Any` body among the archived schemas. Envelopes use `Any` in order not to import that type."""

import re
from contextlib import suppress
from typing import Any

from tierd.tools.schemas.model import DecodeError, Schema, SchemaSource, resolve_references
from tierd.tools.schemas.protobuf_compiler import compile_files, decode_descriptor
from tierd.tools.schemas.protobuf_types import MessageTypes

_MAX_NAMES = 1000
_MAX_VERSIONS = 100
"""Each name takes a scan of the schemas, and each version a run of protoc."""


class BodyParser:
    def __init__(self, source: SchemaSource | None) -> None:
        self._source = source
        self._versions: dict[str, list[MessageTypes]] = {}

    def parse(self, name: str, data: bytes) -> tuple[MessageTypes, Any] | None:
        """Return the newest version of the type that fits *data*, and the message.

        Return None if none fits, or if those that fit disagree on the name or the value of a stored field.
        """
        if name not in self._versions and len(self._versions) < _MAX_NAMES:
            self._versions[name] = self._compile_versions(name)
        fits = []
        for types in self._versions.get(name, ()):
            with suppress(ValueError):
                fits.append((types, types.parse(name, data)))
        is_certain = len(fits) == 1 or len({str(message) for _, message in fits}) == 1
        return fits[-1] if is_certain else None

    def _compile_versions(self, name: str) -> list[MessageTypes]:
        """Return none if one of them is unusable, because that might be the right one."""
        if self._source is None or not all(part.isidentifier() for part in name.split(".")):
            return []
        schemas = [schema for schema in self._source.list_schemas("PROTOBUF") if _may_define(schema, name)]
        schemas.sort(key=lambda schema: schema.offset)
        try:
            distinct = dict.fromkeys((schema.text, resolve_references(self._source, schema)) for schema in schemas)
            if len(distinct) > _MAX_VERSIONS:
                return []
            versions = [MessageTypes(compile_files(*definition)) for definition in distinct]
        except DecodeError, ValueError:
            return []
        return [types for types in versions if name in types.names]


def _may_define(schema: Schema, name: str) -> bool:
    parts = name.split(".")
    if (descriptor := decode_descriptor(schema.text)) is not None:
        return all(part.encode() in descriptor for part in parts)
    return all(part in schema.text for part in parts) and bool(re.search(rf"\bmessage\s+{parts[-1]}\b", schema.text))
