"""The tierer's handlers for watch mode: startup, the Kafka broker's replicas, and `tierd copy`. Event loop only."""

import asyncio
import logging
from dataclasses import replace

from tierd.base.backoff import Backoff
from tierd.ipc.calls import Call
from tierd.remote.failures import BUCKET_ERRORS, Operation
from tierd.tiering import messages as m
from tierd.tiering.archive.keeper import Keeper
from tierd.tiering.keys import try_keys
from tierd.tiering.process import TiererProcess
from tierd.tiering.verbs import Outcome, VerbResult
from tierd.tiering.watching.cluster import ClusterSilent
from tierd.tiering.watching.tierer import WatchTierer

log = logging.getLogger(__name__)

_MAX_RETRY_MS = 30_000


class WatchModeHandlers:
    def __init__(self, process: TiererProcess, tierer: WatchTierer, poller: Keeper) -> None:
        self._process = process
        self._tierer = tierer
        self._poller = poller
        self._pipeline = tierer.following

    def register(self) -> None:
        self._process.health_hooks.append(self._add_health)
        self._process.rpc.register(
            m.OpenWatch.handled_by(self._open),
            m.PollReplicas.handled_by(self._poll_replicas),
            m.SetTailedPartitions.handled_by(lambda tailed: self._tierer.tailed(tailed.parts)),
            m.Copy.handled_by(self._copy),
            m.PlanCopy.handled_by(self._plan_copy),
        )

    async def _open(self, request: m.OpenWatch, _: Call) -> None:
        """Reply even if the bucket is unreachable, because closed segments must be pinned in the meantime."""
        process, tierer = self._process, self._tierer
        process.spawn(tierer.follow())
        process.spawn(tierer.tail(lambda ends: process.rpc.notify(m.EndOffsetsChanged(dict(ends)))))
        process.tasks.append(opening := asyncio.create_task(self._open_bucket()))
        await asyncio.wait({opening}, timeout=tierer.state.options.silence_ms / 1000)
        if opening.done():
            opening.result()
        else:
            opening.add_done_callback(process.exit_if_failed)
        tierer.schedule()

    async def _open_bucket(self) -> None:
        """Retry until the bucket and the cluster are reachable, then start the poller. Raises StartRefused."""
        tierer, poller = self._tierer, self._poller
        for delay_s in Backoff(tierer.state.options.retry_ms, _MAX_RETRY_MS).delays_s():
            try:
                await tierer.enter()
                await poller.catch_up()
                await asyncio.to_thread(try_keys, tierer.leading.survey.catalog, poller.bucket)
            except (*BUCKET_ERRORS, ClusterSilent) as error:
                log.warning("cannot open the archive; retrying", extra={"why": str(error)})
                tierer.state.claim_status.record_failure(tierer.state.bucket.url, error)
                await asyncio.sleep(delay_s)
            else:
                break
        tierer.state.failures.succeeded(Operation.CLAIM)
        self._process.spawn(poller.run(by_heads=True))
        self._pipeline.asked.set()

    async def _poll_replicas(self, request: m.PollReplicas, _: Call) -> m.ReplicaChanges:
        return m.ReplicaChanges(*await self._pipeline.telling.news())

    async def _plan_copy(self, request: m.PlanCopy, _: Call) -> VerbResult:
        await self._pipeline.look()
        return await self._tierer.verbs.plan_copy(roll=request.roll)

    async def _copy(self, request: m.Copy, call: Call) -> VerbResult:
        """Rescan the log directories first, so that the command includes segments that have just been closed."""
        tierer, pipeline, totals = self._tierer, self._pipeline, self._tierer.copying.totals
        if not request.wait:
            await pipeline.look()
            return await tierer.verbs.copy(wait=False, timeout_ms=request.timeout_ms, report=call.send_progress)
        segments, size_bytes = totals.segments, totals.bytes
        await pipeline.catch_up()
        await pipeline.filling.now()
        result = await tierer.verbs.copy(wait=True, timeout_ms=request.timeout_ms, report=call.send_progress)
        if result.outcome is Outcome.DONE and pipeline.asking.silence and tierer.keeping.pins.unsure_ends:
            detail = f"closed segments cannot be uploaded yet: {pipeline.asking.silence}"
            result = replace(result, outcome=Outcome.PINNED, detail=detail)
        return replace(result, segments=totals.segments - segments, bytes=totals.bytes - size_bytes)

    def _add_health(self, health: m.Health) -> m.Health:
        pipeline = self._pipeline
        return replace(health, hindrances=tuple(pipeline.hindrances()), pinned_bytes=pipeline.keeping.only_here_bytes)
