"""The lifecycle of the tierer, the child process that accesses the bucket, in all modes. Event loop thread only.

The process itself handles only `configure`, `reconfigure`, `ping` and `stop`. On `configure`, it calls the function of
its mode, which builds the components and registers their handlers. The process exits as soon as the broker's socket
closes. That is safe during an upload, because the catalog records the objects that the upload may have left behind.
"""

import asyncio
import fcntl
import logging
import os
import sys
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import AsyncExitStack
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any

from tierd.base.clock import Clock, SystemClock
from tierd.base.errors import TierdError
from tierd.base.files import Disk
from tierd.base.log_output import OUTAGE_LOG_FILTER
from tierd.config.state_files import CATALOG, TIERER_LOCK, USAGE
from tierd.config.units import show_ms
from tierd.config.validation import Protection
from tierd.daemon.tierer import messages as m
from tierd.ipc.child_main import Fatal, run_child
from tierd.ipc.rpc import RpcPeer
from tierd.reader.catalog.catalog import Catalog
from tierd.remote.format.segment.keyring import KeyRing
from tierd.remote.stores.factory import Bucket, create_limits, open_store, update_limits
from tierd.remote.stores.http.retry import describe_endpoint
from tierd.remote.wrappers.availability import MonitoredStore
from tierd.remote.wrappers.read_only import ReadOnlyStore
from tierd.storage.fs.database import DatabaseDamaged, quarantine_database
from tierd.storage.fs.posix_disk import PosixDisk
from tierd.tiering.context.bucket_usage import UsageRow, UsageTracker, sum_by_operation
from tierd.tiering.failures import OutageDetector
from tierd.tiering.fetch.extents import ReaderOptions
from tierd.tiering.interface.options import TiererOptions

log = logging.getLogger(__name__)

Mode = Callable[["TiererProcess", TiererOptions], Awaitable[None]]

_SWITCH_INTERVAL_S = 0.001
"""A consumer's read takes the GIL dozens of times, and each time may wait this long for a thread that validates."""


