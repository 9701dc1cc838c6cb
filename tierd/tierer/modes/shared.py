"""The steps that several modes share to assemble the tierer."""

import asyncio
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING

from tierd.archive.catalog.catalog import Catalog
from tierd.archive.inventory.recovery_reader import RecoveryReader
from tierd.base.ids import PartitionId
from tierd.config.state_files import CACHE
from tierd.remote.metadata.node_reports import NodeReport
from tierd.remote.status.views import ArchivedTopic
from tierd.remote.store_factory import Bucket
from tierd.status.recovery_point import RecoveryStatus
from tierd.tierer import messages as m
from tierd.tierer.process import TiererProcess
from tierd.tierer.recovery_handler import RecoveryHandler
from tierd.tierer.resources import Resources, reader_options
from tierd.tiering.model.options import TiererOptions
from tierd.tiering.remote_reads.remote_reader import RemoteReader

if TYPE_CHECKING:
    from tierd.tiering.engine.base_tierer import BaseTierer
    from tierd.tiering.erase.own_eraser import OwnEraser
    from tierd.watch.commands.eraser import WatchEraser

GapPredicate = Callable[[PartitionId, int, int], bool]
"""Returns whether reads may skip the offsets [start, stop) of a partition, which no segment has."""


def connect_outages(resources: Resources, tierer: BaseTierer) -> None:
    tierer.context.outages = resources.outages
    call_after_outages(resources, tierer.retry_after_outage)


def call_after_outages(resources: Resources, callback: Callable[[], None]) -> None:
    resources.outages.listeners.append(partial(asyncio.get_running_loop().call_soon_threadsafe, callback))


def register_erase_handlers(process: TiererProcess, eraser: OwnEraser | WatchEraser) -> None:
    process.rpc.register(
        m.RecordErasure.handled_by(lambda request, _: eraser.record(request.erasure)),
        m.EraseObjects.handled_by(lambda request, call: eraser.erase(request.erasure, call.send_progress)),
    )


def serve_recovery_status(
    process: TiererProcess,
    options: TiererOptions,
    bucket: Bucket,
    catalog: Catalog,
    *,
    list_scanned: Callable[[], Sequence[ArchivedTopic]],
    describe_own: Callable[[], NodeReport | None] = lambda: None,
) -> None:
    """Register the handler that reports the recovery status, and start its periodic reads.

    *describe_own* returns the stored node report, if this process is the only one that writes the bucket.
    """
    reader = RecoveryReader(bucket, catalog, process.clock)

    async def read() -> RecoveryStatus:
        return await bucket.transfers.run(partial(reader.read, list_scanned()))

    async def advance(status: RecoveryStatus) -> RecoveryStatus:
        report = describe_own()
        return status if report is None else await asyncio.to_thread(reader.advance, status, report)

    handler = RecoveryHandler(read, process.clock, advance)
    process.cleanup.callback(handler.close)
    process.rpc.register(m.GetRecoveryStatus.handled_by(handler.get))
    if options.has_source:  # the bucket of archive mode may have ended long ago
        process.health_hooks.append(lambda health: replace(health, recovery_problem=handler.problem))
        process.spawn(handler.run())


def open_reader(
    process: TiererProcess,
    options: TiererOptions,
    bucket: Bucket,
    catalog: Catalog,
    is_skippable_gap: GapPredicate,
    *,
    skip_gaps: bool,
) -> RemoteReader:
    """Create the remote reader, and have the process close it at shutdown.

    The caller must then push a cleanup that closes the store, because closing the reader waits for its requests.
    """
    cache, read_options = options.state_dir / CACHE, reader_options(options, skip_gaps=skip_gaps)
    reader = RemoteReader(
        bucket.store, catalog, cache, process.clock, read_options, bucket.ring, is_skippable_gap, bucket.transfers
    )
    catalog.watch_segments(reader.invalidate_segments)
    process.cleanup.push_async_callback(reader.close)
    process.health_hooks.append(lambda health: replace(health, read_arrivals=reader.arrivals))
    process.spawn(_fit_cache_periodically(process, options, reader))
    return reader


async def _fit_cache_periodically(process: TiererProcess, options: TiererOptions, reader: RemoteReader) -> None:
    latest = deque([options], maxlen=1)
    process.reconfigure_hooks.append(latest.append)
    while True:
        await reader.fit_cache(lambda: process.disk.free_bytes(options.state_dir) - latest[0].cache_headroom_bytes)
        await asyncio.sleep(options.disk_space_poll_ms / 1000)
