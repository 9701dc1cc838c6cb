"""Object versions, and objects in archive storage classes."""

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from enum import StrEnum
from typing import Protocol, runtime_checkable

from tierd.remote.errors import ObjectArchived, RequestRefused
from tierd.remote.features.server import backend_of
from tierd.remote.object_keys import ObjectKind
from tierd.remote.store import DeleteOutcome, ObjectInfo, ObjectStore

# --- Object versions, which a versioned bucket keeps of overwritten and deleted objects.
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


# --- Objects in archive storage classes (Glacier), which must be restored ("thawed") before they can be read.
AZURE_ARCHIVE = "Archive"
"""Azure's only offline access tier."""


class GlacierState(StrEnum):
    """Whether an object is readable, needs a restore, or is being restored."""

    READABLE = "readable"
    FROZEN = "frozen"
    UNDER_WAY = "under way"


@dataclass(frozen=True, slots=True, kw_only=True)
class ColdObject:
    """A listed object whose storage class may require a restore."""

    key: str
    size: int
    storage_class: str


@dataclass(frozen=True, slots=True)
class GlacierStatus:
    state: GlacierState
    storage_class: str
    deep_tier: bool = False
    """It is in the Deep Archive Access tier of Intelligent-Tiering."""
    is_copy: bool = False
    """It is readable only until its restored copy expires."""
    expires_ms: int | None = None
    """When that happens, if the server has said so."""

    def may_have_expired(self, now_ms: int | None) -> bool:
        """A server may still describe a copy that it no longer serves. *now_ms* is its time, if that is known."""
        is_current = self.expires_ms is not None and now_ms is not None and self.expires_ms > now_ms
        return self.is_copy and not is_current


@runtime_checkable
class GlacierStore(Protocol):
    """A store that has archive storage classes."""

    def list_cold(self, prefix: str) -> Iterator[ColdObject]:
        """Yield the objects in such classes or in unknown ones, whether restored or not. Raise RemoteUnavailable."""

    def thawing(self, key: str) -> GlacierStatus:
        """Return the object's restore status. Raise NotFound or RemoteUnavailable."""

    def thaw(self, key: str, storage_class: str, days: int, tier: str) -> None:
        """Request a readable copy that is kept for *days*. A restore that is already in progress is not an error.

        For an existing copy, this sets a new expiry, even an earlier one.
        Raise NotFound, RequestRefused or RemoteUnavailable.
        """


def as_glacier_store(store: ObjectStore) -> GlacierStore | None:
    """Return the backend of *store* if it has archive storage classes, otherwise None."""
    plain = backend_of(store, for_writing=True)
    return plain if isinstance(plain, GlacierStore) else None


def probe_state(read_first_byte: Callable[[], object]) -> GlacierState:
    """Find out whether an object is frozen, if its headers do not show it. Raise NotFound or RemoteUnavailable."""
    try:
        read_first_byte()
    except ObjectArchived:
        return GlacierState.FROZEN
    except RequestRefused as error:
        if error.code != "InvalidRange":  # the object is empty
            raise
    return GlacierState.READABLE


def advise_on_frozen(key: str) -> str:
    """Return the remedy for an object that cannot be read in its storage class."""
    if key.endswith((ObjectKind.LOG, ObjectKind.INDEXES)):
        return "it is frozen, and must be requested with --thaw"
    return "metadata is frozen: correct the lifecycle rule, and use --thaw (for a daemon, `tierd verify --thaw`)"
