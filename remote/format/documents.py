"""The encodings of tierd's metadata objects: versioned JSON documents, and JSON lines."""

import io
import json
import logging
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from functools import cached_property
from pathlib import Path
from typing import Annotated, Any, cast

import zstandard
from pydantic import PlainSerializer, PlainValidator, TypeAdapter, ValidationError, WithJsonSchema
from pydantic_core import SchemaValidator, from_json

from tierd.base.bounded_input import LimitExceeded, check_json_limits, describe_excess, read_file
from tierd.base.errors import CorruptFile
from tierd.base.ids import Uuid
from tierd.remote import crc
from tierd.remote.errors import NotFound
from tierd.remote.format.version_links import to_link_metadata
from tierd.remote.object_keys import MAX_COMPRESSED_BYTES, MAX_DECOMPRESSED_BYTES, MAX_DOCUMENT_BYTES
from tierd.remote.store import ObjectInfo, ObjectStore

log = logging.getLogger(__name__)

# --- Versioned JSON documents: the encoding of tierd's metadata objects, which are frozen dataclasses.
# A newer format version is rejected. Unknown fields in a known version are ignored.
VERSION = 1

OnCorrupt = Callable[[bytes, str], None]
"""Called with the bytes of an object that cannot be parsed, and the error. If it returns, the object may be
replaced."""


class NewerFormat(CorruptFile):
    """The object was written by a newer tierd. Upgrade, or use another prefix."""


def check_version(version: int, where: str, newest: int = VERSION) -> None:
    if version > newest:
        raise NewerFormat(where, 0, f"format version {version} is newer than {newest}; upgrade tierd")


def _read_id(raw: object) -> Uuid:
    if isinstance(raw, Uuid):
        return raw
    if not isinstance(raw, str):
        raise ValueError("an id must be a string")
    return Uuid.parse(raw)


Id = Annotated[
    Uuid, PlainValidator(_read_id), PlainSerializer(str, return_type=str), WithJsonSchema({"type": "string"})
]
"""A Uuid field of a document."""


class DocumentCodec[T]:
    """Encodes, parses, reads and writes one type of document, of at most *max_bytes*.

    The schema is built on first use, because most processes need only a few types of document. A value for which
    *needs_version_two* holds is written with that version, so that a release which would misread it refuses it.
    """

    def __init__(
        self, shape: type[T], max_bytes: int = MAX_DOCUMENT_BYTES, needs_version_two: Callable[[T], bool] | None = None
    ) -> None:
        self._needs_version_two = needs_version_two
        self._shape = shape
        self._max_bytes = max_bytes

    @cached_property
    def _adapter(self) -> TypeAdapter[T]:
        return TypeAdapter(self._shape)

    @cached_property
    def _validator(self) -> SchemaValidator:
        return SchemaValidator(_with_fail_fast(self._adapter.core_schema))

    def encode(self, value: T) -> bytes:
        """Return compact JSON with the version as its first field."""
        body = self._adapter.dump_json(value)
        version = 2 if self._needs_version_two is not None and self._needs_version_two(value) else VERSION
        return b'{"version":%d,' % version + body[1:]

    def encode_within_limits(self, value: T, where: str) -> bytes:
        """Like `encode`, but raise LimitExceeded if `parse` would refuse the result."""
        raw = self.encode(value)
        check_json_limits(raw, f"cannot write {where}", self._max_bytes)
        return raw

    def load(self, path: Path) -> T:
        """Read and parse a local file. Raise OSError, NewerFormat or CorruptFile."""
        return self.parse(read_file(path, self._max_bytes), str(path))

    def parse(self, raw: bytes, where: str) -> T:
        """Parse the document *raw*. Raise NewerFormat, or CorruptFile with the name of the invalid field."""
        check_json_limits(raw, where, self._max_bytes)
        try:
            document = from_json(raw)  # validating the text instead would copy the document for each missing field
        except ValueError as error:
            raise CorruptFile(where, 0, f"not JSON: {error}") from error
        check_version(_read_version(document, where), where, VERSION if self._needs_version_two is None else 2)
        return self.validate(document, where)

    def validate(self, document: object, where: str) -> T:
        """Convert parsed JSON. Raise CorruptFile with the name of the first invalid field."""
        try:
            return cast(T, self._validator.validate_python(document))
        except ValidationError as error:
            first = error.errors()[0]
            raise CorruptFile(where, 0, f"{'.'.join(map(str, first['loc']))}: {first['msg']}") from error

    def put(
        self,
        store: ObjectStore,
        key: str,
        value: T,
        *,
        if_none_match: bool = False,
        if_match: str | None = None,
    ) -> ObjectInfo:
        """Store *value*. Raise PreconditionFailed like `ObjectStore.put`, or LimitExceeded."""
        raw = self.encode_within_limits(value, key)
        link = to_link_metadata(if_match) if if_none_match or if_match else None
        return store.put(
            key, raw, crc32c=crc.crc32c(raw), metadata=link, if_none_match=if_none_match, if_match=if_match
        )

    def get(self, store: ObjectStore, key: str) -> tuple[T, str]:
        """Return the document and its ETag. Raise NotFound, CorruptFile or NewerFormat."""
        info, raw = store.get_with_info(key)
        return self.parse(raw, key), info.etag

    def now(self, store: ObjectStore, key: str, on_rotten: OnCorrupt | None = None) -> tuple[T | None, str | None]:
        """Return the current document and its ETag, or (None, None) if the object does not exist.

        For a corrupt object, call *on_rotten* and return (None, ETag), or raise CorruptFile if *on_rotten* is None.
        NewerFormat is always raised. So is LimitExceeded for an object that is too large to download, because no copy
        of it could be kept.
        """
        try:
            info, raw = store.get_with_info(key)
        except NotFound:
            return None, None
        except LimitExceeded as error:
            if on_rotten is None:
                raise
            raise LimitExceeded(key, f"{error.reason}; move it out of the bucket so that it can be rewritten") from None
        try:
            return self.parse(raw, key), info.etag
        except NewerFormat:
            raise
        except CorruptFile as error:
            if on_rotten is None:
                raise
            on_rotten(raw, str(error))
            return None, info.etag


