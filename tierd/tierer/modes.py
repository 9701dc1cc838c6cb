"""Assembles the tierer, the child process that accesses the bucket, for each of the daemon's modes.

| Mode    | Reader | Uploader                    | Bucket poller |
|---------|--------|-----------------------------|---------------|
| own     | yes    | the broker's own logs       | no            |
| mirror  | yes    | the logs that it fetches    | no            |
| watch   | yes    | the logs of a Kafka broker  | yes           |
| archive | yes    | no                          | yes           |
"""

import asyncio
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial

from tierd.archive.catalog.catalog import Catalog
from tierd.archive.inventory.bucket_inventory import BucketInventory
from tierd.archive.inventory.bucket_poller import BucketPoller
from tierd.archive.inventory.recovery_reader import RecoveryReader
from tierd.base.ids import PartitionId
from tierd.config.state_files import CACHE, COPIES, DELETED_TOPICS
from tierd.remote.segment.keyring import load_key_ring
from tierd.remote.status.views import ArchivedTopic
from tierd.remote.store_factory import Bucket
from tierd.remote.wrappers.read_only import ReadOnlyStore
from tierd.tierer import messages as m
from tierd.tierer.admin_handlers import register_uploader_handlers
from tierd.tierer.indexer.schedule import ScheduledIndexer
from tierd.tierer.mirror_handlers import register_mirror_handlers
from tierd.tierer.own_handlers import BrokerProxy, OwnModeHandlers
from tierd.tierer.poller_handlers import register_archive_handlers, register_poller_handlers
from tierd.tierer.process import TiererProcess
from tierd.tierer.read_handlers import ReadHandlers
from tierd.tierer.recovery_handler import RecoveryHandler
from tierd.tierer.resources import Resources, open_catalog, reader_options
from tierd.tierer.watch_handlers import WatchModeHandlers
from tierd.tiering.engine.base_tierer import BaseTierer
from tierd.tiering.engine.mirror_tierer import MirrorTierer
from tierd.tiering.engine.own_tierer import OwnTierer
from tierd.tiering.erase.own_eraser import OwnEraser
from tierd.tiering.model.options import TiererOptions
from tierd.tiering.remote_reads import RemoteReader
from tierd.watch.cluster.broker_access import open_broker_access
from tierd.watch.commands.eraser import WatchEraser
from tierd.watch.deletion.deleted_topics import DeletedTopicRetention
from tierd.watch.watch_tierer import WatchTierer

GapPredicate = Callable[[PartitionId, int, int], bool]
"""Returns whether reads may skip the offsets [start, stop) of a partition, which no segment has."""


async def assemble_own_mode(process: TiererProcess, options: TiererOptions) -> None:
    """Build own mode, or mirror mode if *options* describe a source."""
    ring = load_key_ring(options.remote.encryption.key_files, options.remote.encryption.active)
    resources = await process.open_resources(options, ring)
    reader = _open_reader(
        process, options, resources.bucket, resources.catalog, resources.catalog.is_known_gap, skip_gaps=False
    )
    tierer = (OwnTierer if options.mirror is None else MirrorTierer)(
        options,
        process.clock,
        resources.bucket,
        resources.catalog,
        BrokerProxy(process.rpc),
        disk=process.disk,
        drop_cached=reader.forget,
        fatal=process.fatal,
    )
    process.cleanup.push_async_callback(tierer.close)
    ReadHandlers(reader, on_corrupt=tierer.recheck_object).register(process.rpc)
    register_uploader_handlers(process, tierer)
    _connect_outages(resources, tierer)
    OwnModeHandlers(process, tierer).register()
    if isinstance(tierer, MirrorTierer):
        register_mirror_handlers(process, tierer)
        _serve_recovery_status(process, resources.bucket, resources.catalog, list_scanned=lambda: ())
    process.spawn(ScheduledIndexer(tierer.context).run())
    purge_cache = partial(reader.purge, resources.catalog.find_committed)
    eraser = OwnEraser(tierer.context, tierer.publisher, tierer.scheduler, purge_cache)
    process.rpc.register(m.PlanErasure.handled_by(lambda plan, _: eraser.plan(plan.target, plan.before_ms, plan.local)))
    _register_erase_handlers(process, eraser)


