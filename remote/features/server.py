"""The server behind a store, where its behavior shows in no single response."""

from collections.abc import Mapping
from enum import Enum, auto
from typing import Protocol, cast

from tierd.remote.backends import backend_of
from tierd.remote.store import ObjectStore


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
