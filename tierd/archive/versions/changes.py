"""The deletes and overwrites that a listing of versions shows, and reads of the versions involved."""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import pairwise

from tierd.base.errors import CorruptFile
from tierd.remote.as_of.version_index import iter_key_versions
from tierd.remote.errors import NotFound, ObjectArchived
from tierd.remote.features.versioning import ObjectVersion, VersionReader
from tierd.remote.metadata.json_document import DocumentCodec

History = Sequence[ObjectVersion]
"""Consecutive versions of one key, oldest first."""

UNREADABLE = (CorruptFile, NotFound, ObjectArchived)
"""The errors after which a version proves nothing. Any other error ends the search."""


@dataclass(frozen=True, slots=True)
class Change:
    """The version *old* was deleted, or overwritten with another ETag."""

    old: ObjectVersion
    new: ObjectVersion

    @property
    def key(self) -> str:
        return self.old.key

    @property
    def time_ms(self) -> int:
        return self.new.modified_ms

    @property
    def is_delete(self) -> bool:
        return self.new.marker


def iter_changes(history: History) -> Iterator[Change]:
    """Omit what hides no content: a write after a delete marker, and a repeated write."""
    for old, new in pairwise(history):
        is_repeated = bool(old.etag) and old.etag == new.etag
        if not old.marker and not is_repeated:
            yield Change(old, new)


def list_history(reader: VersionReader, key: str) -> History:
    return tuple(iter_key_versions(reader, key))[::-1]


def read_version(reader: VersionReader, version: ObjectVersion) -> bytes:
    return reader.get(version.key, version_id=version.version_id)


def read_document[T](reader: VersionReader, codec: DocumentCodec[T], version: ObjectVersion) -> T | None:
    """Return None for a delete marker or an unreadable version."""
    try:
        return None if version.marker else codec.parse(read_version(reader, version), version.key)
    except UNREADABLE:
        return None


def has_same_content(reader: VersionReader, change: Change) -> bool:
    """Compare by checksum. With SSE-KMS, a retried PUT stores the same bytes under another ETag."""
    if change.is_delete or change.old.size != change.new.size:
        return False
    try:
        old, new = (reader.head(change.key, version_id=item.version_id).crc32c for item in (change.old, change.new))
    except UNREADABLE:
        return False
    return old is not None and old == new
