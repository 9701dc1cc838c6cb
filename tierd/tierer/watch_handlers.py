"""RPC handlers for watch mode: startup, the Kafka broker's replicas, and `tierd copy`. Event loop only."""

import asyncio
import logging
from contextlib import suppress
from dataclasses import replace
from functools import partial

from tierd.archive.inventory.bucket_poller import BucketPoller
from tierd.base.backoff import Backoff
from tierd.base.errors import TierdError
from tierd.ipc.rpc import Call
from tierd.kafka_client.admin import ClusterUnavailable
from tierd.remote.status.failures import BUCKET_ERRORS, Operation
from tierd.tierer import messages as m
from tierd.tierer.process import TiererProcess
from tierd.tiering.model.command_results import CommandOutcome, CommandResult
from tierd.tiering.repair.purge_check import PurgeCheck
from tierd.tiering.startup.encryption_key_check import require_keys_decrypt
from tierd.watch.cluster.offsets_topic import WatchedOffsetsTopic
from tierd.watch.commands.copy_command import WatchCopy
from tierd.watch.commands.retention_preview import preview_cluster
from tierd.watch.commands.vouch_command import vouch_for_pins
from tierd.watch.watch_tierer import WatchTierer

log = logging.getLogger(__name__)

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
            m.OpenWatch.handled_by(self._open),
            m.PollReplicas.handled_by(self._poll_replicas),
            m.GetExcludedTopics.handled_by(lambda *_: self._tierer.exclusions.refresh()),
            m.GetOwnReport.handled_by(self._get_own_report),
            m.SetTailedPartitions.handled_by(lambda tailed: self._tierer.set_tailed(tailed.parts)),
            m.Copy.handled_by(self._copy),
            m.PlanCopy.handled_by(self._plan_copy),
            m.VouchForPins.handled_by(lambda it, _: vouch_for_pins(self._pipeline, it.topic, is_dry_run=it.dry)),
            m.PreviewRetention.handled_by(self._preview_retention),
        )

    async def _open(self, request: m.OpenWatch, _: Call) -> None:
        """Start the watch pipeline and open the bucket.

        Reply even if the bucket is unreachable, because closed segments must be pinned in the meantime.
        """
        process, tierer = self._process, self._tierer
        process.spawn(tierer.run_pipeline())
        process.spawn(tierer.poll_tailed(lambda ends: process.rpc.notify(m.EndOffsetsChanged(dict(ends)))))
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

    async def _poll_replicas(self, request: m.PollReplicas, _: Call) -> m.ReplicaChanges:
        return m.ReplicaChanges(*await self._pipeline.updates.next_changes())

    async def _get_own_report(self, request: m.GetOwnReport, _: Call) -> m.Fleet:
        await self._tierer.unacquired.refresh()
        report, views = self._tierer.reporter.build_report(), self._tierer.context.views
        return m.Fleet((report,), {str(view.name): report.node for _, view in views.items()})

    async def _preview_retention(self, request: m.PreviewRetention, _: Call) -> m.RetentionPreviews:
        previews = await preview_cluster(self._tierer, self._poller.topics, request.within_ms, request.topic)
        return m.RetentionPreviews(self._tierer.retention.blocking_reason(), previews)

    async def _plan_copy(self, request: m.PlanCopy, _: Call) -> CommandResult:
        return await WatchCopy(self._tierer).plan(roll=request.roll)

    async def _copy(self, request: m.Copy, call: Call) -> CommandResult:
        result = await WatchCopy(self._tierer).run(
            wait=request.wait, roll=request.roll, timeout_ms=request.timeout_ms, report=call.send_progress
        )
        if result.outcome is CommandOutcome.DONE:
            await self._rescan_if_rearranged()
        return result

    def _add_health(self, health: m.Health) -> m.Health:
        pipeline = self._pipeline
        return replace(
            health,
            blocking_conditions=tuple(pipeline.health_problems()),
            pinned_bytes=pipeline.pin_manager.sole_copy_bytes,
            pin_space=self._tierer.pin_space.forecasts,
            notices=self._tierer.notices.open.notices,
        )
