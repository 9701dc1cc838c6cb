"""Assembles the tierer of own mode and mirror mode."""

from functools import partial

from tierd.remote.segment.keyring import load_writer_key_ring
from tierd.tierer import messages as m
from tierd.tierer.admin_handlers import register_uploader_handlers
from tierd.tierer.indexer.schedule import ScheduledIndexer
from tierd.tierer.mirror_handlers import register_mirror_handlers
from tierd.tierer.modes.shared import connect_outages, open_reader, register_erase_handlers, serve_recovery_status
from tierd.tierer.own_handlers import BrokerProxy, OwnModeHandlers
from tierd.tierer.process import TiererProcess
from tierd.tierer.read_handlers import ReadHandlers
from tierd.tierer.wal_rpc import register_wal_handlers
from tierd.tiering.engine.mirror_tierer import MirrorTierer
from tierd.tiering.engine.own_tierer import OwnTierer
from tierd.tiering.erase.own_eraser import OwnEraser
from tierd.tiering.model.options import TiererOptions


async def assemble_own_mode(process: TiererProcess, options: TiererOptions) -> None:
    """Build own mode, or mirror mode if *options* describe a source."""
    ring = load_writer_key_ring(options.remote.encryption)
    resources = await process.open_resources(options, ring)
    reader = open_reader(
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
    reader.pages = tierer.context.pages
    ReadHandlers(reader, on_corrupt=tierer.recheck_object).register(process.rpc)
    register_uploader_handlers(process, tierer)
    connect_outages(resources, tierer)
    OwnModeHandlers(process, tierer).register()
    if tierer.wal is not None:
        register_wal_handlers(process.rpc, tierer.wal, tierer.scheduler)
    if isinstance(tierer, MirrorTierer):
        register_mirror_handlers(process, tierer)
        serve_recovery_status(
            process,
            options,
            resources.bucket,
            resources.catalog,
            list_scanned=lambda: (),
            describe_own=tierer.describe_stored_report,
        )
    process.spawn(ScheduledIndexer(tierer.context, tierer.recheck_range).run())
    purge_cache = partial(reader.purge, resources.catalog.find_committed)
    eraser = OwnEraser(tierer.context, tierer.publisher, tierer.scheduler, purge_cache, tierer.wal_eraser)
    process.rpc.register(m.PlanErasure.handled_by(lambda plan, _: eraser.plan(plan.target, plan.before_ms, plan.local)))
    register_erase_handlers(process, eraser)
