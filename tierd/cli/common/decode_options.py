"""The options that decode records with schemas from a registry or from files (docs/read/searching.md)."""

import os
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace
from functools import partial, wraps
from importlib.util import find_spec
from pathlib import Path
from typing import Any
from urllib.parse import SplitResult

import click

from tierd.api import Archive
from tierd.base.errors import UsageError
from tierd.cli.common.options import PATH
from tierd.cli.common.read_notes import print_message
from tierd.config.topic_names import SCHEMAS_TOPIC
from tierd.config.urls import parse_http_url
from tierd.query.archive_reader import ArchiveReader
from tierd.query.records.events import Field
from tierd.query.records.selection import Selection
from tierd.query.schemas.decoder import RecordDecoder, SchemaFile
from tierd.query.schemas.model import FormatOptions, SchemaSource
from tierd.query.schemas.registries import (
    USER_INFO_VARIABLE,
    ArchivedSchemas,
    MissingSchemas,
    RegistryClient,
    SchemasNotArchived,
)
from tierd.query.schemas.schema_files import load_schema_file

_PARAMETERS = ("decode", "schema_registry", "schemas_topic", "key_schema", "value_schema", "connect_types")
_STORED_BYTES_NOTE = (
    "--key, --key-base64 and --grep match the stored bytes, so they can miss records; --where sees the decoded records"
)


@dataclass(frozen=True, slots=True)
class Decoding:
    """Where the schemas come from."""

    registry: SplitResult | None = field(repr=False)
    schemas_topic: str | None
    """Unused if there is a registry. None if only the files are used."""
    files: Mapping[Field, SchemaFile] = field(default_factory=dict)
    connect_types: bool = False

    @property
    def flags(self) -> tuple[str, ...]:
        """The options that determine the decoded form of a record, sorted."""
        is_given = {
            "--connect-types": self.connect_types,
            "--decode": self.registry is not None or self.schemas_topic is not None,
            "--key-schema": "key" in self.files,
            "--value-schema": "value" in self.files,
        }
        return tuple(flag for flag in is_given if is_given[flag])

    def open(self, archive: Archive, topic: str) -> RecordDecoder:
        """Call it before planning the read of *topic*, because it may scan the bucket. Raises like that read."""
        return self.load(archive.reader)(topic)

    def load(self, reader: ArchiveReader) -> Callable[[str], RecordDecoder]:
        """Like `open`, for several topics. The result takes the name by which *reader* knows a topic."""
        source = self._open_source(reader)
        options = FormatOptions(source, self.connect_types)

        def create_decoder(topic: str) -> RecordDecoder:
            if isinstance(source, MissingSchemas):
                source.check_topic(reader, topic, connect_types=self.connect_types)
            return RecordDecoder(options, self.files, reader.topic(topic).original_name, print_message)

        return create_decoder

    def _open_source(self, reader: ArchiveReader) -> SchemaSource | None:
        if self.registry is not None:
            return RegistryClient(self.registry, os.environ.get(USER_INFO_VARIABLE))
        if self.schemas_topic is None:
            return None
        try:
            return ArchivedSchemas(reader, self.schemas_topic, partial(print_message, "note"))
        except SchemasNotArchived as error:
            if self.schemas_topic != SCHEMAS_TOPIC:
                raise
            return MissingSchemas(error.reason)


def decode_options(command: Callable[..., int]) -> Callable[..., int]:
    """Add --decode and the related options, and pass the keyword argument `decoding`: a Decoding or None.

    Put it below `selection_options`.
    """

    @click.option("--decode", is_flag=True, help="Decode Avro, Protobuf and JSON Schema records to JSON.")
    @click.option("--schema-registry", metavar="URL", help="Decode with the schemas of this schema registry.")
    @click.option(
        "--schemas-topic",
        metavar="NAME",
        help=f"Decode with the schemas in this archived topic. Default: {SCHEMAS_TOPIC}.",
    )
    @click.option(
        "--key-schema",
        metavar="FILE[:TYPE]",
        type=PATH,
        help="Decode keys with this .avsc, .proto or descriptor set.",
    )
    @click.option(
        "--value-schema",
        metavar="FILE[:TYPE]",
        type=PATH,
        help="Decode values with this .avsc, .proto or descriptor set.",
    )
    @click.option(
        "--connect-types", is_flag=True, help="Decode Kafka Connect's and Debezium's decimals, dates and times to text."
    )
    @wraps(command)
    def wrapper(*arguments: Any, **values: Any) -> int:
        decoding = _parse_decoding(**{name: values.pop(name) for name in _PARAMETERS})
        selection = values.get("selection") or Selection()
        if decoding is None:
            selection.check_where(is_decoded=False)
            return command(*arguments, decoding=None, **values)
        if selection.key is not None or selection.grep is not None:
            print_message("note", _STORED_BYTES_NOTE)
        if selection.where is not None or selection.latest_per_key:
            values["selection"] = replace(selection, decoding=decoding.flags)
        return command(*arguments, decoding=decoding, **values)

    return wrapper


def _parse_decoding(
    *,
    decode: bool,
    schema_registry: str | None,
    schemas_topic: str | None,
    key_schema: Path | None,
    value_schema: Path | None,
    connect_types: bool,
) -> Decoding | None:
    arguments: dict[Field, Path | None] = {"key": key_schema, "value": value_schema}
    has_files = key_schema is not None or value_schema is not None
    has_source = schema_registry is not None or schemas_topic is not None
    uses_ids = decode or has_source or (connect_types and not has_files)
    if not uses_ids and not has_files:
        return None
    if schema_registry is not None and schemas_topic is not None:
        raise UsageError("--schema-registry and --schemas-topic cannot be combined")
    if not (find_spec("fastavro") and find_spec("grpc_tools")):
        raise UsageError(
            "decoding needs tierd's extra `schemas`: pip install fastavro grpcio-tools googleapis-common-protos"
        )
    registry = None if schema_registry is None else _parse_registry(schema_registry)
    files = {name: load_schema_file(f"--{name}-schema", str(path)) for name, path in arguments.items() if path}
    return Decoding(registry, (schemas_topic or SCHEMAS_TOPIC) if uses_ids else None, files, connect_types)


def _parse_registry(text: str) -> SplitResult:
    try:
        url = parse_http_url(text)
    except ValueError as error:
        raise UsageError(f"--schema-registry: {error}") from None
    if url.query or url.fragment or "@" in url.path:  # probably a part of a password
        raise UsageError(f"--schema-registry: unexpected ?, # or @ in the URL; put credentials in {USER_INFO_VARIABLE}")
    return url
