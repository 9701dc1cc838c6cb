"""The tierer of watch mode: its assembly and its RPC handlers."""

import asyncio
import logging
from contextlib import suppress
from dataclasses import replace
from functools import partial

from tierd.base.errors import TierdError
from tierd.base.retry import Backoff
from tierd.config.state_files import COPIES, DELETED_TOPICS
from tierd.daemon.tierer import messages as m
from tierd.daemon.tierer.admin_handlers import register_uploader_handlers
from tierd.daemon.tierer.archive import serve_inventory
from tierd.daemon.tierer.assembly import call_after_outages, connect_outages, register_erase_handlers
from tierd.daemon.tierer.indexer.schedule import ScheduledIndexer
from tierd.daemon.tierer.process import TiererProcess, open_catalog
from tierd.ipc.rpc import Call
from tierd.kafka_client.admin import ClusterUnavailable
from tierd.reader.inventory.bucket_inventory import BucketInventory
from tierd.reader.inventory.bucket_poller import BucketPoller
from tierd.remote.format.failures import BUCKET_ERRORS, Operation
from tierd.remote.format.segment.keyring import load_writer_key_ring
from tierd.remote.wrappers.read_only import ReadOnlyStore
from tierd.tiering.interface.command_results import CommandOutcome, CommandResult
from tierd.tiering.interface.options import TiererOptions
from tierd.tiering.repair.purge_check import PurgeCheck
from tierd.tiering.retention.deleted_records import list_from_scan
from tierd.tiering.startup.owner_check import require_keys_decrypt
from tierd.watch.cluster.cluster_client import open_broker_access
from tierd.watch.cluster.offsets_topic import WatchedOffsetsTopic
from tierd.watch.commands.copy_command import WatchCopy, preview_cluster, vouch_for_pins
from tierd.watch.commands.eraser import WatchEraser
from tierd.watch.commands.key_erasure_command import KeyErasureCommand
from tierd.watch.commands.key_erasure_worker import KeyErasureWorker
from tierd.watch.deletion.deleted_topics import DeletedTopicRetention
from tierd.watch.watch_tierer import WatchTierer

log = logging.getLogger(__name__)


