"""What a tierer's process opens before it can answer anything: its lock, catalog, book of usage, and the bucket."""

import asyncio
import fcntl
import logging
import os
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

from tierd.base.clock import Clock
from tierd.base.disk import Disk
from tierd.base.errors import StartRefused
from tierd.config.state_files import CATALOG, TIERER_LOCK, USAGE
from tierd.remote.keyring import KeyRing
from tierd.remote.limits import Limits
from tierd.remote.open import Bucket, limits_of, open_store
from tierd.remote.store import ObjectStore
from tierd.remote.watched import WatchedStore
from tierd.storage.database import DatabaseDamaged, set_aside
from tierd.tiering.catalog import Catalog
from tierd.tiering.options import TiererOptions
from tierd.tiering.reader import ReaderOptions
from tierd.tiering.usage import Usage

log = logging.getLogger(__name__)

_LOCK_LOOK_S = 0.1


@dataclass(frozen=True, slots=True)
class Equipment:
    lock_fd: int
    """Open, and so held, for as long as the process lives."""
    catalog: Catalog
    usage: Usage
    store: WatchedStore
    bucket: Bucket
    """Of that store."""
    limits: Limits
    """And how fast that may be used."""


async def equip(
    options: TiererOptions,
    ring: KeyRing,
    clock: Clock,
    disk: Disk,
    around: Callable[[ObjectStore], ObjectStore] = lambda store: store,
) -> Equipment:
    """*around* wraps the bucket's store. Raises StartRefused, DiskFull, OSError."""
    remote, state_dir = options.remote, options.state_dir
    assert remote.url is not None
    lock_fd = await take_lock(state_dir / TIERER_LOCK, options.lock_wait_ms, clock)
    catalog = open_catalog(state_dir / CATALOG)
    usage = Usage.begin(state_dir / USAGE, clock, remote.url)
    limits = limits_of(remote, clock)
    plain = open_store(remote.url, remote, disk=disk, clock=clock, meter=usage.meter, limits=limits)
    catalog.use_prefix(plain.keys)
    store = WatchedStore(around(plain.store), clock)
    limits.told.append(store.calls.went_on)
    return Equipment(lock_fd, catalog, usage, store, Bucket(store, plain.keys, plain.url, ring, limits), limits)


def open_catalog(path: Path) -> Catalog:
    """The catalog is a cache of the bucket: a damaged one is kept beside itself, and made again."""
    try:
        return Catalog.open(path)
    except DatabaseDamaged as error:
        kept = set_aside(path)
        log.error("the catalog is damaged; it is made again from the bucket", extra={"why": error, "kept": kept})
        return Catalog.open(path)


async def take_lock(path: Path, wait_ms: int, clock: Clock) -> int:
    """The lock of this state directory, waiting for an older tierer to end. Raises StartRefused after *wait_ms*."""
    path.parent.mkdir(parents=True, exist_ok=True)
    fd = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
    begun_ms = clock.monotonic_ms()
    while True:
        try:
            fcntl.lockf(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except OSError as error:
            if clock.monotonic_ms() - begun_ms > wait_ms:
                os.close(fd)
                raise StartRefused(f"{path}: another tierer has it since more than {wait_ms} ms: {error}") from error
        else:
            return fd
        await asyncio.sleep(_LOCK_LOOK_S)


def reader_options(options: TiererOptions) -> ReaderOptions:
    remote = options.remote
    return ReaderOptions(
        first_bytes=remote.first_range_bytes,
        range_bytes=remote.range_bytes,
        read_ahead=remote.read_ahead,
        cache_bytes=remote.cache_bytes,
        memory_bytes=remote.memory_bytes,
        threads=remote.read_threads,
    )
