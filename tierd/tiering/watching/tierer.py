"""The tierer of watch mode: uploads the partitions that the Kafka broker leads. Event loop thread only.

It learns of segments by scanning the broker's log directories and querying the cluster. remote/LAYOUT.md describes how
the instances of one cluster share a bucket.
"""

import asyncio
import logging
import os
import socket
from collections.abc import Callable, Mapping
from concurrent.futures import ThreadPoolExecutor

from tierd import __version__
from tierd.base.clock import Clock
from tierd.base.disk import Disk
from tierd.base.errors import StartRefused, TierdError
from tierd.base.ids import PartitionId, TopicPartition, Uuid
from tierd.base.logs import Doubling
from tierd.config.state_files import CUTS
from tierd.remote.failures import Operation, summarize
from tierd.remote.nodes import NodeReport, put_node
from tierd.remote.open import Bucket
from tierd.remote.view import Claim, ClaimState
from tierd.tiering.archive.survey import Survey
from tierd.tiering.base_tierer import BaseTierer
from tierd.tiering.bucket_look import look_at_bucket, probe_bucket
from tierd.tiering.catalog import Catalog
from tierd.tiering.keys import check_keys
from tierd.tiering.options import TiererOptions
from tierd.tiering.runs import Run
from tierd.tiering.untouched import Untouched
from tierd.tiering.watching.asking import Asking
from tierd.tiering.watching.assigned_ids import IdResolver, load_assigned_ids
from tierd.tiering.watching.backlog import Behind, Pace, backlog
from tierd.tiering.watching.beside import Beside
from tierd.tiering.watching.bucket import enter
from tierd.tiering.watching.filler import Filler
from tierd.tiering.watching.filling import Filling
from tierd.tiering.watching.fleet_gaps import FleetGaps
from tierd.tiering.watching.following import Following
from tierd.tiering.watching.given_up import GivenUp
from tierd.tiering.watching.hints import Hints
from tierd.tiering.watching.keeping import Keeping
from tierd.tiering.watching.known import Known
from tierd.tiering.watching.leading import Leading
from tierd.tiering.watching.state import LeaderOwnership
from tierd.tiering.watching.unarchived import UnarchivedPartitions
from tierd.tiering.watching.values import Ends

log = logging.getLogger(__name__)

_THREADS = 4
"""One thread each for disk scans, cluster queries, end offset polling and admin commands."""
_TAIL_POLL_S = 0.1
_REPORT_INTERVAL_MS = 60_000


