"""The tierer's process beside a Kafka broker: an archive's, which looks at the bucket and reads, and a `WatchTierer`.

First Configure, then OpenArchive, from which on closed segments are kept; then all that an archive is asked.
NextFollowed and Tailing are about Kafka's own files.
"""

import asyncio
import logging
from collections.abc import Mapping
from dataclasses import replace
from typing import Any

from tierd.base.errors import TierdError
from tierd.base.ids import PartitionId
from tierd.config.state_files import CACHE, COPIES
from tierd.remote.failures import BUCKET_ERRORS, Operation
from tierd.remote.keyring import load_ring
from tierd.remote.open import Bucket
from tierd.remote.readonly import ReadOnlyStore
from tierd.tiering import messages as m
from tierd.tiering.archive.keeper import Keeper
from tierd.tiering.archive.process import ArchiveProcess
from tierd.tiering.archive.survey import Survey
from tierd.tiering.equipment import equip, open_catalog, reader_options
from tierd.tiering.keys import try_keys
from tierd.tiering.reader import RemoteReader
from tierd.tiering.verbs import Outcome
from tierd.tiering.watching import messages as w
from tierd.tiering.watching.beside import beside
from tierd.tiering.watching.cluster import ClusterSilent
from tierd.tiering.watching.tierer import WatchTierer
from tierd.tiering.watching.values import Ends

log = logging.getLogger(__name__)


class WatchProcess(ArchiveProcess):
    """See the module."""

    _watching: WatchTierer | None = None
    _opened: "asyncio.Task[None] | None" = None
    _always: "tuple[asyncio.Task[None], ...]" = ()

    async def _configure(self, message: m.Configure) -> m.Message:
        options = message.options
        assert options.watch is not None
        ring = load_ring(options.remote.encryption.key_files, options.remote.encryption.active)
        self._equipment = has = await equip(options, ring, self._clock, self._disk)
        look = Bucket(ReadOnlyStore(has.store), has.bucket.keys, has.bucket.url, ring)
        survey = Survey(look, has.catalog)
        reading = replace(reader_options(options), pass_gaps=True)
        self._reader = reader = RemoteReader(
            look.store, has.catalog, options.state_dir / CACHE, self._clock, reading, ring, survey.has_passed
        )
        self._keeper = Keeper(
            survey, options.remote.refresh_interval_ms, forget=reader.forget, rearranged=reader.rearranged
        )
        self._tierer = self._watching = WatchTierer(
            options,
            self._clock,
            has.bucket,
            open_catalog(options.state_dir / COPIES),
            await asyncio.to_thread(beside, options.watch, options.node_id, self._disk, self._clock),
            disk=self._disk,
            survey=survey,
            forget=reader.forget,
            fatal=self.fatal,
        )
        return m.Done(message.call)

    async def _call(self, message: Any) -> None:
        if isinstance(message, w.NextFollowed):
            self._send(w.FollowedNews(message.call, *await self._open_watching().following.telling.news()))
        else:
            await super()._call(message)

    def _message(self, body: bytes, fds: list[int]) -> None:
        message = m.unpack(body)
        if isinstance(message, w.Tailing):
            self._open_watching().tailed(message.parts)
        else:
            super()._message(body, fds)

    def _open_watching(self) -> WatchTierer:
        if self._watching is None:
            raise TierdError("the tierer is not configured yet")
        return self._watching

    def _moved(self, ends: Mapping[PartitionId, Ends]) -> None:
        self._send(w.EndsMoved(tuple(w.PartitionEnds(part, one) for part, one in ends.items())))

    async def _run(self, message: m.Run) -> m.Ran:
        if message.verb != "copy":
            return await super()._run(message)
        tierer = self._open_watching()
        following, totals = tierer.following, tierer.copying.totals
        segments, size_bytes = totals.segments, totals.bytes
        await (following.catch_up() if message.wait else following.look())  # includes segments that just closed
        if message.dry or not message.wait:
            return await super()._run(message)
        await following.filling.now()
        result = (await super()._run(message)).result
        if result.outcome is Outcome.DONE and following.asking.silence and tierer.keeping.pins.unsure_ends:
            result = replace(result, outcome=Outcome.PINNED, detail=f"closed segments wait: {following.asking.silence}")
        return m.Ran(
            message.call, replace(result, segments=totals.segments - segments, bytes=totals.bytes - size_bytes)
        )

    async def _ping(self, message: m.Ping) -> m.Alive:
        alive = await super()._ping(message)
        if self._watching is None:
            return alive
        following = self._watching.following
        return replace(alive, hindrances=tuple(following.hindrances()), pinned_bytes=following.keeping.only_here_bytes)

    async def _open_archive(self, message: m.OpenArchive) -> m.Message:
        """Answers without a topic when the bucket is silent: what closes is to be kept meanwhile."""
        tierer = self._open_watching()
        self._always = asyncio.create_task(tierer.follow()), asyncio.create_task(tierer.tail(self._moved))
        for task in self._always:
            task.add_done_callback(self._looked)
        self._opened = asyncio.create_task(self._open_bucket(tierer))
        done, _ = await asyncio.wait({self._opened}, timeout=tierer.state.options.silence_ms / 1000)
        for task in done:
            task.result()
        if not done:
            self._opened.add_done_callback(self._looked)
        tierer.schedule()
        return m.ArchiveOpened(message.call, ())

    async def _open_bucket(self, tierer: WatchTierer) -> None:
        """Once it answers. Raises StartRefused."""
        keeper, retry_s = self._open_keeper(), tierer.state.options.retry_ms / 1000
        while True:
            try:
                await tierer.enter()
                await keeper.catch_up()
                await asyncio.to_thread(try_keys, tierer.leading.survey.catalog, keeper.bucket)
            except (*BUCKET_ERRORS, ClusterSilent) as error:
                log.warning("cannot open the archive; retrying", extra={"why": str(error)})
                tierer.state.claim_status.record_failure(tierer.state.bucket.url, error)
                await asyncio.sleep(retry_s)
                retry_s = min(2 * retry_s, 30.0)
            else:
                break
        tierer.state.failures.succeeded(Operation.CLAIM)
        self._looking = asyncio.create_task(keeper.run(by_heads=True))
        self._looking.add_done_callback(self._looked)
        tierer.following.asked.set()

    async def close(self) -> None:
        running = [*self._always, *([] if self._opened is None else [self._opened])]
        for task in running:
            task.cancel()
        await asyncio.gather(*running, return_exceptions=True)
        await super().close()