class TiererProcess:
    """Hosts the components of one mode, which register their handlers and hooks with it."""

    def __init__(self, rpc: RpcPeer, mode: Mode, clock: Clock, disk: Disk, fatal: Fatal) -> None:
        self.rpc = rpc
        self.clock = clock
        self.disk = disk
        self.fatal = fatal
        self.stopping = False
        self.health_hooks: list[Callable[[m.Health], m.Health]] = []
        """Each hook adds its component's fields to the reply to `ping`."""
        self.reconfigure_hooks: list[Callable[[TiererOptions], None]] = []
        self.cleanup = AsyncExitStack()
        """Unwound on `stop`, after all background tasks have ended."""
        self.tasks: list[asyncio.Task[None]] = []
        """Background tasks, which are cancelled on `stop`."""
        self._mode = mode
        self._reconfigured: TiererOptions | None = None
        rpc.register(
            m.configure.handled_by(self._configure),
            m.reconfigure.handled_by(self._reconfigure),
            m.ping.handled_by(self._get_health),
            m.stop.handled_by(self._stop),
        )

    async def open_resources(self, options: TiererOptions, ring: KeyRing, *, read_only: bool = False) -> Resources:
        """Lock the state directory, open the catalog and the bucket, and register the bucket's handlers and hooks.

        Raises TierdError or OSError.
        """
        remote, clock = options.remote, self.clock
        assert remote.url is not None
        await _take_lock(options.state_dir / TIERER_LOCK, options.lock_wait_ms, clock)
        catalog = open_catalog(options.state_dir / CATALOG)
        usage = UsageTracker(options.state_dir / USAGE, clock, remote.url)
        limits = create_limits(remote, clock)
        plain = open_store(
            remote.url, remote, disk=self.disk, clock=clock, meter=usage.meter, limits=limits, as_of_ms=options.as_of_ms
        )
        catalog.use_prefix(plain.keys)
        endpoint = getattr(plain.store, "endpoint_url", None)  # importing the classes that have one is slow
        outages = OutageDetector(remote.url if endpoint is None else describe_endpoint(endpoint), clock)
        store = MonitoredStore(ReadOnlyStore(plain.store) if read_only else plain.store, clock, outages)
        bucket, calls = replace(plain, store=store, ring=ring, limits=limits), store.calls
        limits.wait_listeners.append(calls.record_activity)
        OUTAGE_LOG_FILTER.is_outage = lambda: outages.is_active

        async def get_usage(month: str | None, *, since_start: bool, by_topic: bool) -> tuple[UsageRow, ...]:
            rows = tuple(usage.since_start()) if since_start else await usage.rows(month)
            return rows if by_topic else sum_by_operation(rows)

        from tierd.tiering.snapshots.kafka_series import read_protection

        async def get_protection(*, includes_owner: bool, must_decide: bool) -> Protection:
            read = partial(read_protection, bucket, includes_owner=includes_owner, must_decide=must_decide)
            return await bucket.transfers.run(read)

        def add_health(health: m.Health) -> m.Health:
            return replace(
                health,
                bucket_unresponsive_ms=calls.silent_ms,
                oldest_call_ms=calls.oldest_ms,
                outage=outages.current(calls.silent_ms),
                latencies=usage.meter.latencies.snapshot(),
            )

        self.rpc.register(m.get_usage.handled_by(get_usage))
        self.rpc.register(m.read_protection.handled_by(get_protection))
        self.rpc.register(m.get_bucket_time.handled_by(bucket.independent_time_ms))
        self.health_hooks.append(add_health)
        self.reconfigure_hooks.append(lambda changed: update_limits(limits, changed.remote))
        self.cleanup.push_async_callback(usage.close)
        return Resources(catalog, store, bucket, outages)

    def spawn(self, work: Coroutine[Any, Any, None]) -> None:
        """Run *work* until `stop`. If it raises an exception, the process exits."""
        self.tasks.append(task := asyncio.create_task(work))
        task.add_done_callback(self.exit_if_failed)

    def exit_if_failed(self, task: asyncio.Task[None]) -> None:
        if not task.cancelled() and (error := task.exception()) is not None:
            self.fatal(error)

    async def _configure(self, options: TiererOptions) -> None:
        await self._mode(self, options)
        if self._reconfigured is not None:  # it has arrived before all hooks were registered
            self._reconfigure(self._reconfigured)

    def _reconfigure(self, options: TiererOptions) -> None:
        self._reconfigured = options
        for hook in self.reconfigure_hooks:
            hook(options)

    def _get_health(self) -> m.Health:
        health = m.Health()
        for hook in self.health_hooks:
            health = hook(health)
        return health

    async def _stop(self) -> None:
        self.stopping = True
        self.rpc.stop_serving()
        for task in self.tasks:
            task.cancel()
        await asyncio.gather(*self.tasks, return_exceptions=True)
        await self.cleanup.aclose()


def main(fd: int, mode: Mode) -> None:
    sys.setswitchinterval(_SWITCH_INTERVAL_S)
    run_child("the tierer", fd, lambda rpc, fatal: TiererProcess(rpc, mode, SystemClock(), PosixDisk(), fatal))


# --- Opens what the process that accesses the bucket needs in every mode: its lock, its databases and the bucket.
_LOCK_RETRY_S = 0.1


@dataclass(frozen=True, slots=True)
class Resources:
    catalog: Catalog
    store: MonitoredStore
    bucket: Bucket
    """Wraps `store`."""
    outages: OutageDetector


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


def reader_options(options: TiererOptions, *, skip_gaps: bool) -> ReaderOptions:
    remote = options.remote
    return ReaderOptions(
        first_bytes=remote.first_range_bytes,
        range_bytes=remote.range_bytes,
        read_ahead=remote.read_ahead,
        cache_bytes=remote.cache_bytes,
        threads=remote.read_limit,
        skip_gaps=skip_gaps,
    )
