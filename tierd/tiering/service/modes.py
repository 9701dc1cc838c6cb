"""Assembles the tierer process for each of its three modes.

| Mode    | Reader | Uploader                    | Bucket poller |
|---------|--------|-----------------------------|---------------|
| own     | yes    | the broker's own logs       | no            |
| watch   | yes    | the logs of a Kafka broker  | yes           |
| archive | yes    | no                          | yes           |
"""

import asyncio
from dataclasses import replace

from tierd.config.state_files import CACHE, COPIES
from tierd.remote.segment.keyring import load_key_ring
from tierd.remote.store_factory import Bucket
from tierd.remote.wrappers.read_only import ReadOnlyStore
from tierd.tiering.engine.own_tierer import OwnTierer
from tierd.tiering.inventory.bucket_inventory import BucketInventory
from tierd.tiering.inventory.bucket_poller import BucketPoller
from tierd.tiering.model.options import TiererOptions
from tierd.tiering.reader import RemoteReader
from tierd.tiering.service.admin_handlers import register_uploader_handlers
from tierd.tiering.service.own_handlers import BrokerProxy, OwnModeHandlers
from tierd.tiering.service.poller_handlers import register_archive_handlers, register_poller_handlers
from tierd.tiering.service.process import TiererProcess
from tierd.tiering.service.read_handlers import ReadHandlers
from tierd.tiering.service.resources import open_catalog, reader_options
from tierd.tiering.service.watch_handlers import WatchModeHandlers
from tierd.tiering.watch.broker_access import open_broker_access
from tierd.tiering.watch.watch_tierer import WatchTierer


async def assemble_own_mode(process: TiererProcess, options: TiererOptions) -> None:
    ring = load_key_ring(options.remote.encryption.key_files, options.remote.encryption.active)
    resources = await process.open_resources(options, ring)
    clock, catalog, cache = process.clock, resources.catalog, options.state_dir / CACHE
    reader = RemoteReader(resources.store, catalog, cache, clock, reader_options(options), ring, catalog.is_known_gap)
    process.cleanup.push_async_callback(reader.close)
    broker = BrokerProxy(process.rpc)
    tierer = OwnTierer(
        options,
        clock,
        resources.bucket,
        catalog,
        broker,
        disk=process.disk,
        drop_cached=reader.forget,
        fatal=process.fatal,
    )
    process.cleanup.push_async_callback(tierer.close)
    ReadHandlers(reader, on_corrupt=tierer.recheck_object).register(process.rpc)
    register_uploader_handlers(process, tierer)
    OwnModeHandlers(process, tierer).register()


async def assemble_watch_mode(process: TiererProcess, options: TiererOptions) -> None:
    """The reader and the poller share a catalog of the whole bucket. The uploader has a catalog of its own."""
    assert options.watch is not None
    ring = load_key_ring(options.remote.encryption.key_files, options.remote.encryption.active)
    resources = await process.open_resources(options, ring)
    clock, catalog, cache = process.clock, resources.catalog, options.state_dir / CACHE
    process.cleanup.callback(catalog.close)
    read_only = Bucket(ReadOnlyStore(resources.store), resources.bucket.keys, resources.bucket.url, ring)
    inventory = BucketInventory(read_only, catalog)
    read_options = replace(reader_options(options), pass_gaps=True)
    reader = RemoteReader(read_only.store, catalog, cache, clock, read_options, ring, inventory.is_uploaded_past)
    process.cleanup.push_async_callback(reader.close)
    poller = BucketPoller(
        inventory, options.remote.refresh_interval_ms, forget=reader.forget, rearranged=reader.rearranged
    )
    tierer = WatchTierer(
        options,
        clock,
        resources.bucket,
        open_catalog(options.state_dir / COPIES),
        await asyncio.to_thread(open_broker_access, options.watch, options.node_id, process.disk, clock),
        disk=process.disk,
        inventory=inventory,
        drop_cached=reader.forget,
        fatal=process.fatal,
    )
    process.cleanup.push_async_callback(tierer.close)  # writes the pending heads, then closes the store
    ReadHandlers(reader).register(process.rpc)
    register_poller_handlers(process, poller)
    register_uploader_handlers(process, tierer)
    WatchModeHandlers(process, tierer, poller).register()


async def assemble_archive_mode(process: TiererProcess, options: TiererOptions) -> None:
    ring = load_key_ring(options.remote.encryption.key_files)
    resources = await process.open_resources(options, ring, read_only=True)
    process.cleanup.callback(resources.catalog.close)
    read_options = replace(reader_options(options), pass_gaps=True)
    reader = RemoteReader(
        resources.store, resources.catalog, options.state_dir / CACHE, process.clock, read_options, ring
    )
    process.cleanup.push_async_callback(reader.close)
    process.cleanup.callback(resources.store.close)
    inventory = BucketInventory(resources.bucket, resources.catalog)
    poller = BucketPoller(
        inventory, options.remote.refresh_interval_ms, forget=reader.forget, rearranged=reader.rearranged
    )
    ReadHandlers(reader).register(process.rpc)
    register_poller_handlers(process, poller)
    register_archive_handlers(process, poller)