def _with_fail_fast(schema: Any) -> Any:
    """Copy a pydantic core schema so that each collection stops at its first invalid element.

    Otherwise pydantic keeps an error for each element, and a few MiB of `{},` exhaust the memory.
    """
    if isinstance(schema, list):
        return list(map(_with_fail_fast, schema))
    if not isinstance(schema, dict):
        return schema
    copy = {name: _with_fail_fast(value) for name, value in schema.items()}
    return copy | {"fail_fast": True} if copy.get("type") in ("list", "tuple", "set", "frozenset", "dict") else copy


def _read_version(document: object, where: str) -> int:
    version = document.get("version") if isinstance(document, dict) else None
    if type(version) is not int or version < 1:
        raise CorruptFile(where, 0, "the format version is missing or invalid")
    return version


# --- JSON lines in one zstd frame, for metadata that is too large for a single JSON document.
MAX_ROWS_PER_LINE = 200
"""Lines are kept short because encoding one holds the interpreter lock."""
_LEVEL = 3
_READ_BYTES = 256 * 1024
_NEW_FILE = "cannot write a metadata backup"


def write_lines(values: Iterable[object]) -> bytes:
    """Encode and compress *values*, consuming them lazily. Raise LimitExceeded if the result would be unreadable.

    Thread-safe.
    """
    out, plain_bytes = io.BytesIO(), 0
    compressor = zstandard.ZstdCompressor(level=_LEVEL, write_checksum=True)
    with compressor.stream_writer(out, closefd=False) as lines:
        for value in values:
            line = json.dumps(value, separators=(",", ":")).encode() + b"\n"
            check_json_limits(line, _NEW_FILE, MAX_DOCUMENT_BYTES)
            plain_bytes += len(line)
            _check_plain_size(plain_bytes, MAX_DECOMPRESSED_BYTES, _NEW_FILE)
            lines.write(line)
    if out.tell() > MAX_COMPRESSED_BYTES:
        raise LimitExceeded(_NEW_FILE, describe_excess(MAX_COMPRESSED_BYTES, out.tell()))
    return out.getvalue()


def read_lines(raw: bytes, where: str) -> Iterator[dict[str, Any]]:
    """Decompress *raw* and yield each line's JSON object. Raise CorruptFile, ValueError or ZstdError for invalid
    input."""
    check_decompressed_size(raw, where, MAX_DECOMPRESSED_BYTES)
    with zstandard.ZstdDecompressor().stream_reader(raw) as plain:
        text = io.BufferedReader(plain)
        while line := text.readline(MAX_DOCUMENT_BYTES + 1):
            check_json_limits(line, f"{where}: a line", MAX_DOCUMENT_BYTES)
            try:
                value = json.loads(line.decode())
            except UnicodeDecodeError as error:  # its repr, which the callers print, has the whole line
                raise CorruptFile(where, 0, f"a line is not UTF-8: {error.reason}") from error
            if not isinstance(value, dict):
                raise CorruptFile(where, 0, "a line is not a JSON object")
            yield value


def check_decompressed_size(raw: bytes, where: str, max_bytes: int) -> None:
    """Decompress *raw* without keeping the result. Raise LimitExceeded beyond *max_bytes*, or ZstdError."""
    plain_bytes = 0
    with zstandard.ZstdDecompressor().stream_reader(raw) as plain:
        while piece := plain.read(_READ_BYTES):
            plain_bytes += len(piece)
            _check_plain_size(plain_bytes, max_bytes, where)


def _check_plain_size(plain_bytes: int, max_bytes: int, where: str) -> None:
    if plain_bytes > max_bytes:
        raise LimitExceeded(where, f"{describe_excess(max_bytes)} without compression")


@contextmanager
def parsing_lines(raw: bytes, where: str, what: str) -> Iterator[tuple[dict[str, Any], Iterator[dict[str, Any]]]]:
    """Yield the header, whose version is checked, and the other lines of a file that should be *what*.

    Raise NewerFormat, or CorruptFile if a line is invalid or the block fails to read its fields.
    """
    try:
        lines = read_lines(raw, where)
        if (header := next(lines, None)) is None:
            raise CorruptFile(where, 0, f"not {what}: it is empty")
        check_version(header["version"], where)
        yield header, lines
    except zstandard.ZstdError as error:
        raise CorruptFile(where, 0, f"not {what}: it is not valid zstd data") from error
    except (ValueError, OverflowError, KeyError, TypeError) as error:
        raise CorruptFile(where, 0, f"not {what}: {error!r}") from error


# --- Retries a read whose result cannot be parsed. Data may be corrupted in transit, and not every response has a CRC.
_READS = 3


def retry_if_corrupt[T](read: Callable[[], T]) -> T:
    """Return the result of *read*. Raise CorruptFile only if every attempt does; raise other errors immediately."""
    for _ in range(_READS - 1):
        try:
            return read()
        except CorruptFile as error:
            log.info("reading again after a parse error: %s", error)
    return read()
