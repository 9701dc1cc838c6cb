"""The sources of schemas: a registry's REST API, or its archived topic."""

import json
import ssl
import time
from base64 import b64decode, b64encode
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping
from contextlib import closing
from functools import cache
from hashlib import md5
from http.client import HTTPConnection, HTTPException, HTTPSConnection
from typing import Any
from urllib.parse import SplitResult, quote, unquote
from uuid import UUID

from tierd.base.bounded_input import describe_excess
from tierd.base.errors import TierdError, UsageError
from tierd.base.text import counted
from tierd.config.topic_names import SCHEMAS_TOPIC
from tierd.query.archive_reader import ArchiveReader
from tierd.query.records.events import MissingRecords, RecordBlock
from tierd.query.records.selection import Selection
from tierd.query.schemas.framing import Framing, list_frames
from tierd.query.schemas.model import Schema, SchemaId, strip_context

# --- Looks schemas up through the REST API of a schema registry. Blocking.
USER_INFO_VARIABLE = "SCHEMA_REGISTRY_BASIC_AUTH_USER_INFO"
_TIMEOUT_S = 10.0
_RETRY_DELAYS_S = (0.2, 1.0)
_MAX_RESPONSE_BYTES = 16 * 1024 * 1024
_NOT_FOUND_CODES = range(40401, 40500)
"""The registry's codes for an unknown subject, version or schema. A wrong path gives another code, or none."""


class RegistryClient:
    """A SchemaSource. It follows no redirects, so the credentials go only to the given host."""

    def __init__(self, url: SplitResult, user_info: str | None) -> None:
        """*user_info* is USER:PASSWORD, for a *url* that has none."""
        given, _, self._address = url.netloc.rpartition("@")
        self._prefix = quote(url.path.rstrip("/"), safe="/%:")
        self.name = f"the schema registry at {url.scheme}://{self._address}{self._prefix}"
        self._tls = ssl.create_default_context() if url.scheme == "https" else None
        if self._tls is not None:  # Java and curl accept a private authority that lacks optional extensions.
            self._tls.verify_flags &= ~ssl.VERIFY_X509_STRICT
        self._headers = {"Accept": "application/vnd.schemaregistry.v1+json, application/json"}
        if secret := unquote(given, errors="surrogateescape") or user_info:
            self._headers["Authorization"] = "Basic " + b64encode(secret.encode(errors="surrogateescape")).decode()
        self._get_once = cache(self._get)

    def find(self, schema_id: SchemaId, subject: str) -> list[Schema]:
        path = f"schemas/{'ids' if isinstance(schema_id, int) else 'guids'}/{schema_id}"
        document = self._get(f"{path}?subject={_quote(subject)}") or self._get(path)  # the subject selects the context
        return [self._parse(document)] if document else []

    def find_version(self, subject: str, version: int, referrer: Schema) -> Schema | None:
        document = self._get_once(f"subjects/{_quote(subject)}/versions/{version}?deleted=true")
        return self._parse(document) if document else None

    def has_subject(self, subject: str) -> bool:
        return bool(self._get_once(f"subjects/{_quote(subject)}/versions?deleted=true"))

    def list_schemas(self, kind: str) -> list[Schema]:
        return []

    def _parse(self, document: Any) -> Schema:
        try:
            return Schema.parse(document)
        except ValueError:
            raise TierdError(f"{self.name} returned something other than a schema; check its URL") from None

    def _get(self, path: str) -> Any:
        """Return the JSON response, or None if the registry does not have the resource."""
        status, body = self._request_with_retries(path)
        if status in (401, 403):
            raise TierdError(f"{self.name} denied GET /{path} (HTTP {status}); set {USER_INFO_VARIABLE}=USER:PASSWORD")
        try:
            document = json.loads(body)
            if status == 200 or (status == 404 and document["error_code"] in _NOT_FOUND_CODES):
                return document if status == 200 else None
        except ValueError, KeyError, TypeError, RecursionError:
            pass
        raise TierdError(f"{self.name} gave an unexpected response to GET /{path} (HTTP {status}); check its URL")

    def _request_with_retries(self, path: str) -> tuple[int, bytes]:
        for delay_s in (0, *_RETRY_DELAYS_S):
            time.sleep(delay_s)
            try:
                status, body = self._request(path)
                if status < 500 and status != 429:
                    return status, body
                cause = f"HTTP {status}"
            except ssl.SSLCertVerificationError as error:
                raise TierdError(f"cannot trust {self.name}: {error.verify_message}; set SSL_CERT_FILE") from None
            except (OSError, HTTPException, UnicodeError) as error:
                cause = str(error) if isinstance(error, OSError) else type(error).__name__
        raise TierdError(f"{self.name} is unavailable: {cause}; check its URL, or omit it to use the archived schemas")

    def _request(self, path: str) -> tuple[int, bytes]:
        connection = (
            HTTPSConnection(self._address, timeout=_TIMEOUT_S, context=self._tls)
            if self._tls
            else HTTPConnection(self._address, timeout=_TIMEOUT_S)
        )
        with closing(connection):
            connection.request("GET", f"{self._prefix}/{path}", headers=self._headers)
            with connection.getresponse() as response:
                body, deadline_s = bytearray(), time.monotonic() + _TIMEOUT_S
                while piece := response.read1(64 * 1024):
                    body += piece
                    if len(body) > _MAX_RESPONSE_BYTES:
                        raise TierdError(f"a response of {self.name} is {describe_excess(_MAX_RESPONSE_BYTES)}")
                    if time.monotonic() > deadline_s:
                        raise TimeoutError("timed out")
                return response.status, bytes(body)


