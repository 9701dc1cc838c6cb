"""Assembles the tierer of archive mode, whose reader and bucket poller are also part of watch mode."""

from functools import partial
from typing import TYPE_CHECKING

from tierd.daemon.tierer import messages as m
from tierd.daemon.tierer.assembly import (
    GapPredicate,
    ReadHandlers,
    call_after_outages,
    open_reader,
    read_kafka_topics,
    serve_recovery_status,
)
from tierd.daemon.tierer.process import TiererProcess
from tierd.reader.inventory.bucket_inventory import BucketInventory
from tierd.reader.inventory.bucket_poller import BucketPoller
from tierd.reader.listing.page_loader import PageLoader
from tierd.remote.format.node_reports import read_nodes
from tierd.remote.format.segment.keyring import load_key_ring
from tierd.remote.format.views import ArchivedTopic
from tierd.tiering.fetch.remote_reader import RemoteReader
from tierd.tiering.interface.options import TiererOptions

if TYPE_CHECKING:
    from tierd.reader.wal.follower import WalFollower


async def assemble_archive_mode(process: TiererProcess, options: TiererOptions) -> None:
    from tierd.reader.wal.follower import WalFollower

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

    async def open_archive() -> tuple[ArchivedTopic, ...]:
        topics = await poller.open()
        process.spawn(poller.run())
        return topics

    process.rpc.register(m.open_archive.handled_by(open_archive))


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
    reader.follow_rewrites = poller.follow_rewrites
    reader.pages = PageLoader(inventory.catalog, inventory.bucket, inventory.older)
    # A corrupt read starts no repair, even in watch mode. There, offsets are read from the bucket only after they have
    # left Kafka's log and the pins, so no local segment could be uploaded again.
    ReadHandlers(reader, on_corrupt=lambda part, _: inventory.damaged.add(part)).register(process.rpc)
    _register_poller_handlers(process, poller)
    serve_recovery_status(process, options, poller.bucket, inventory.catalog, list_scanned=lambda: poller.topics)
    return reader, poller


def _register_poller_handlers(process: TiererProcess, poller: BucketPoller) -> None:
    async def poll_topics() -> m.TopicChanges:
        return m.TopicChanges(
            *await poller.wait_for_changes(), complete=poller.is_drained, awaits_bucket=poller.awaits_bucket
        )

    async def get_fleet() -> m.Fleet:
        bucket = poller.bucket
        unreadable: dict[int, str] = {}
        nodes = await bucket.transfers.run(lambda: tuple(read_nodes(bucket.store, bucket.keys, unreadable.__setitem__)))
        return m.Fleet(nodes, poller.owners, unreadable)

    process.rpc.register(
        m.poll_topics.handled_by(poll_topics),
        m.get_fleet.handled_by(get_fleet),
        m.get_kafka_topic.handled_by(lambda topic_id: read_kafka_topics(poller.bucket, topic_id)),
    )
