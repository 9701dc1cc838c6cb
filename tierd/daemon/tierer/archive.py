"""Assembles the tierer of archive mode, whose reader and bucket poller are also part of watch mode."""

from functools import partial

from tierd.daemon.tierer.assembly import (
    GapPredicate,
    ReadHandlers,
    call_after_outages,
    open_reader,
    register_archive_handlers,
    register_poller_handlers,
    serve_recovery_status,
)
from tierd.daemon.tierer.process import TiererProcess
from tierd.reader.inventory.bucket_inventory import BucketInventory
from tierd.reader.inventory.bucket_poller import BucketPoller
from tierd.reader.listing.page_loader import PageLoader
from tierd.remote.format.segment.keyring import load_key_ring
from tierd.tiering.fetch.remote_reader import RemoteReader
from tierd.tiering.interface.options import TiererOptions
lazy from tierd.reader.wal.follower import WalFollower


async def assemble_archive_mode(process: TiererProcess, options: TiererOptions) -> None:
    ring = load_key_ring(options.remote.encryption.key_files)
    resources = await process.open_resources(options, ring, read_only=True)
    wal = WalFollower(resources.bucket, options.state_dir, process.disk)
    process.cleanup.callback(wal.close)
    inventory = BucketInventory(wal.bucket, resources.catalog)
    # The catalog shows a new gap before the broker knows that consumers must wait there.
    reader, poller = serve_inventory(process, options, inventory, inventory.is_skippable, skip_gaps=False, wal=wal)
    reader.check_lookup = inventory.check_lookup
    process.cleanup.callback(resources.store.close)
    call_after_outages(resources, poller.retry_failed_scan)
    register_archive_handlers(process, poller)


def serve_inventory(
    process: TiererProcess,
    options: TiererOptions,
    inventory: BucketInventory,
    is_skippable_gap: GapPredicate,
    *,
    skip_gaps: bool = True,
    wal: WalFollower | None = None,
) -> tuple[RemoteReader, BucketPoller]:
    """Serve reads of all partitions in the bucket, and create the poller that keeps *inventory* up to date."""
    process.cleanup.callback(inventory.catalog.close)
    reader = open_reader(process, options, inventory.bucket, inventory.catalog, is_skippable_gap, skip_gaps=skip_gaps)
    poller = BucketPoller(
        inventory,
        options.remote.refresh_interval_ms,
        forget=reader.forget,
        purge_cache=partial(reader.purge, inventory.catalog.find_committed),
        wal=wal,
    )
    reader.pages = PageLoader(inventory.catalog, inventory.bucket, inventory.older)
    # A corrupt read starts no repair, even in watch mode. There, offsets are read from the bucket only after they have
    # left Kafka's log and the pins, so no local segment could be uploaded again.
    ReadHandlers(reader, on_corrupt=lambda part, _: inventory.damaged.add(part)).register(process.rpc)
    register_poller_handlers(process, poller)
    serve_recovery_status(process, options, poller.bucket, inventory.catalog, list_scanned=lambda: poller.topics)
    return reader, poller
