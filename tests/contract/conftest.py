"""The stores that the contract tests run against."""

import itertools
from collections.abc import Iterator
from pathlib import Path

import pytest

from kit.fakes.clock import FakeClock
from kit.fakes.memory_store import MemoryStore
from kit.servers import azurite, ceph, seaweedfs
from kit.servers.minio import S3Server
from tierd.base.clock import SystemClock
from tierd.remote.store import ObjectStore
from tierd.remote.stores.file.store import FileStore
from tierd.remote.stores.s3.capabilities import S3Features
from tierd.remote.stores.s3.capability_probe import probe
from tierd.remote.stores.s3.store import S3Store
from tierd.storage.fs.posix_disk import PosixDisk

_NUMBER = itertools.count(1)
_FEATURES: dict[str, S3Features] = {}


def s3_store(endpoint: str, key: str = seaweedfs.ACCESS_KEY, secret: str = seaweedfs.SECRET_KEY) -> S3Store:
    """Return a store for a new, empty bucket."""
    options = seaweedfs.options(endpoint, access_key_id=key, secret_access_key=secret)
    store = S3Store(f"contract-{next(_NUMBER)}", options, clock=SystemClock())
    store.client.create_bucket(Bucket=store.bucket)
    return store


@pytest.fixture(scope="session")
def ceph_server() -> Iterator[S3Server]:
    if not ceph.is_installed():
        pytest.skip("needs Ceph (radosgw, ceph-mon, ceph-osd)")
    with ceph.running() as server:
        yield server


SERVERS = [
    *(pytest.param(name, marks=pytest.mark.s3) for name in ("weed", "minio", "old_minio")),
    pytest.param("ceph", marks=[pytest.mark.s3, pytest.mark.full, pytest.mark.extra]),
]


@pytest.fixture(params=["memory", "file", "moto", *SERVERS, pytest.param("azurite", marks=pytest.mark.azure)])
def store(request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[ObjectStore]:
    """An empty store. An S3 store has the features that the probe selected for its server."""
    backend: ObjectStore
    if request.param == "memory":
        backend = MemoryStore(FakeClock())
    elif request.param == "file":
        backend = FileStore(tmp_path / "bucket", disk=PosixDisk(), clock=SystemClock())
    elif request.param == "azurite":
        server = request.getfixturevalue("azurite_server")
        monkeypatch.setenv("AZURE_STORAGE_CONNECTION_STRING", server.connection_string)
        monkeypatch.setattr("tierd.remote.stores.azure.store._PAGE_ENTRIES", 50)
        backend = azurite.open_container(server.create_container())
    else:
        server = request.getfixturevalue("moto_endpoint" if request.param == "moto" else f"{request.param}_server")
        backend = s3_store(server if request.param == "moto" else server.endpoint)
        if request.param not in _FEATURES:
            probe(backend, "probe/")
        backend.features = _FEATURES.setdefault(request.param, backend.features)
    yield backend
    backend.close()
