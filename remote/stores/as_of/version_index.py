"""Finds the version of each key that was current at one time."""

import threading
from collections import OrderedDict
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from itertools import chain, groupby, islice

from tierd.base.errors import CorruptFile, UsageError
from tierd.remote.errors import AccessRefused, HistoryUnavailable, NotFound, ObjectArchived, RequestRefused
from tierd.remote.features.not_checked import VersionsUnreadable
from tierd.remote.features.versioning import ObjectVersion, VersionReader
from tierd.remote.format.documents import DocumentCodec, NewerFormat
from tierd.remote.format.heads import HEAD, Head
from tierd.remote.format.version_links import VersionLink, parse_link_metadata
from tierd.remote.object_keys import Keys, ObjectKind

MAX_CACHED_VERSIONS = 60_000
"""About 40 MiB."""
MAX_STATE_VERSIONS = 10_000
"""A key with more versions is listed again when all of them are needed."""
_READ_AHEAD_KEYS = 90
_READ_AHEAD_PAGE = 200
"""The page size that covers `_READ_AHEAD_KEYS` keys with a delete marker each."""
_PEEK_PAGE = 16
_FOLDER_LOCKS = 64
_SEGMENT_SUFFIXES = tuple(ObjectKind)


@dataclass(frozen=True, slots=True)
class KeyState:
    """A key's surviving versions on both sides of the time. Each may be a delete marker."""

    key: str
    before: ObjectVersion | None = None
    """The last one that was written at or before the time."""
    after: ObjectVersion | None = None
    """The first one that was written after the time."""
    newest: tuple[ObjectVersion, ...] = ()
    """Up to MAX_STATE_VERSIONS, newest first. Empty for the objects of a segment."""

    @property
    def visible(self) -> ObjectVersion | None:
        """The version that a reader sees, or None if the key has no object."""
        return None if self.before is None or self.before.marker else self.before


def _select_state(key: str, versions: Iterator[ObjectVersion], time_ms: int) -> KeyState:
    # Finding the end of a key's versions can cost another page, which a reader of segments would not use.
    newest = () if key.endswith(_SEGMENT_SUFFIXES) else tuple(islice(versions, MAX_STATE_VERSIONS))
    after = None
    for version in chain(newest, versions):
        if version.modified_ms <= time_ms:
            return KeyState(key, version, after, newest)
        after = version
    return KeyState(key, None, after, newest)


class VersionIndex:
    """Lists the states of keys, and caches the recent ones so that a read needs no listing of its own. Thread-safe."""

    def __init__(self, reader: VersionReader, time_ms: int) -> None:
        self.reader = reader
        self.time_ms = time_ms
        self._states: OrderedDict[str, KeyState] = OrderedDict()
        self._cached_versions = 0
        self._lock = threading.Lock()
        self._folder_locks = [threading.Lock() for _ in range(_FOLDER_LOCKS)]

    def scan(self, prefix: str, start_after: str | None = None, first_page: int | None = None) -> Iterator[KeyState]:
        """Yield the state of each key that has any version, in the order of `ObjectStore.list`."""
        listed = self.reader.iter_versions(prefix, start_after, first_page=first_page)
        try:
            with naming_permission("s3:ListBucketVersions"):
                for key, versions in groupby(listed, lambda version: version.key):
                    yield self._remember(_select_state(key, versions, self.time_ms))
        except RequestRefused as error:  # readers would take it for the damage of one object
            if isinstance(error, VersionsUnreadable):
                raise UsageError(f"--as-of does not work here: {error}; omit it") from error
            raise UsageError(f"--as-of needs versioning, but the server refuses to list versions: {error}") from error

    def peek(self, prefix: str) -> Iterator[ObjectVersion]:
        """Yield the visible versions, for a caller that expects to need only the first."""
        return (state.visible for state in self.scan(prefix, first_page=_PEEK_PAGE) if state.visible is not None)

    def find(self, key: str) -> KeyState:
        """Return the key's state as of its last listing."""
        if key not in self._states and key.endswith(_SEGMENT_SUFFIXES):
            self._read_ahead(key)
        if (cached := self._states.get(key)) is not None:
            return cached
        first = next(self.scan(key), None)
        return first if first is not None and first.key == key else self._remember(KeyState(key))

    def list_all(self, state: KeyState) -> Iterable[ObjectVersion]:
        """Return all versions of a metadata object, newest first."""
        return state.newest if len(state.newest) < MAX_STATE_VERSIONS else iter_key_versions(self.reader, state.key)

    def _read_ahead(self, key: str) -> None:
        """Cache the objects of the key's segment and of those that follow. Concurrent readers share the listing."""
        folder, stem = key[: key.rfind("/") + 1], key.rpartition(".")[0]
        with self._folder_locks[hash(folder) % _FOLDER_LOCKS]:
            if key not in self._states:
                list(islice(self.scan(folder, stem, _READ_AHEAD_PAGE), _READ_AHEAD_KEYS))

    def _remember(self, state: KeyState) -> KeyState:
        with self._lock:
            if (old := self._states.get(state.key)) is not None:
                self._cached_versions -= len(old.newest) or 1
                self._states.move_to_end(state.key)
            self._states[state.key] = state
            self._cached_versions += len(state.newest) or 1
            while self._cached_versions > MAX_CACHED_VERSIONS:
                _, evicted = self._states.popitem(last=False)
                self._cached_versions -= len(evicted.newest) or 1
        return state


def iter_key_versions(reader: VersionReader, key: str) -> Iterator[ObjectVersion]:
    """Yield the versions of exactly this key, newest first."""
    return (version for version in reader.iter_versions(key) if version.key == key)


# --- Reads single versions of metadata objects, any of which another client may have written.
READ_PERMISSION = "s3:GetObjectVersion"


@contextmanager
def naming_permission(permission: str) -> Iterator[None]:
    """Add the permission to a denial. A reader of the current objects does not need it, so policies often lack it."""
    try:
        yield
    except AccessRefused as error:
        if error.denied:
            error.args = (f"{error}; reading old versions needs the permission {permission}",)
        raise


def read_document[T](
    reader: VersionReader, codec: DocumentCodec[T], version: ObjectVersion
) -> tuple[T | None, VersionLink | None]:
    """Return the document and the link in its user metadata. Both are None if the version is no such document.

    Raise HistoryUnavailable if it may be one but cannot be read now, because skipping it could reveal erased records.
    """
    if version.marker:
        return None, None
    try:
        with naming_permission(READ_PERMISSION):
            info, raw = reader.get_with_info(version.key, version_id=version.version_id)
        return codec.parse(raw, version.key), parse_link_metadata(info.metadata)
    except ObjectArchived as error:
        raise HistoryUnavailable(
            f"{version.key}: version {version.version_id!r} is in an archive storage class; restore it with"
            " `aws s3api restore-object --version-id`, and exclude tierd's metadata from the lifecycle rule"
        ) from error
    except NewerFormat as error:
        raise HistoryUnavailable(f"{version.key}: version {version.version_id!r}: {error.reason}") from error
    except NotFound, CorruptFile, RequestRefused:  # with SSE-C, the server refuses a version without that key
        return None, None


def read_head_version(reader: VersionReader, version: ObjectVersion) -> Head | None:
    """Like `read_document`, without the head's pages. The head of another partition counts as none."""
    head, _ = read_document(reader, HEAD, version)
    is_in_place = head is not None and version.key.endswith(Keys().head(head.topic, head.topic_id, head.partition))
    return head if is_in_place else None
