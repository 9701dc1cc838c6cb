"""The tierer's process where the bucket is only read: looks and reads, and nothing that writes or claims.

First message: Configure, second: OpenArchive; then NextArchive, reads and look-ups by time in any order.
"""

import asyncio
from dataclasses import replace
from typing import Any

from tierd.base.errors import TierdError
from tierd.base.ids import PartitionId
from tierd.config.state_files import CACHE
from tierd.ipc.calls import failed
from tierd.remote.keyring import load_ring
from tierd.remote.nodes import read_nodes
from tierd.remote.readonly import ReadOnlyStore
from tierd.tiering import messages as m
from tierd.tiering import verb_messages as v
from tierd.tiering.archive.keeper import Keeper
from tierd.tiering.archive.survey import Survey
from tierd.tiering.equipment import equip, reader_options
from tierd.tiering.process import Process
from tierd.tiering.reader import RemoteReader


class ArchiveProcess(Process):
    """See the module."""

    _keeper: Keeper | None = None
    _looking: "asyncio.Task[None] | None" = None

    async def _call(self, message: Any) -> None:
        match message:
            case m.OpenArchive():
                work = self._open_archive(message)
            case m.NextArchive():
                work = self._next(message)
            case v.GetFleet():
                work = self._fleet(message)
            case _:
                await super()._call(message)
                return
        try:
            reply = await work
        except (TierdError, OSError) as error:
            reply = failed(message.call, error)
        self._send(reply)

    async def _configure(self, message: m.Configure) -> m.Message:
        options = message.options
        ring = load_ring(options.remote.encryption.key_files)
        self._equipment = has = await equip(options, ring, self._clock, self._disk, ReadOnlyStore)
        reading = replace(reader_options(options), pass_gaps=True)
        self._reader = reader = RemoteReader(
            has.store, has.catalog, options.state_dir / CACHE, self._clock, reading, ring
        )
        self._keeper = Keeper(
            Survey(has.bucket, has.catalog),
            options.remote.refresh_interval_ms,
            forget=reader.forget,
            rearranged=reader.rearranged,
        )
        return m.Done(message.call)

    async def _open_archive(self, message: m.OpenArchive) -> m.Message:
        keeper = self._open_keeper()
        topics = await keeper.open()
        self._looking = asyncio.create_task(keeper.run())
        self._looking.add_done_callback(self._looked)
        return m.ArchiveOpened(message.call, topics)

    def _looked(self, task: "asyncio.Task[None]") -> None:
        if not task.cancelled() and (error := task.exception()) is not None:
            self.fatal(error)

    async def _next(self, message: m.NextArchive) -> m.Message:
        return m.ArchiveNews(message.call, *await self._open_keeper().news())

    async def _fleet(self, message: v.GetFleet) -> v.FleetFound:
        keeper = self._open_keeper()
        nodes = await asyncio.to_thread(lambda: tuple(read_nodes(keeper.bucket.store, keeper.bucket.keys)))
        return v.FleetFound(message.call, nodes, keeper.owners)

    def _open_keeper(self) -> Keeper:
        if self._keeper is None:
            raise TierdError("the tierer is not configured yet")
        return self._keeper

    def _suspect(self, part: PartitionId, key: str) -> None:
        """The next look shows what is left of the partition."""

    async def close(self) -> None:
        if self._looking is not None:
            self._looking.cancel()
            await asyncio.gather(self._looking, return_exceptions=True)
        has = self._equipment
        if has is not None:
            has.store.close()
        await super().close()
        if has is not None:
            has.catalog.close()