async def assemble_watch_mode(process: TiererProcess, options: TiererOptions) -> None:
    """Build the reader, bucket poller and uploader of watch mode, and register their handlers.

    The reader and the poller share a catalog of the whole bucket. The uploader has a catalog of its own.
    """
    assert options.watch is not None
    ring = load_key_ring(options.remote.encryption.key_files, options.remote.encryption.active)
    resources = await process.open_resources(options, ring)
    read_only = replace(resources.bucket, store=ReadOnlyStore(resources.store))
    inventory = BucketInventory(read_only, resources.catalog)
    reader, poller = _serve_inventory(process, options, inventory, inventory.is_uploaded_past)
    tierer = WatchTierer(
        options,
        process.clock,
        resources.bucket,
        open_catalog(options.state_dir / COPIES),
        await asyncio.to_thread(open_broker_access, options.watch, options.node_id, process.disk, process.clock),
        disk=process.disk,
        inventory=inventory,
        drop_cached=reader.forget,
        fatal=process.fatal,
    )
    _start_leaderless_retention(process, tierer, inventory, includes_deleted=options.watch.deleted_topics_retention)
    process.cleanup.push_async_callback(tierer.close)  # writes the pending heads, then closes the store
    register_uploader_handlers(process, tierer)
    _connect_outages(resources, tierer)
    _call_after_outages(resources, poller.retry_failed_scan)
    WatchModeHandlers(process, tierer, poller).register()
    eraser = WatchEraser(tierer, poller.rescan)
    poller.on_erased = eraser.observe
    process.spawn(eraser.run())
    process.spawn(ScheduledIndexer(tierer.context).run())
    process.rpc.register(m.PlanErasure.handled_by(lambda plan, _: eraser.plan(plan.target, plan.before_ms)))
    _register_erase_handlers(process, eraser)


def _connect_outages(resources: Resources, tierer: BaseTierer) -> None:
    tierer.context.outages = resources.outages
    _call_after_outages(resources, tierer.retry_after_outage)


def _call_after_outages(resources: Resources, callback: Callable[[], None]) -> None:
    resources.outages.listeners.append(partial(asyncio.get_running_loop().call_soon_threadsafe, callback))


def _register_erase_handlers(process: TiererProcess, eraser: OwnEraser | WatchEraser) -> None:
    process.rpc.register(
        m.RecordErasure.handled_by(lambda request, _: eraser.record(request.erasure)),
        m.EraseObjects.handled_by(lambda request, call: eraser.erase(request.erasure, call.send_progress)),
    )


def _start_leaderless_retention(
    process: TiererProcess, tierer: WatchTierer, inventory: BucketInventory, *, includes_deleted: bool
) -> None:
    context, pipeline = tierer.context, tierer.pipeline
    catalog = open_catalog(context.options.state_dir / DELETED_TOPICS)
    process.cleanup.callback(catalog.close)
    look_up, blocking_reason = pipeline.poller.cluster.look_up_topics, tierer.retention.blocking_reason
    retention = DeletedTopicRetention(
        context,
        catalog,
        inventory,
        pipeline.broker,
        look_up,
        blocking_reason,
        lambda: tierer.notices.notices,
        includes_deleted=includes_deleted,
    )
    process.spawn(retention.run())


async def assemble_archive_mode(process: TiererProcess, options: TiererOptions) -> None:
    ring = load_key_ring(options.remote.encryption.key_files)
    resources = await process.open_resources(options, ring, read_only=True)
    inventory = BucketInventory(resources.bucket, resources.catalog)
    _, poller = _serve_inventory(process, options, inventory, lambda part, start, stop: False)
    process.cleanup.callback(resources.store.close)
    _call_after_outages(resources, poller.retry_failed_scan)
    register_archive_handlers(process, poller)


def _serve_inventory(
    process: TiererProcess, options: TiererOptions, inventory: BucketInventory, is_skippable_gap: GapPredicate
) -> tuple[RemoteReader, BucketPoller]:
    """Serve reads of all partitions in the bucket, and create the poller that keeps *inventory* up to date."""
    process.cleanup.callback(inventory.catalog.close)
    reader = _open_reader(process, options, inventory.bucket, inventory.catalog, is_skippable_gap, skip_gaps=True)
    poller = BucketPoller(
        inventory,
        options.remote.refresh_interval_ms,
        forget=reader.forget,
        rearranged=reader.invalidate_partition,
        purge_cache=partial(reader.purge, inventory.catalog.find_committed),
    )
    # A corrupt read starts no repair, even in watch mode. There, offsets are read from the bucket only after they have
    # left Kafka's log and the pins, so no local segment could be uploaded again.
    ReadHandlers(reader, on_corrupt=lambda part, _: inventory.damaged.add(part)).register(process.rpc)
    register_poller_handlers(process, poller)
    _serve_recovery_status(process, inventory.bucket, inventory.catalog, list_scanned=lambda: poller.topics)
    return reader, poller


def _serve_recovery_status(
    process: TiererProcess, bucket: Bucket, catalog: Catalog, *, list_scanned: Callable[[], Sequence[ArchivedTopic]]
) -> None:
    reader = RecoveryReader(bucket, catalog, process.clock)
    handler = RecoveryHandler(lambda: bucket.transfers.run(partial(reader.read, list_scanned())), process.clock)
    process.cleanup.callback(handler.close)
    process.rpc.register(m.GetRecoveryStatus.handled_by(handler.get))


def _open_reader(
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