# --- Assembles the tierer of watch mode.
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
    process.rpc.register(m.plan_erasure.handled_by(lambda target, before_ms, local: eraser.plan(target, before_ms)))
    register_erase_handlers(process, eraser)

    async def drop_cached() -> None:
        await poller.rescan()
        await reader.purge(inventory.catalog.find_committed)

    key_worker = KeyErasureWorker(tierer, drop_cached)
    process.spawn(key_worker.run())
    process.rpc.register(
        m.erase_keys_in_cluster.handled_with_call(
            lambda call, *request, dry: KeyErasureCommand(key_worker, call.send_progress).run(*request, dry=dry)
        )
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


# --- RPC handlers for watch mode: startup, the Kafka broker's replicas, and `tierd copy`. Event loop only.
_MAX_RETRY_MS = 30_000


class WatchModeHandlers:
    def __init__(self, process: TiererProcess, tierer: WatchTierer, poller: BucketPoller) -> None:
        self._process = process
        self._tierer = tierer
        self._poller = poller
        self._pipeline = tierer.pipeline
        self._rescanning = asyncio.Lock()

    def register(self) -> None:
        self._process.health_hooks.append(self._add_health)
        self._process.rpc.register(
            m.open_watch.handled_by(self._open),
            m.poll_replicas.handled_by(self._poll_replicas),
            m.get_excluded_topics.handled_by(self._tierer.exclusions.refresh),
            m.get_own_report.handled_by(self._get_own_report),
            m.set_tailed_partitions.handled_by(self._tierer.set_tailed),
            m.copy.handled_with_call(self._copy),
            m.plan_copy.handled_by(self._plan_copy),
            m.upload_before_stop.handled_by(self._upload_before_stop),
            m.vouch_for_pins.handled_by(lambda topic, *, dry: vouch_for_pins(self._pipeline, topic, is_dry_run=dry)),
            m.preview_retention.handled_by(self._preview_retention),
        )

    async def _open(self) -> None:
        """Start the watch pipeline and open the bucket.

        Reply even if the bucket is unreachable, because closed segments must be pinned in the meantime.
        """
        process, tierer = self._process, self._tierer
        process.spawn(tierer.run_pipeline())
        process.spawn(tierer.poll_tailed(lambda ends: process.rpc.notify(m.end_offsets_changed(dict(ends)))))
        process.tasks.append(opening := asyncio.create_task(self._open_bucket()))
        await asyncio.wait({opening}, timeout=tierer.context.options.startup_timeout_ms / 1000)
        if opening.done():
            opening.result()
        else:
            opening.add_done_callback(process.exit_if_failed)
        tierer.schedule()

    async def _open_bucket(self) -> None:
        """Retry until the bucket and the cluster are reachable, then start the poller. Raises StartRefused."""
        tierer, poller = self._tierer, self._poller
        catalog = tierer.leadership.inventory.catalog
        for delay_s in Backoff(tierer.context.options.retry_ms, _MAX_RETRY_MS).delays_s():
            try:
                await tierer.join_archive()
                await poller.initial_scan()
                await tierer.notices.tick()
                await tierer.context.blocking(partial(require_keys_decrypt, catalog, poller.bucket))
            except (*BUCKET_ERRORS, ClusterUnavailable) as error:
                log.warning("cannot open the archive; retrying", extra={"why": error})
                tierer.context.claim_status.record_failure(tierer.context.bucket.url, error)
                await asyncio.sleep(delay_s)
            else:
                break
        tierer.context.failures.succeeded(Operation.CLAIM)
        self._process.spawn(poller.run(relies_on_leaders=True))
        self._process.spawn(self._follow_rearranged())
        self._process.spawn(tierer.kafka_metadata.run())
        self._process.spawn(tierer.reporter.commits.run(WatchedOffsetsTopic(self._pipeline.poller)))
        purge_check = PurgeCheck(
            tierer.context, tierer.gaps, tierer.kafka_metadata, tierer.reporter.write, tierer.leadership.refresh_view
        )
        self._process.spawn(purge_check.run())
        self._pipeline.polled.set()

    async def _follow_rearranged(self) -> None:
        while True:
            await self._tierer.leadership.rearranged.wait()
            await self._rescan_if_rearranged()

    async def _rescan_if_rearranged(self) -> None:
        """Show a gap or a truncation without waiting for the scheduled head write and scan."""
        tierer = self._tierer
        async with self._rescanning:
            if not tierer.leadership.rearranged.is_set():
                return
            tierer.leadership.rearranged.clear()
            with suppress(TierdError):  # the scheduled ones repeat this, and report the error
                await tierer.publisher.flush()
                await self._poller.rescan()
                await tierer.notices.tick()

    async def _poll_replicas(self) -> m.ReplicaChanges:
        return m.ReplicaChanges(*await self._pipeline.updates.next_changes())

    async def _get_own_report(self) -> m.Fleet:
        await self._tierer.unacquired.refresh()
        report, views = self._tierer.reporter.build_report(), self._tierer.context.views
        return m.Fleet((report,), {str(view.name): report.node for _, view in views.items()})

    async def _preview_retention(self, within_ms: int, topic: str | None) -> m.RetentionPreviews:
        previews = await preview_cluster(self._tierer, self._poller.topics, within_ms, topic)
        return m.RetentionPreviews(self._tierer.retention.blocking_reason(), previews)

    async def _plan_copy(self, *, roll: bool) -> CommandResult:
        return await WatchCopy(self._tierer).plan(roll=roll)

    async def _copy(self, call: Call, *, wait: bool, timeout_ms: int | None, roll: bool) -> CommandResult:
        result = await WatchCopy(self._tierer).run(
            wait=wait, roll=roll, timeout_ms=timeout_ms, report=call.send_progress
        )
        if result.outcome is CommandOutcome.DONE:
            await self._rescan_if_rearranged()
        return result

    async def _upload_before_stop(self, *, timeout_ms: int) -> str | None:
        """A known outage must not delay the stop."""
        context = self._tierer.context
        if not context.held:
            return context.claim_status.why_not_owned
        if context.paused is not None:
            return str(context.paused)
        if context.outages.is_active:
            return "the bucket is unreachable"
        if self._pipeline.poller.error is not None:
            return self._pipeline.poller.error
        try:
            async with asyncio.timeout(timeout_ms / 1000):
                copy = WatchCopy(self._tierer)
                result = await copy.run(wait=True, roll=True, timeout_ms=timeout_ms, report=lambda _: None)
        except TimeoutError:
            return "the upload timed out"
        except (TierdError, OSError) as error:
            return str(error)
        return None if result.outcome is CommandOutcome.DONE else result.detail or "see `tierd why`"

    def _add_health(self, health: m.Health) -> m.Health:
        pipeline = self._pipeline
        return replace(
            health,
            blocking_conditions=tuple(pipeline.health_problems()),
            pinned_bytes=pipeline.pin_manager.sole_copy_bytes,
            pin_space=self._tierer.pin_space.forecasts,
            notices=self._tierer.notices.open.notices,
        )
