"""Connects the broker's `WalCutter` with the tierer's `WalWriter`: the messages, and the proxy of each side."""

from collections.abc import AsyncIterable, Awaitable, Callable, Iterable, Sequence
from dataclasses import dataclass, replace
from itertools import count
from typing import TYPE_CHECKING

from tierd.base.errors import TierdError
from tierd.base.ids import PartitionId
from tierd.ipc.rpc import Notice, Procedure, RpcPeer
from tierd.remote.format.wal.tables import Cut, CutResult, LoggedEnd, PartitionUpdate

if TYPE_CHECKING:
    from tierd.daemon.tierer.client import TiererClient
    from tierd.tiering.upload.scheduler import UploadScheduler
    from tierd.tiering.wal.writer import WalWriter


@Procedure
def open_wal() -> dict[PartitionId, LoggedEnd]: ...


@Notice
def stage_updates(transfer_id: int, updates: tuple[PartitionUpdate, ...], /) -> None:
    """Some of the partitions of a cut. One message with thousands of them would hold both event loops."""


@Procedure
def write_cut(cut: Cut, transfer_id: int, staged_count: int, /) -> CutResult:
    """*cut* comes without its partitions, which are staged."""


@Procedure
def select_uploading(parts: tuple[PartitionId, ...], /) -> tuple[PartitionId, ...]: ...


@Notice
def request_logging(parts: tuple[PartitionId, ...], /) -> None: ...


@Procedure
def set_wal_barrier() -> int: ...


class WalClient:
    """Implements the broker's `WalTier`, where its methods are documented."""

    def __init__(
        self,
        tierer: TiererClient,
        log_again: Callable[[Iterable[PartitionId]], None],
        set_barrier: Callable[[], Awaitable[int]],
    ) -> None:
        self._tierer = tierer
        self._transfer_ids = count(1)
        tierer.rpc.register(
            request_logging.handled_by(log_again),
            set_wal_barrier.handled_by(set_barrier),
        )

    async def open(self) -> dict[PartitionId, LoggedEnd]:
        return await self._tierer.call(open_wal())

    async def write(self, cut: Cut, partitions: AsyncIterable[Sequence[PartitionUpdate]]) -> CutResult:
        transfer_id, staged_count = next(self._transfer_ids), 0
        async for updates in partitions:
            staged_count += len(updates)
            if self._tierer.ready:
                self._tierer.rpc.notify(stage_updates(transfer_id, tuple(updates)))
        return await self._tierer.call(write_cut(cut, transfer_id, staged_count))

    async def select_uploading(self, parts: tuple[PartitionId, ...]) -> tuple[PartitionId, ...]:
        return await self._tierer.call(select_uploading(parts))


@dataclass(frozen=True)
class _CutterProxy:
    rpc: RpcPeer

    def log_again(self, parts: tuple[PartitionId, ...]) -> None:
        self.rpc.notify(request_logging(parts))

    async def set_barrier(self) -> int:
        return await self.rpc.call(set_wal_barrier())


class _CutAssembler:
    """Keeps the updates of the newest transfer. The broker has abandoned any earlier one."""

    def __init__(self) -> None:
        self._transfer_id = 0
        self._updates: list[PartitionUpdate] = []

    def stage(self, transfer_id: int, updates: tuple[PartitionUpdate, ...]) -> None:
        if transfer_id != self._transfer_id:
            self._transfer_id, self._updates = transfer_id, []
        self._updates += updates

    def assemble(self, cut: Cut, transfer_id: int, staged_count: int) -> Cut:
        """Raise TierdError if updates are missing, so that no cut is written with only some of its partitions."""
        updates: list[PartitionUpdate] = []
        if transfer_id == self._transfer_id:
            updates, self._updates = self._updates, []
        if len(updates) != staged_count:
            raise TierdError("the tierer has restarted while the WAL object was being written")
        return replace(cut, partitions=tuple(updates))


def register_wal_handlers(rpc: RpcPeer, writer: WalWriter, scheduler: UploadScheduler) -> None:
    assembler = _CutAssembler()
    rpc.register(
        open_wal.handled_by(lambda: writer.open(_CutterProxy(rpc))),
        stage_updates.handled_by(assembler.stage),
        write_cut.handled_by(lambda *arguments: writer.write(assembler.assemble(*arguments))),
        select_uploading.handled_by(lambda parts: tuple(filter(scheduler.planner.is_progressing, parts))),
    )