def _quote(subject: str) -> str:
    return quote(subject, safe="", errors="replace")


# --- Stands in for the schemas of a cluster that has no registry. Records that carry their own schema need none.
_SAMPLED_RECORDS = 100
_ADVICE = "pass --schema-registry URL or --schemas-topic NAME"


class MissingSchemas:
    """A SchemaSource without any schema."""

    def __init__(self, reason: str) -> None:
        """*reason* says why the registry's topic cannot be read."""
        self.name = f"the archive, which lacks the topic {SCHEMAS_TOPIC} ({_ADVICE}),"
        self._reason = reason

    def check_topic(self, reader: ArchiveReader, topic: str, *, connect_types: bool) -> None:
        """Raise UsageError if the first values of *topic* show that decoding needs a registry. Blocking.

        This precedes any output, because an export never decodes a record again.
        """
        framings = _sample_framings(reader, topic)
        has_ids = not framings.isdisjoint((Framing.ID_PREFIX, Framing.ID_HEADER))
        is_connect = connect_types and (Framing.CONNECT_JSON in framings or not has_ids)
        if not is_connect and Framing.CONTAINER not in framings:
            advice = "for Kafka Connect's JSON, pass --connect-types" if Framing.CONNECT_JSON in framings else _ADVICE
            raise UsageError(f"cannot read the schemas: {self._reason}; {advice}")

    def find(self, schema_id: SchemaId, subject: str) -> list[Schema]:
        return []

    def find_version(self, subject: str, version: int, referrer: Schema) -> Schema | None:
        return None

    def has_subject(self, subject: str) -> bool:
        return False

    def list_schemas(self, kind: str) -> list[Schema]:
        return []


def _sample_framings(reader: ArchiveReader, topic: str) -> set[Framing]:
    framings: set[Framing] = set()
    sample = reader.read(topic, Selection(limit=_SAMPLED_RECORDS, read_committed=False))
    with closing(sample.events(skip_missing=True)) as events:
        for records in (event.records for event in events if isinstance(event, RecordBlock)):
            for value, headers in zip(records.values, records.headers, strict=True):
                framings.update(frame.framing for frame in list_frames(value or b"", headers, "value"))
    return framings


# --- The schemas in the archived topic of a schema registry, as Confluent, Karapace and Redpanda write it.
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


# --- Redpanda's schema registry puts the offset that it expects for a record into its key, as `seq`. No I/O.
_WRITER_FIELDS = ("seq", "node")


def is_out_of_sequence(key: Mapping[str, Any], value: bytes | None, offset: int) -> bool:
    """Whether the registry ignores the record as a write that lost a race. It applies every tombstone."""
    return bool(value) and key.get("seq") not in (None, offset)


def encode_without_sequence(key: Mapping[str, Any]) -> bytes:
    """Return the key as other registries write it, which Redpanda accepts at any offset."""
    fields = {name: item for name, item in key.items() if name not in _WRITER_FIELDS}
    return json.dumps(fields, ensure_ascii=False, separators=(",", ":")).encode(errors="backslashreplace")
