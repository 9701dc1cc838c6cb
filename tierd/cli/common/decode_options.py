"""The options that decode records in Schema Registry framing (docs/read/schemas.md)."""

import os
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from functools import partial, wraps
from importlib.util import find_spec
from typing import Any
from urllib.parse import SplitResult

import click

from tierd.api import Archive
from tierd.archive.records.selection import Selection
from tierd.base.errors import UsageError
from tierd.cli.common.read_notes import print_message
from tierd.config.topic_names import SCHEMAS_TOPIC
from tierd.config.urls import parse_http_url
from tierd.tools.schemas.archived_schemas import ArchivedSchemas
from tierd.tools.schemas.decoder import RecordDecoder
from tierd.tools.schemas.model import SchemaSource
from tierd.tools.schemas.registry_client import USER_INFO_VARIABLE, RegistryClient

_STORED_BYTES_NOTE = (
    "--key, --key-base64 and --grep match the stored bytes, so they can miss records; --where sees the decoded records"
)


@dataclass(frozen=True, slots=True)
class Decoding:
    """Where the schemas come from."""

    registry: SplitResult | None = field(repr=False)
    schemas_topic: str

    @property
    def flags(self) -> tuple[str, ...]:
        """The options that determine the decoded form of a record, sorted."""
        return ("--decode",)

    def open(self, archive: Archive, topic: str) -> RecordDecoder:
        """Call it before planning the read of *topic*, because it may scan the bucket. Raises like that read."""
        source: SchemaSource
        if self.registry is None:
            source = ArchivedSchemas(archive.reader, self.schemas_topic, partial(print_message, "note"))
        else:
            source = RegistryClient(self.registry, os.environ.get(USER_INFO_VARIABLE))
        return RecordDecoder(source, archive.reader.topic(topic).original_name, print_message)


def decode_options(command: Callable[..., int]) -> Callable[..., int]:
    """Add --decode and the options that imply it, and pass the keyword argument `decoding`: a Decoding or None.

    Put it below `selection_options`.
    """

    @click.option("--decode", is_flag=True, help="Decode Avro, Protobuf and JSON Schema records to JSON.")
    @click.option("--schema-registry", metavar="URL", help="Decode with the schemas of this registry.")
    @click.option(
        "--schemas-topic",
        metavar="NAME",
        help=f"Decode with the schemas in this archived topic. Default: {SCHEMAS_TOPIC}.",
    )
    @wraps(command)
    def wrapper(
        *arguments: Any, decode: bool, schema_registry: str | None, schemas_topic: str | None, **values: Any
    ) -> int:
        if not decode and schema_registry is None and schemas_topic is None:
            return command(*arguments, decoding=None, **values)
        if schema_registry is not None and schemas_topic is not None:
            raise UsageError("--schema-registry and --schemas-topic cannot be combined")
        if not (find_spec("fastavro") and find_spec("grpc_tools")):
            raise UsageError(
                "--decode needs tierd's extra `schemas`: pip install fastavro grpcio-tools googleapis-common-protos"
            )
        registry = None if schema_registry is None else _parse_registry(schema_registry)
        decoding = Decoding(registry, schemas_topic or SCHEMAS_TOPIC)
        selection = values.get("selection") or Selection()
        if selection.key is not None or selection.grep is not None:
            print_message("note", _STORED_BYTES_NOTE)
        if selection.where is not None or selection.latest_per_key:
            values["selection"] = replace(selection, decoding=decoding.flags)
        return command(*arguments, decoding=decoding, **values)

    return wrapper


def _parse_registry(text: str) -> SplitResult:
    try:
        url = parse_http_url(text)
    except ValueError as error:
        raise UsageError(f"--schema-registry: {error}") from None
    if url.query or url.fragment or "@" in url.path:  # probably a part of a password
        raise UsageError(f"--schema-registry: unexpected ?, # or @ in the URL; put credentials in {USER_INFO_VARIABLE}")
    return url
