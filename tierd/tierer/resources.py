"""Opens what the process that accesses the bucket needs in every mode: its lock, its databases and the bucket."""

import asyncio
import fcntl
import logging
import os
from dataclasses import dataclass, replace
from pathlib import Path

from tierd.archive.catalog.catalog import Catalog
from tierd.base.clock import Clock
from tierd.base.disk import Disk
from tierd.base.errors import TierdError
from tierd.config.state_files import CATALOG, TIERER_LOCK, USAGE
from tierd.config.units import show_ms
from tierd.remote.http.endpoint_notice import describe_endpoint
from tierd.remote.segment.keyring import KeyRing
from tierd.remote.store_factory import Bucket, create_limits, open_store
from tierd.remote.wrappers.availability import MonitoredStore
from tierd.remote.wrappers.rate_limits import RateLimits
from tierd.remote.wrappers.read_only import ReadOnlyStore
from tierd.storage.fs.database import DatabaseDamaged, quarantine_database
from tierd.tiering.core.bucket_usage import UsageTracker
from tierd.tiering.core.outage_detector import OutageDetector
from tierd.tiering.model.options import TiererOptions
from tierd.tiering.remote_reads.options import ReaderOptions

log = logging.getLogger(__name__)

_LOCK_RETRY_S = 0.1


@dataclass(frozen=True, slots=True)
class Resources:
    catalog: Catalog
    usage: UsageTracker
    store: MonitoredStore
    bucket: Bucket
    """Wraps `store`."""
    limits: RateLimits
    """The rate limits of `store`."""
    outages: OutageDetector


async def open_resources(
    options: TiererOptions, ring: KeyRing, clock: Clock, disk: Disk, *, read_only: bool
) -> Resources:
    """Lock the state directory and open everything. Raises TierdError or OSError."""
    remote, state_dir = options.remote, options.state_dir
    assert remote.url is not None
    await _take_lock(state_dir / TIERER_LOCK, options.lock_wait_ms, clock)
    catalog = open_catalog(state_dir / CATALOG)
    usage = UsageTracker.start(state_dir / USAGE, clock, remote.url)
    limits = create_limits(remote, clock)
    plain = open_store(
        remote.url, remote, disk=disk, clock=clock, meter=usage.meter, limits=limits, as_of_ms=options.as_of_ms
    )
    catalog.use_prefix(plain.keys)
    endpoint = getattr(plain.store, "endpoint_url", None)  # importing the classes that have one is slow
    outages = OutageDetector(remote.url if endpoint is None else describe_endpoint(endpoint), clock)
    store = MonitoredStore(ReadOnlyStore(plain.store) if read_only else plain.store, clock, outages)
    limits.told.append(store.calls.went_on)
    return Resources(catalog, usage, store, replace(plain, store=store, ring=ring, limits=limits), limits, outages)


def open_catalog(path: Path) -> Catalog:
    """Open a catalog. A corrupt one is renamed and replaced, because it is only a cache of the bucket."""
    try:
        return Catalog.open(path)
    except DatabaseDamaged as error:
        quarantined = quarantine_database(path)
        log.error("the catalog is corrupt; rebuilding it from the bucket", extra={"why": error, "kept": quarantined})
        return Catalog.open(path)


async def _take_lock(path: Path, wait_ms: int, clock: Clock) -> None:
    """Lock *path* until the process exits, waiting up to *wait_ms* for a previous tierer to release it."""
    path.parent.mkdir(0o700, parents=True, exist_ok=True)
    fd = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
    started_ms = clock.monotonic_ms()
    while True:
        try:
            fcntl.lockf(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except OSError as error:
            if clock.monotonic_ms() - started_ms > wait_ms:
                os.close(fd)
                raise TierdError(
                    f"cannot lock {path}: another tierer still holds it after {show_ms(wait_ms)} ({error});"
                    " if this persists, stop that process"
                ) from error
        else:
            return
        await asyncio.sleep(_LOCK_RETRY_S)


def reader_options(options: TiererOptions, *, skip_gaps: bool = False) -> ReaderOptions:
    remote = options.remote
    return ReaderOptions(
        first_bytes=remote.first_range_bytes,
        range_bytes=remote.range_bytes,
        read_ahead=remote.read_ahead,
        cache_bytes=remote.cache_bytes,
        threads=remote.read_limit,
        skip_gaps=skip_gaps,
    )
