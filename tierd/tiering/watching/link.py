"""The broker's end beside a real Kafka: what an archive's does, and Kafka's own files. Loop thread only."""

import asyncio
import logging
import sys
from collections.abc import Callable, Iterable, Sequence
from typing import Any, Protocol

from tierd.base.clock import Clock
from tierd.base.errors import RemoteUnavailable
from tierd.base.ids import PartitionId
from tierd.remote.view import ArchivedTopic, RemoteStatus
from tierd.storage.view import FollowedPartition
from tierd.tiering import messages as m
from tierd.tiering.archive.link import ArchiveLink, Shows
from tierd.tiering.heartbeat import Patience
from tierd.tiering.options import Identity, OpenRequest, TiererOptions
from tierd.tiering.ports import LocalTier
from tierd.tiering.watching import messages as w
from tierd.tiering.watching.telling import with_ends

log = logging.getLogger(__name__)

COMMAND = (sys.executable, "-P", "-m", "tierd.tiering", "--watch")


class Tails(Protocol):
    """Who reads at live ends. `broker.tails.Tails` has this shape."""

    tell: Callable[[tuple[PartitionId, ...]], None]
    """Called with all of those partitions, whenever they are others than before."""


class Follows(Shows, Protocol):
    """What clients see of bucket and files. `broker.watched.Watched` has this shape."""

    @property
    def tails(self) -> Tails: ...

    def follow(self, partitions: Iterable[FollowedPartition], gone: Iterable[PartitionId]) -> None:
        """What lies on this disk: *partitions* are new or have changed, if only their ends; *gone* are no more."""


class WatchLink(ArchiveLink):
    """`open_archive` starts the first tierer; from then on what the bucket and Kafka's directories have is shown."""

    def __init__(
        self,
        options: TiererOptions,
        local: LocalTier,
        shows: Follows,
        clock: Clock,
        *,
        command: Sequence[str] = COMMAND,
        patience: Patience | None = None,
    ) -> None:
        super().__init__(options, local, shows, clock, command=command, patience=patience)
        self._follows = shows
        self._files: dict[PartitionId, FollowedPartition] = {}
        self._unnamed: set[PartitionId] = set()
        """Known from a tierer that has ended; the one that runs has not named them yet."""
        self._tailing: tuple[PartitionId, ...] = ()
        self._lost: str | None = None
        self._looking: asyncio.Task[None] | None = None
        shows.tails.tell = self._tail

    async def open_archive(self, identity: Identity) -> None:
        """What the bucket and the directories have comes as soon as it is found. Raises StartRefused,
        RemoteUnavailable."""
        await super().open_archive(identity)
        self._looking = asyncio.create_task(self._follow_files())
        self._looking.add_done_callback(self._files_followed)

    async def _start(self, request: OpenRequest) -> m.Opened:
        opened = await super()._start(request)
        self._unnamed = set(self._files)
        self._tail(self._tailing)
        return opened

    async def close(self) -> None:
        if self._looking is not None:
            self._looking.cancel()
            await asyncio.gather(self._looking, return_exceptions=True)
        await super().close()

    async def status(self) -> dict[PartitionId, RemoteStatus]:
        """What waits of those that the broker leads; of others what the last look at the bucket showed."""
        told: m.StatusFound = await self._ask(m.GetStatus)
        return await super().status() | {row.remote.id: row for row in told.rows}

    @property
    def trouble(self) -> str | None:
        return super().trouble or self._lost

    def _show_all(self, topics: Sequence[ArchivedTopic]) -> None:
        """It does not wait for the bucket: what was shown stays, and what is new comes as news."""
        self._show(topics, ())

    def _take_message(self, message: Any, fds: list[int]) -> None:
        if isinstance(message, w.EndsMoved):
            self._ends_moved(message)
        else:
            super()._take_message(message, fds)

    # --- Kafka's files -----------------------------------------------------------------------------------------------
    async def _follow_files(self) -> None:
        while True:
            await self.running.wait()
            try:
                news: w.FollowedNews = await self._ask(w.NextFollowed)
            except RemoteUnavailable:  # it has ended; the next one names them all
                await self._child.gone.wait()
                continue
            self._take_files(news)

    def _take_files(self, news: w.FollowedNews) -> None:
        self._unnamed.difference_update(one.id for one in news.partitions)
        gone = set(news.gone)
        if news.complete:
            gone |= self._unnamed
            self._unnamed = set()
        for part in gone:
            self._files.pop(part, None)
        self._files.update((one.id, one) for one in news.partitions)
        self._follows.follow(news.partitions, gone)

    def _ends_moved(self, message: w.EndsMoved) -> None:
        moved = []
        for part, ends in ((one.part, one.ends) for one in message.ends):
            known = self._files.get(part)
            if known is not None:  # else it is named with its ends soon
                self._files[part] = now = with_ends(known, ends)
                moved.append(now)
        self._follows.follow(moved, ())

    def _files_followed(self, task: "asyncio.Task[None]") -> None:
        """Nobody expected an error: what is shown stays as it is, and that is told."""
        if not task.cancelled() and (error := task.exception()) is not None:
            self._lost = f"what is new in Kafka's directories is not shown until a restart: {error!r}"
            log.critical("Kafka's files are not followed any more", exc_info=error)

    def _tail(self, parts: tuple[PartitionId, ...]) -> None:
        self._tailing = parts
        if self.ready:
            self._tell(w.Tailing(parts))
