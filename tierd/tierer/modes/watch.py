"""Assembles the tierer of watch mode."""

import asyncio
from dataclasses import replace
from functools import partial

from tierd.archive.inventory.bucket_inventory import BucketInventory
from tierd.config.state_files import COPIES, DELETED_TOPICS
from tierd.remote.segment.keyring import load_writer_key_ring
from tierd.remote.wrappers.read_only import ReadOnlyStore
from tierd.tierer import messages as m
from tierd.tierer.admin_handlers import register_uploader_handlers
from tierd.tierer.indexer.schedule import ScheduledIndexer
from tierd.tierer.modes.archive import serve_inventory
from tierd.tierer.modes.shared import (
    call_after_outages,
    connect_outages,
    register_erase_handlers,
)
from tierd.tierer.process import TiererProcess
from tierd.tierer.resources import open_catalog
from tierd.tierer.watch_handlers import WatchModeHandlers
from tierd.tiering.admin.deleted_records import list_from_scan
from tierd.tiering.model.options import TiererOptions
from tierd.watch.cluster.broker_access import open_broker_access
from tierd.watch.commands.eraser import WatchEraser
from tierd.watch.deletion.deleted_topics import DeletedTopicRetention
from tierd.watch.watch_tierer import WatchTierer


async def assemble_watch_mode(process: TiererProcess, options: TiererOptions) -> None:
    """Build the reader, bucket poller and uploader of watch mode, and register their handlers.

    The reader and the poller share a catalog of the whole bucket. The uploader has a catalog of its own.
    """
    assert options.watch is not None
    ring = load_writer_key_ring(options.remote.encryption)
    resources = await process.open_resources(options, ring)
    ring.list_archive_keys = resources.catalog.list_key_ids
    read_only = replace(resources.bucket, store=ReadOnlyStore(resources.store))
    inventory = BucketInventory(read_only, resources.catalog)
    reader, poller = serve_inventory(process, options, inventory, inventory.is_uploaded_past)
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
    assert reader.pages is not None
    tierer.context.pages.share_priority(reader.pages)
    poller.list_known_losses = tierer.list_losses
    _start_leaderless_retention(process, tierer, inventory, includes_deleted=options.watch.deleted_topics_retention)
    process.cleanup.push_async_callback(tierer.close)  # writes the pending heads, then closes the store
    register_uploader_handlers(process, tierer, partial(list_from_scan, inventory))
    connect_outages(resources, tierer)
    call_after_outages(resources, poller.retry_failed_scan)
    WatchModeHandlers(process, tierer, poller).register()
    eraser = WatchEraser(tierer, poller.rescan)
    poller.on_erased = eraser.observe
    process.spawn(eraser.run())
    process.spawn(ScheduledIndexer(tierer.context, tierer.recheck_range).run())
    process.rpc.register(m.PlanErasure.handled_by(lambda plan, _: eraser.plan(plan.target, plan.before_ms)))
    register_erase_handlers(process, eraser)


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
