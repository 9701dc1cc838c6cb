"""Data protection that tierd can report but not undo: Azure's soft delete, blob versioning and immutability."""

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Protocol, runtime_checkable

from tierd.base.text import counted
from tierd.remote.backends import backend_of
from tierd.remote.store import ObjectStore


@dataclass(frozen=True, slots=True, kw_only=True)
class Protection:
    """The features that keep deleted objects or refuse deletes. A field is None if it could not be determined."""

    soft_delete_days: int | None
    """0 if soft delete is off."""
    versioning: bool | None
    immutability: bool | None

    def describe(self) -> dict[str, str | None]:
        """Return the effect of each feature by its name: "" if it is off, and None if that is unknown."""
        days = counted(self.soft_delete_days or 0, "day")
        effects = {
            "soft delete": (self.soft_delete_days, f"soft delete keeps deleted blobs restorable for {days}"),
            "versioning": (self.versioning, "versioning keeps deleted and replaced blobs as previous versions"),
            "immutability": (self.immutability, "an immutability policy or a legal hold can refuse deletes"),
        }
        return {name: None if state is None else text * bool(state) for name, (state, text) in effects.items()}


@runtime_checkable
class ProtectedStore(Protocol):
    def read_protection(self, prefix: str) -> Protection:
        """Versioning is inferred from the first objects under *prefix*. Raise RemoteUnavailable."""

    def list_retained(self, prefix: str) -> Iterator[str]:
        """Yield the key of each soft-deleted object or snapshot, and of each previous version."""


def as_protected_store(store: ObjectStore) -> ProtectedStore | None:
    plain = backend_of(store)
    return plain if isinstance(plain, ProtectedStore) else None
