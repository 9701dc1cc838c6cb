"""Versioned JSON documents: the encoding of tierd's metadata objects, which are frozen dataclasses.

A newer format version is rejected. Unknown fields in a known version are ignored.
"""

import json
from collections.abc import Callable
from typing import Annotated, Generic, TypeVar

from pydantic import PlainSerializer, PlainValidator, TypeAdapter, ValidationError, WithJsonSchema

from tierd.base.errors import CorruptFile
from tierd.base.ids import Uuid
from tierd.remote import crc
from tierd.remote.errors import NotFound
from tierd.remote.store import ObjectInfo, ObjectStore

T = TypeVar("T")
VERSION = 1

OnCorrupt = Callable[[bytes, str], None]
"""Called with the bytes of an object that cannot be parsed, and the error. If it returns, the object may be
replaced."""


class NewerFormat(CorruptFile):
    """The object was written by a newer tierd. Upgrade, or use another prefix."""


def check_version(version: int, where: str) -> None:
    if version > VERSION:
        raise NewerFormat(where, 0, f"format version {version} is newer than {VERSION}; upgrade tierd")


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


class DocumentCodec(Generic[T]):
    """Encodes, parses, reads and writes one type of document."""

    def __init__(self, shape: type[T]) -> None:
        self._adapter = TypeAdapter(shape)

    def encode(self, value: T) -> bytes:
        """Return compact JSON with the version as its first field."""
        body = self._adapter.dump_json(value)
        return b'{"version":%d,' % VERSION + body[1:]

    def parse(self, raw: bytes, where: str) -> T:
        """Parse the document *raw*. Raise NewerFormat, or CorruptFile with the name of the invalid field."""
        check_version(_parse_version(raw, where), where)
        try:
            return self._adapter.validate_json(raw)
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
        """Store *value*. Raise PreconditionFailed like `ObjectStore.put`."""
        raw = self.encode(value)
        return store.put(key, raw, crc32c=crc.crc32c(raw), if_none_match=if_none_match, if_match=if_match)

    def get(self, store: ObjectStore, key: str) -> tuple[T, str]:
        """Return the document and its ETag. Raise NotFound, CorruptFile or NewerFormat."""
        info, raw = store.get_with_info(key)
        return self.parse(raw, key), info.etag

    def now(self, store: ObjectStore, key: str, on_rotten: OnCorrupt | None) -> tuple[T | None, str | None]:
        """Return the current document and its ETag, or (None, None) if the object does not exist.

        For a corrupt object, call *on_rotten* and return (None, ETag), or raise CorruptFile if *on_rotten* is None.
        NewerFormat is always raised.
        """
        try:
            info, raw = store.get_with_info(key)
        except NotFound:
            return None, None
        try:
            return self.parse(raw, key), info.etag
        except NewerFormat:
            raise
        except CorruptFile as error:
            if on_rotten is None:
                raise
            on_rotten(raw, str(error))
            return None, info.etag


def _parse_version(raw: bytes, where: str) -> int:
    try:
        document = json.loads(raw)
    except ValueError as error:  # includes UnicodeDecodeError and JSONDecodeError
        raise CorruptFile(where, 0, f"not JSON: {error}") from error
    version = document.get("version") if isinstance(document, dict) else None
    if type(version) is not int or version < 1:
        raise CorruptFile(where, 0, "the format version is missing or invalid")
    return version
