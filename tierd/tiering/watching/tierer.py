"""The tierer beside a Kafka broker: `Tierer` for what this broker leads, fed by looks at its directories and cluster.

Loop thread only. (remote/LAYOUT.md, "Beside a Kafka cluster")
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

_ASIDE = 4
"""Threads: one each for the disk, the cluster, the live ends and a verb."""
_TAIL_S = 0.1
_REPORT_MS = 60_000


class WatchTierer(BaseTierer):
    """`enter` the bucket, and `follow` the broker; `schedule` begins what happens by the clock."""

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
        """*survey*: what the bucket has of all partitions; somebody else keeps it looking."""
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
        self._aside = ThreadPoolExecutor(_ASIDE, "watch")
        known, given_up = Known(options.node_id, options.watch.compacted, options.watch.wants), GivenUp(catalog)
        known.assigned_ids = load_assigned_ids(catalog)
        ids = IdResolver(self.state, known, beside.log_dirs, survey)
        asking = Asking(known, beside.cluster, self._aside)
        self.keeping = Keeping(
            self.state,
            known,
            beside.log_dirs,
            given_up,
            options.watch.pin_max_bytes,
            survey.settled,
            options.watch.is_vouched_for,
        )
        assert isinstance(self.state.ownership, LeaderOwnership)
        self.leading = Leading(
            self.state,
            self.state.ownership,
            known,
            asking.book.known,
            self.keeping.pins,
            self.keeping.is_checked,
            survey,
            self.publisher,
            self.copying,
            ids.is_confirmed,
        )
        unarchived = UnarchivedPartitions(clock, known, self.keeping, asking, ids, self.leading)
        self.state.failures.add_source(unarchived.list_failures)
        filling = Filling(self.state, known, self.keeping.pins, given_up, survey, self._filler)
        self.following = Following(known, self.keeping, asking, self.leading, filling, ids, unarchived)
        self.gaps = FleetGaps(self.state, self.copying, self.publisher, survey, self._filler)
        for row in catalog.partitions():  # others may have led them since
            catalog.forget(row.part)
        self._reported: tuple[int, object] = (0, None)
        self._tailed: tuple[PartitionId, ...] = ()
        self._some_tailed = asyncio.Event()
        self._pace = Pace()
        self._failing = Doubling()

    async def enter(self) -> None:
        """Begin to write to the bucket. Nothing is copied before.

        Raises StartRefused, RemoteUnavailable, ClusterSilent.
        """
        state = self.state
        check_keys(state.catalog, state.bucket.ring)
        state.claim_status.run = Run(epoch=0, incarnation=Uuid(os.urandom(16)), topics=(), held=True)
        if state.bucket.url.startswith("s3:") and not await probe_bucket(state):
            raise StartRefused(
                f"{state.bucket.url} has no conditional writes (If-Match, If-None-Match): the tierds of a cluster would"
                " write over each other's heads. Use a server that has them"
            )
        asking, log_dirs = self.following.asking, self.keeping.log_dirs
        log_dirs.cluster_id = cluster_id = log_dirs.cluster_id or await asking.aside(asking.cluster.fetch_cluster_id)
        await state.blocking(lambda: enter(state.bucket, state.catalog, cluster_id, state.clock.now_ms()))
        state.claim_status.update(Claim(state=ClaimState.HELD, epoch=0))
        if state.bucket.url.startswith("s3:"):
            self._spawn(look_at_bucket(state))

    async def follow(self) -> None:
        """Look again and again until it is cancelled. Raises what nobody expected."""
        assert self.state.options.watch is not None
        longest_s = self.state.options.watch.rescan_ms / 1000
        hints = Hints(self.keeping.pins.places)
        await hints.start()
        try:
            await self.following.run(lambda: hints.wait(longest_s), self._report)
        finally:
            await hints.close()

    async def tail(self, tell: Callable[[Mapping[PartitionId, Ends]], None]) -> None:
        """Tell how the ends of `tailed` move, until it is cancelled."""
        while True:
            await self._some_tailed.wait()
            moved = await self.following.tail(self._tailed)
            if moved:
                tell(moved)
            await asyncio.sleep(_TAIL_S)

    def tailed(self, parts: tuple[PartitionId, ...]) -> None:
        """Somebody waits at the ends of *parts*, and of no others."""
        self._tailed = parts
        (self._some_tailed.set if parts else self._some_tailed.clear)()

    def _filler(self, name: TopicPartition, part: PartitionId) -> Filler:
        folder = self.state.options.state_dir / CUTS / "filling"
        return Filler(self.state, self.copying.tries.parts(), self._disk, folder, self.copying.count, name, part)

    async def _report(self) -> None:
        """Say in the bucket how far this broker's partitions are archived: soon after a change, else now and again."""
        state, now_ms = self.state, self.state.clock.monotonic_ms()
        self._pace.note(now_ms, self.copying.totals.bytes)
        failures = [one for one in state.failures.current() if one.operation is Operation.ARCHIVE]
        notes = [*summarize(failures), *self.following.notes()]
        news = (len(self.leading.ownership.terms), self.copying.totals.segments, notes)
        last_ms, last = self._reported
        if not state.held or now_ms - last_ms < (_REPORT_MS if news == last else state.options.remote.head_interval_ms):
            return
        self._reported = now_ms, news
        waiting = [segment for part in state.views for segment in self.copying.uncopied(part)]
        report = NodeReport(
            node=state.options.node_id,
            host=socket.gethostname(),
            tierd=__version__,
            written_ms=state.clock.now_ms(),
            partitions=len(self.leading.ownership.terms),
            waiting_segments=len(waiting),
            waiting_bytes=sum(segment.size_bytes for segment in waiting),
            oldest_waiting_ms=min((segment.append_ms for segment in waiting), default=None),
            only_here_bytes=self.keeping.only_here_bytes,
            trouble="; ".join(notes) or None,
        )
        try:
            await state.blocking(lambda: put_node(state.bucket.store, state.bucket.keys, report))
        except TierdError as error:
            if (times := self._failing.failed(Operation.NODE_REPORT)) is not None:
                log.warning("cannot write the node report: %s", error, extra={"times": times})
            state.failures.failed(Operation.NODE_REPORT, error)
            self._reported = now_ms, None  # retry after the shorter interval
        else:
            self._failing.well(Operation.NODE_REPORT)
            state.failures.succeeded(Operation.NODE_REPORT)

    def notes(self) -> list[str]:
        views, catalog = self.state.views, self.state.catalog
        sizes = {part: [one.size_bytes for one in self.copying.uncopied(part)] for part in views}
        late = {part.topic_id for part in views if sizes[part]}
        waiting = [
            Behind(view.name.topic, catalog.bytes_above(part, 0), sizes[part])
            for part, view in views.items()
            if part.topic_id in late
        ]
        return [*self.following.notes(), *backlog(waiting, self._pace.bytes_s), *super().notes()]

    def _copied(self, part: PartitionId) -> None:
        """What comes after a part of a segment, or behind what was lost, is to be seen at once."""
        self._spawn(self.leading.show(part))

    async def close(self) -> None:
        self._aside.shutdown(wait=False, cancel_futures=True)
        await super().close()
