"""Connects the broker's `WalCutter` with the tierer's `WalWriter`: the messages, and the proxy of each side."""

from collections.abc import AsyncIterable, Awaitable, Callable, Iterable, Sequence
from dataclasses import dataclass, replace
from itertools import count
from typing import TYPE_CHECKING, Protocol

from tierd.base.errors import TierdError
from tierd.base.ids import PartitionId
from tierd.ipc.rpc import Notification, Request, RpcPeer
from tierd.remote.format.wal.tables import Cut, CutResult, LoggedEnd, PartitionUpdate

if TYPE_CHECKING:
    from tierd.tiering.upload.scheduler import UploadScheduler
    from tierd.tiering.wal.writer import WalWriter


@dataclass(frozen=True)
class OpenWal(Request[dict[PartitionId, LoggedEnd]]):
    pass


@dataclass(frozen=True)
class StageUpdates(Notification):
    """Some of the partitions of a cut. One message with thousands of them would hold both event loops."""

    transfer_id: int
    updates: tuple[PartitionUpdate, ...]


@dataclass(frozen=True)
class WriteCut(Request[CutResult]):
    cut: Cut
    """Without its partitions, which are staged."""
    transfer_id: int
    staged_count: int


@dataclass(frozen=True)
class SelectUploading(Request[tuple[PartitionId, ...]]):
    parts: tuple[PartitionId, ...]


@dataclass(frozen=True)
class LogAgain(Notification):
    parts: tuple[PartitionId, ...]


@dataclass(frozen=True)
class SetWalBarrier(Request[int]):
    pass


class _Tierer(Protocol):
    rpc: RpcPeer

    @property
    def ready(self) -> bool: ...

    async def call[Reply](self, request: Request[Reply]) -> Reply: ...


class WalClient:
    """Implements the broker's `WalTier`, where its methods are documented."""

    def __init__(
        self,
        tierer: _Tierer,
        log_again: Callable[[Iterable[PartitionId]], None],
        set_barrier: Callable[[], Awaitable[int]],
    ) -> None:
        self._tierer = tierer
        self._transfer_ids = count(1)
        tierer.rpc.register(
            LogAgain.handled_by(lambda message: log_again(message.parts)),
            SetWalBarrier.handled_by(lambda request, _: set_barrier()),
        )

    async def open(self) -> dict[PartitionId, LoggedEnd]:
        return await self._tierer.call(OpenWal())

    async def write(self, cut: Cut, partitions: AsyncIterable[Sequence[PartitionUpdate]]) -> CutResult:
        transfer_id, staged_count = next(self._transfer_ids), 0
        async for updates in partitions:
            staged_count += len(updates)
            if self._tierer.ready:
                self._tierer.rpc.notify(StageUpdates(transfer_id, tuple(updates)))
        return await self._tierer.call(WriteCut(cut, transfer_id, staged_count))

    async def select_uploading(self, parts: tuple[PartitionId, ...]) -> tuple[PartitionId, ...]:
        return await self._tierer.call(SelectUploading(parts))


@dataclass(frozen=True)
class _CutterProxy:
    rpc: RpcPeer

    def log_again(self, parts: tuple[PartitionId, ...]) -> None:
        self.rpc.notify(LogAgain(parts))

    async def set_barrier(self) -> int:
        return await self.rpc.call(SetWalBarrier())


class _CutAssembler:
    """Keeps the updates of the newest transfer. The broker has abandoned any earlier one."""

    def __init__(self) -> None:
        self._transfer_id = 0
        self._updates: list[PartitionUpdate] = []

    def stage(self, message: StageUpdates) -> None:
        if message.transfer_id != self._transfer_id:
            self._transfer_id, self._updates = message.transfer_id, []
        self._updates += message.updates

    def assemble(self, request: WriteCut) -> Cut:
        """Raise TierdError if updates are missing, so that no cut is written with only some of its partitions."""
        updates: list[PartitionUpdate] = []
        if request.transfer_id == self._transfer_id:
            updates, self._updates = self._updates, []
        if len(updates) != request.staged_count:
            raise TierdError("the tierer has restarted while the WAL object was being written")
        return replace(request.cut, partitions=tuple(updates))


def register_wal_handlers(rpc: RpcPeer, writer: WalWriter, scheduler: UploadScheduler) -> None:
    assembler = _CutAssembler()
    rpc.register(
        OpenWal.handled_by(lambda request, _: writer.open(_CutterProxy(rpc))),
        StageUpdates.handled_by(assembler.stage),
        WriteCut.handled_by(lambda request, _: writer.write(assembler.assemble(request))),
        SelectUploading.handled_by(lambda request, _: tuple(filter(scheduler.is_progressing, request.parts))),
    )
