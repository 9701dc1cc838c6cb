"""Object versions, which a versioned bucket keeps of overwritten and deleted objects."""

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from typing import Protocol, runtime_checkable

from tierd.remote.backends import backend_of
from tierd.remote.features.glacier import GlacierStatus
from tierd.remote.store import DeleteOutcome, ObjectInfo, ObjectStore

NULL_VERSION = "null"
"""The id of a version that was written while versioning was off or suspended. The next such write destroys it."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ObjectVersion:
    """One version of an object, or a delete marker."""

    key: str
    version_id: str
    size: int
    """In bytes; 0 for a delete marker."""
    modified_ms: int
    marker: bool
    current: bool
    etag: str = ""
    """Empty for a delete marker, and if it is unknown."""
    storage_class: str = "STANDARD"


@runtime_checkable
class VersionedStore(Protocol):
    """A store that supports bucket versioning."""

    def keeps_versions(self) -> bool:
        """Return whether versioning is or was enabled. Raise RemoteUnavailable or RequestRefused."""

    def list_versions(self, prefix: str) -> Iterator[tuple[ObjectVersion, ...]]:
        """Yield the versions of each key, newest first. Any listing of versions may raise VersionsUnreadable."""

    def delete_versions(self, targets: Sequence[tuple[str, str]]) -> tuple[DeleteOutcome, ...]:
        """Permanently delete each (key, version id). Return one outcome per target, in order."""


@runtime_checkable
class VersionReader(Protocol):
    """The read requests of a store that supports versioning.

    The reads are those of `ObjectStore`. They raise NotFound if the version *version_id* no longer exists.
    """

    def keeps_versions(self) -> bool:
        """See `VersionedStore`."""

    def list_versions(self, prefix: str) -> Iterator[tuple[ObjectVersion, ...]]:
        """See `VersionedStore`."""

    def iter_versions(
        self, prefix: str, start_after: str | None = None, *, first_page: int | None = None
    ) -> Iterator[ObjectVersion]:
        """Yield all versions of the keys after *start_after*, by key and then newest first, in constant memory.

        *first_page* limits the size of the first response, for a caller that may stop early.
        """

    def list_version_folders(self, prefix: str) -> Iterator[str]:
        """Like `ObjectStore.list_folders`, but include the folders that hold only old versions or delete markers."""

    def get(
        self,
        key: str,
        start: int | None = None,
        stop: int | None = None,
        *,
        if_match: str | None = None,
        version_id: str | None = None,
    ) -> bytes: ...

    def pieces[T](
        self,
        key: str,
        start: int,
        stop: int,
        use: Callable[[Iterator[bytes]], T],
        *,
        if_match: str | None = None,
        version_id: str | None = None,
    ) -> T: ...

    def get_with_info(self, key: str, *, version_id: str | None = None) -> tuple[ObjectInfo, bytes]: ...

    def head(self, key: str, *, version_id: str | None = None) -> ObjectInfo: ...

    def now_ms(self) -> int | None: ...

    def close(self) -> None: ...


@runtime_checkable
class VersionThawer(Protocol):
    """A `GlacierStore` that can restore any version of an object."""

    def thawing(self, key: str, *, version_id: str | None = None) -> GlacierStatus: ...

    def thaw(self, key: str, storage_class: str, days: int, tier: str, *, version_id: str | None = None) -> None: ...


def as_version_reader(store: ObjectStore) -> VersionReader | None:
    """Return the reader of all versions below *store*, which may be read-only or an `AsOfStore`, or None."""
    plain = backend_of(store)
    reader = getattr(plain, "version_reader", plain)
    return reader if isinstance(reader, VersionReader) else None


def as_versioned_store(store: ObjectStore) -> VersionedStore | None:
    """Return the backend of *store* if it supports versioning, otherwise None."""
    plain = backend_of(store, for_writing=True)
    return plain if isinstance(plain, VersionedStore) else None
