"""The deletes and overwrites that a listing of versions shows, and reads of the versions involved."""

from bisect import bisect_right
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import cached_property, lru_cache, partial
from itertools import pairwise

from tierd.base.errors import CorruptFile
from tierd.remote.errors import NotFound, ObjectArchived
from tierd.remote.features.versioning import ObjectVersion, VersionReader
from tierd.remote.format.documents import DocumentCodec
from tierd.remote.format.head_pages import HeadEntry, Page, parse_page
from tierd.remote.format.heads import HEAD, Head, page_key
from tierd.remote.format.version_links import VersionLink, find_unlinked
from tierd.remote.object_keys import Keys
from tierd.remote.stores.as_of.version_index import iter_key_versions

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


# --- The versions of one partition's head: which of them tierd wrote in succession, and what each one listed.
_CACHED_HEADS = 32
_CACHED_PAGES = 4


class MissingEvidence(Exception):
    """A head or page that would show who made a change is unreadable."""


class HeadHistory:
    """Reads the *versions* of a head on demand. Not thread-safe."""

    def __init__(self, reader: VersionReader, keys: Keys, versions: History) -> None:
        self.versions = versions
        self._reader = reader
        self._keys = keys
        self._read_head = lru_cache(_CACHED_HEADS)(partial(read_document, reader, HEAD))
        self._read_page = lru_cache(_CACHED_PAGES)(self._download_page)

    @cached_property
    def breaks(self) -> list[Change]:
        """The deletes, and the overwrites that are not proven to be tierd's."""
        unlinked = find_unlinked([version.etag for version in self.versions], self._read_link)
        changes = (change for index in unlinked for change in iter_changes(self.versions[index - 1 : index + 1]))
        return [change for change in changes if not self._is_own_rewrite(change)]

    def index_at(self, time_ms: int) -> int:
        """Return the index of the version that was current at *time_ms*, or -1."""
        return bisect_right(self.versions, time_ms, key=lambda version: version.modified_ms) - 1

    def find_run_end(self, index: int) -> int:
        """Return the index of the last version that follows the one at *index* without a break."""
        return next((end for end in self._run_ends if end >= index), len(self.versions) - 1)

    def read(self, index: int) -> Head:
        """Return a head without the entries of its pages. Raise MissingEvidence."""
        head = self._read_head(self.versions[index]) if index >= 0 else None
        if head is None:
            raise MissingEvidence
        return head

    def find_entry(self, head: Head, offset: int) -> HeadEntry | None:
        """Return the entry of *head* that has *offset*. Raise MissingEvidence."""
        entries = list(head.entries)
        for page in head.pages:
            if page.start <= offset < page.stop:
                key = page_key(self._keys, head, page)
                if (older := self._read_page(key, page)) is None:
                    raise MissingEvidence
                entries += older
        return next((entry for entry in entries if entry.base <= offset < entry.next_base), None)

    @cached_property
    def _run_ends(self) -> list[int]:
        replaced = {change.old for change in self.breaks}
        return [index for index, version in enumerate(self.versions) if version in replaced]

    def _is_own_rewrite(self, change: Change) -> bool:
        old, new = self._read_head(change.old), self._read_head(change.new)
        if new is None:
            return False
        if old is None or (old, old.pages) == (new, new.pages):  # a repair, or a repeated write
            return True
        if (new.topic_id, new.partition) != (old.topic_id, old.partition) or new.erased_to < old.erased_to:
            return False
        if new.link is None:  # from release 0.2.0
            return new.updated_ms > old.updated_ms
        return new.link.names(change.old.etag) and new.link.digest is not None

    def _read_link(self, index: int) -> VersionLink | None:
        head = self._read_head(self.versions[index])
        return None if head is None else head.link

    def _download_page(self, key: str, page: Page) -> tuple[HeadEntry, ...] | None:
        """Any version with the page's SHA-256 will do."""
        for version in list_history(self._reader, key):
            if not version.marker:
                with suppress(*UNREADABLE):
                    return parse_page(read_version(self._reader, version), page, key)
        return None
