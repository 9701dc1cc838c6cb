"""Object versions, which a versioned bucket keeps of overwritten and deleted objects."""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Protocol, runtime_checkable

from tierd.remote.backends import backend_of
from tierd.remote.store import DeleteOutcome, ObjectStore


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


@runtime_checkable
class VersionedStore(Protocol):
    """A store that supports bucket versioning."""

    def keeps_versions(self) -> bool:
        """Return whether versioning is or was enabled. Raise RemoteUnavailable or RequestRefused."""

    def list_versions(self, prefix: str) -> Iterator[tuple[ObjectVersion, ...]]:
        """Yield the versions of each key, newest first."""

    def delete_versions(self, targets: Sequence[tuple[str, str]]) -> tuple[DeleteOutcome, ...]:
        """Permanently delete each (key, version id). Return one outcome per target, in order."""


def as_versioned_store(store: ObjectStore) -> VersionedStore | None:
    """Return the backend of *store* if it supports versioning, otherwise None."""
    plain = backend_of(store, for_writing=True)
    return plain if isinstance(plain, VersionedStore) else None
