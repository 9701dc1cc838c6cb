"""Connects the broker's `WalCutter` with the tierer's `WalWriter`: the messages, and the proxy of each side."""

from collections.abc import Awaitable, Callable, Iterable
from dataclasses import dataclass
from typing import TYPE_CHECKING, Protocol

from tierd.base.ids import PartitionId
from tierd.ipc.rpc import Notification, Reply, Request, RpcPeer
from tierd.remote.wal.cut import Cut, CutResult, LoggedEnd

if TYPE_CHECKING:
    from tierd.tiering.upload.scheduler import UploadScheduler
    from tierd.tiering.wal.writer import WalWriter


@dataclass(frozen=True)
class OpenWal(Request[dict[PartitionId, LoggedEnd]]):
    pass


@dataclass(frozen=True)
class WriteCut(Request[CutResult]):
    cut: Cut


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

    async def call(self, request: Request[Reply]) -> Reply: ...


class WalClient:
    """Implements the broker's `WalTier`, where its methods are documented."""

    def __init__(
        self,
        tierer: _Tierer,
        log_again: Callable[[Iterable[PartitionId]], None],
        set_barrier: Callable[[], Awaitable[int]],
    ) -> None:
        self._tierer = tierer
        tierer.rpc.register(
            LogAgain.handled_by(lambda message: log_again(message.parts)),
            SetWalBarrier.handled_by(lambda request, _: set_barrier()),
        )

    async def open(self) -> dict[PartitionId, LoggedEnd]:
        return await self._tierer.call(OpenWal())

    async def write(self, cut: Cut) -> CutResult:
        return await self._tierer.call(WriteCut(cut))

    async def select_uploading(self, parts: tuple[PartitionId, ...]) -> tuple[PartitionId, ...]:
        return await self._tierer.call(SelectUploading(parts))


@dataclass(frozen=True)
class _CutterProxy:
    rpc: RpcPeer

    def log_again(self, parts: tuple[PartitionId, ...]) -> None:
        self.rpc.notify(LogAgain(parts))

    async def set_barrier(self) -> int:
        return await self.rpc.call(SetWalBarrier())


def register_wal_handlers(rpc: RpcPeer, writer: "WalWriter", scheduler: "UploadScheduler") -> None:
    rpc.register(
        OpenWal.handled_by(lambda request, _: writer.open(_CutterProxy(rpc))),
        WriteCut.handled_by(lambda request, _: writer.write(request.cut)),
        SelectUploading.handled_by(lambda request, _: tuple(filter(scheduler.is_progressing, request.parts))),
    )