class WatchTierer(BaseTierer):
    """Call `join_archive` and `schedule` once, and keep `run_pipeline` and `poll_tailed` running."""

    def __init__(
        self,
        options: TiererOptions,
        clock: Clock,
        bucket: Bucket,
        catalog: Catalog,
        beside: Beside,
        *,
        disk: Disk,
        survey: Survey,
        forget: Callable[[Uuid], None],
        fatal: Callable[[BaseException], None] | None = None,
    ) -> None:
        """*survey* describes all partitions in the bucket. The caller keeps it up to date."""
        super().__init__(
            options,
            clock,
            bucket,
            catalog,
            Untouched(),
            disk=disk,
            forget=forget,
            fatal=fatal,
            ownership=LeaderOwnership,
        )
        assert options.watch is not None
        self.state.node = options.node_id
        self._watch_threads = ThreadPoolExecutor(_THREADS, "watch")
        broker, dropped = Known(options.node_id, options.watch.compacted, options.watch.wants), GivenUp(catalog)
        broker.assigned_ids = load_assigned_ids(catalog)
        ids = IdResolver(self.state, broker, beside.log_dirs, survey)
        poller = Asking(broker, beside.cluster, self._watch_threads)
        self.keeping = Keeping(
            self.state,
            broker,
            beside.log_dirs,
            dropped,
            options.watch.pin_max_bytes,
            survey.settled,
            options.watch.is_vouched_for,
        )
        assert isinstance(self.state.ownership, LeaderOwnership)
        self.leading = Leading(
            self.state,
            self.state.ownership,
            broker,
            poller.book.known,
            self.keeping.pins,
            self.keeping.is_checked,
            survey,
            self.publisher,
            self.copying,
            ids.is_confirmed,
        )
        unarchived = UnarchivedPartitions(clock, broker, self.keeping, poller, ids, self.leading)
        self.state.failures.add_source(unarchived.list_failures)
        gap_filler = Filling(self.state, broker, self.keeping.pins, dropped, survey, self._create_gap_filler)
        self.following = Following(broker, self.keeping, poller, self.leading, gap_filler, ids, unarchived)
        self.gaps = FleetGaps(self.state, self.copying, self.publisher, survey, self._create_gap_filler)
        for row in catalog.partitions():  # other brokers may have led these partitions since the last run
            catalog.forget(row.part)
        self._last_report: tuple[int, object] = (0, None)
        self._tailed: tuple[PartitionId, ...] = ()
        self._has_tailed = asyncio.Event()
        self._upload_rate = Pace()
        self._log_throttle = Doubling()

    async def enter(self) -> None:
        """Check the bucket and enable writes to it. Nothing is uploaded before this has succeeded.

        Raises StartRefused, RemoteUnavailable or ClusterUnavailable.
        """
        context = self.state
        check_keys(context.catalog, context.bucket.ring)
        context.claim_status.run = Run(epoch=0, incarnation=Uuid(os.urandom(16)), topics=(), held=True)
        if context.bucket.url.startswith("s3:") and not await probe_bucket(context):
            raise StartRefused(
                f"{context.bucket.url} does not support conditional writes (If-Match, If-None-Match), so the tierd "
                "instances of a cluster would overwrite each other's partition heads; use an object store that "
                "supports them"
            )
        poller, log_dirs = self.following.asking, self.keeping.log_dirs
        log_dirs.cluster_id = cluster_id = log_dirs.cluster_id or await poller.aside(poller.cluster.fetch_cluster_id)
        await context.blocking(lambda: enter(context.bucket, context.catalog, cluster_id, context.clock.now_ms()))
        # Watch mode has no claim on the whole bucket. HELD only enables writes; leader epochs do the fencing.
        context.claim_status.update(Claim(state=ClaimState.HELD, epoch=0))
        if context.bucket.url.startswith("s3:"):
            self._spawn(look_at_bucket(context))

    async def follow(self) -> None:
        """Scan the log directories repeatedly until cancelled. Only unexpected errors are raised."""
        assert self.state.options.watch is not None
        rescan_s = self.state.options.watch.rescan_ms / 1000
        trigger = Hints(self.keeping.pins.places)
        await trigger.start()
        try:
            await self.following.run(lambda: trigger.wait(rescan_s), self._write_node_report)
        finally:
            await trigger.close()

    async def tail(self, notify: Callable[[Mapping[PartitionId, Ends]], None]) -> None:
        """Pass changes in the end offsets of the tailed partitions to *notify*, until cancelled."""
        while True:
            await self._has_tailed.wait()
            changed = await self.following.tail(self._tailed)
            if changed:
                notify(changed)
            await asyncio.sleep(_TAIL_POLL_S)

    def tailed(self, parts: tuple[PartitionId, ...]) -> None:
        """Replace the set of partitions at whose end consumers are waiting."""
        self._tailed = parts
        (self._has_tailed.set if parts else self._has_tailed.clear)()

    def _create_gap_filler(self, name: TopicPartition, part: PartitionId) -> Filler:
        folder = self.state.options.state_dir / CUTS / "filling"
        return Filler(self.state, self.copying.tries.parts(), self._disk, folder, self.copying.count, name, part)

    async def _write_node_report(self) -> None:
        """Write this node's upload progress to the bucket: soon after a change, and otherwise once a minute."""
        context, now_ms = self.state, self.state.clock.monotonic_ms()
        self._upload_rate.note(now_ms, self.copying.totals.bytes)
        failures = [failure for failure in context.failures.current() if failure.operation is Operation.ARCHIVE]
        notes = [*summarize(failures), *self.following.notes()]
        summary = (len(self.leading.ownership.terms), self.copying.totals.segments, notes)
        last_ms, last = self._last_report
        if not context.held or now_ms - last_ms < (
            _REPORT_INTERVAL_MS if summary == last else context.options.remote.head_interval_ms
        ):
            return
        self._last_report = now_ms, summary
        waiting = [segment for part in context.views for segment in self.copying.uncopied(part)]
        report = NodeReport(
            node=context.options.node_id,
            host=socket.gethostname(),
            tierd=__version__,
            written_ms=context.clock.now_ms(),
            partitions=len(self.leading.ownership.terms),
            waiting_segments=len(waiting),
            waiting_bytes=sum(segment.size_bytes for segment in waiting),
            oldest_waiting_ms=min((segment.append_ms for segment in waiting), default=None),
            only_here_bytes=self.keeping.only_here_bytes,
            trouble="; ".join(notes) or None,
        )
        try:
            await context.blocking(lambda: put_node(context.bucket.store, context.bucket.keys, report))
        except TierdError as error:
            if (times := self._log_throttle.failed(Operation.NODE_REPORT)) is not None:
                log.warning("cannot write the node report: %s", error, extra={"times": times})
            context.failures.failed(Operation.NODE_REPORT, error)
            self._last_report = now_ms, None  # retry after the shorter interval
        else:
            self._log_throttle.well(Operation.NODE_REPORT)
            context.failures.succeeded(Operation.NODE_REPORT)

    def notes(self) -> list[str]:
        views, catalog = self.state.views, self.state.catalog
        sizes = {part: [segment.size_bytes for segment in self.copying.uncopied(part)] for part in views}
        lagging_topics = {part.topic_id for part in views if sizes[part]}
        waiting = [
            Behind(view.name.topic, catalog.bytes_above(part, 0), sizes[part])
            for part, view in views.items()
            if part.topic_id in lagging_topics
        ]
        return [*self.following.notes(), *backlog(waiting, self._upload_rate.bytes_s), *super().notes()]

    def _on_uploaded(self, part: PartitionId) -> None:
        """Refresh the view at once, so that the segment after a partial upload or a gap becomes eligible."""
        self._spawn(self.leading.show(part))

    async def close(self) -> None:
        self._watch_threads.shutdown(wait=False, cancel_futures=True)
        await super().close()
