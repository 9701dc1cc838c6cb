"""What each kind of object store and each server can do, including its storage classes and its data protection."""

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from enum import Enum, auto
from typing import Final, Protocol, cast, runtime_checkable

from tierd.base.text import counted
from tierd.config.bucket import AWS_STORAGE_CLASSES, MAY_NEED_RESTORE
from tierd.remote.features.not_checked import NotChecked, unknown_storage_class
from tierd.remote.store import ObjectStore
from tierd.remote.wrappers.availability import MonitoredStore
from tierd.remote.wrappers.metering import MeteredStore
from tierd.remote.wrappers.read_only import ReadOnlyStore


# --- The server behind a store, where its behavior shows in no single response.
class ServerKind(Enum):
    AWS = auto()
    AZURE = auto()
    GOOGLE = auto()
    MINIO = auto()
    OTHER = auto()


class ServerStore(Protocol):
    """A store on a server. Both properties are known after its first successful response."""

    @property
    def server_kind(self) -> ServerKind: ...

    @property
    def shares_host_clock(self) -> bool:
        """See `ServerClock.is_shared`."""


def as_server_store(store: ObjectStore) -> ServerStore | None:
    """The clock guard calls this often, and `isinstance` with a protocol is slow."""
    plain = backend_of(store)
    return cast(ServerStore, plain) if hasattr(plain, "server_kind") else None


def identify_s3_server(host: str, headers: Mapping[str, str]) -> ServerKind:
    """Identify the kind of S3 server. *headers* are those of a response from *host*, with lowercase names."""
    if "x-guploader-uploadid" in headers or host.endswith(".googleapis.com"):
        return ServerKind.GOOGLE
    product = headers.get("server", "")
    if product.startswith("MinIO"):
        return ServerKind.MINIO
    return ServerKind.AWS if product == "AmazonS3" else ServerKind.OTHER


# --- What tierd knows about each provider's storage classes. Azure calls them access tiers.
AZURE_ONLINE_TIERS = frozenset({"Hot", "Cool", "Cold", "Smart", "Premium"})
MIN_BILLED_DAYS = {
    **dict.fromkeys(("STANDARD_IA", "ONEZONE_IA", "Cool", "NEARLINE"), 30),
    **dict.fromkeys(("GLACIER_IR", "GLACIER", "Cold", "COLDLINE"), 90),
    **dict.fromkeys(("DEEP_ARCHIVE", "Archive"), 180),
    "ARCHIVE": 365,
}
"""An object in these storage classes is billed for this long, even if it is deleted earlier."""

_S3_CLASSES = frozenset({*AWS_STORAGE_CLASSES, "REDUCED_REDUNDANCY", "OUTPOSTS"})
_GOOGLE_CLASSES = frozenset(
    {"STANDARD", "NEARLINE", "COLDLINE", "ARCHIVE", "MULTI_REGIONAL", "REGIONAL", "DURABLE_REDUCED_AVAILABILITY"}
)
"""All are readable at once. Other providers use some of these names for classes that are not."""
_CLASSES_BY_SERVER = {
    ServerKind.AZURE: AZURE_ONLINE_TIERS | {"Archive"},
    ServerKind.GOOGLE: _GOOGLE_CLASSES,
}


def is_documented_class(name: str, server: ServerKind) -> bool:
    return name in _CLASSES_BY_SERVER.get(server, _S3_CLASSES)


def may_be_frozen_in_s3(name: str, server: ServerKind) -> bool:
    return name in MAY_NEED_RESTORE or not is_documented_class(name, server)


def find_unknown_classes(names: Iterable[str], server: ServerKind) -> list[NotChecked]:
    if server is ServerKind.MINIO:  # any other name is that of a remote tier, which the operator has defined
        return []
    return [unknown_storage_class(name) for name in sorted(set(names)) if not is_documented_class(name, server)]


# --- Data protection that tierd can report but not undo: Azure's soft delete, blob versioning and immutability.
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


# --- What each kind of object store can do, and how to reach the store below its wrappers.
@dataclass(frozen=True, slots=True, kw_only=True)
class BackendDescription:
    """What one kind of store can do. The defaults are cautious, so that an unknown backend skips no safety check."""

    has_server_clock: bool = True
    """The store's time is independent of this host's clock, so deletes wait until the two agree."""
    needs_probe: bool = True
    """Servers differ, so support for conditional writes and checksums is tested before it is relied on."""
    may_be_unmounted: bool = True
    """An empty listing can mean that a file system is not mounted."""
    has_readable_versions: bool = False
    """If the bucket keeps old versions, tierd can read them."""
    thaws_in_place: bool = False
    """Thawing changes the object's storage class, instead of making a temporary copy."""


_LOCAL: Final = BackendDescription(has_server_clock=False, needs_probe=False)
_BY_SCHEME: Final = {
    "az": BackendDescription(needs_probe=False, may_be_unmounted=False, thaws_in_place=True),
    "file": _LOCAL,
    "memory": _LOCAL,
    "s3": BackendDescription(may_be_unmounted=False, has_readable_versions=True),
}


class DirectoryStore:
    """The base of a store whose objects are files, so that no server has recorded their times."""


def describe_backend(url: str) -> BackendDescription:
    return _BY_SCHEME.get(url.partition(":")[0], BackendDescription())


def backend_of(store: ObjectStore, *, for_writing: bool = False) -> ObjectStore:
    """Return the store below all wrappers. *for_writing* stops at a read-only wrapper, so that it is not bypassed."""
    while isinstance(store, MonitoredStore | MeteredStore) or (isinstance(store, ReadOnlyStore) and not for_writing):
        store = store.plain
    return store
