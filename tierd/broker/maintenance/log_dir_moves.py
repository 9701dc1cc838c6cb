"""Moves partitions between data directories while they stay online, one at a time (AlterReplicaLogDirs).

The log is copied to a `-future` directory in the target until the copy has nearly caught up. The remainder is copied on
the event loop, so that no append can intervene. Then the copy is renamed, the log switches to it, and the old directory
is removed. At every step the topic database (the registry) records which copy is authoritative (see `move_recovery`),
so a crash leaves one complete copy. Remote segments are keyed by topic id and do not move.
"""

import asyncio
import logging
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, replace
from uuid import UUID

from tierd.base.errors import CorruptFile, DiskFull
from tierd.base.ids import PartitionId
from tierd.broker.common.ports import RemoteTier
from tierd.broker.common.tasks import BackgroundTasks
from tierd.broker.maintenance.group_commit import GroupCommitter
from tierd.broker.partitions.data_dirs import DataDir
from tierd.broker.partitions.manager import PartitionManager
from tierd.broker.partitions.partition import Partition
from tierd.broker.partitions.registry import MoveRow
from tierd.storage.errors import StorageFailed
from tierd.storage.format import file_names
from tierd.storage.logdir.partition_copy import CopyStopped, PartitionCopy

log = logging.getLogger(__name__)


SWAP_BYTES = 2 * 1024 * 1024
"""The most that the final round copies on the event loop, which takes a few milliseconds."""
_BUSY_POLL_S = 1.0
"""How often a move checks whether a compaction or repair that blocks it has finished."""


@dataclass(slots=True, eq=False)
class Move:
    """A move of a partition to another data directory, in progress or queued."""

    partition: Partition
    target: DataDir
    copy: PartitionCopy | None = None
    cancelled: bool = False

    @property
    def copied_bytes(self) -> int:
        return 0 if self.copy is None else self.copy.size_bytes


class LogDirMover:
    """Queues and runs partition moves between data directories. Event loop thread only; copying runs in a thread."""

    def __init__(
        self,
        partitions: PartitionManager,
        tier: RemoteTier | None,
        commits: GroupCommitter,
        *,
        swap_bytes: int = SWAP_BYTES,
    ) -> None:
        self._commits = commits
        self._partitions = partitions
        self._tier = tier
        self._swap_bytes = swap_bytes
        self._moves: dict[PartitionId, Move] = {}
        self.idle = asyncio.Event()
        """Set while no move is in progress or queued."""
        self.idle.set()
        self._queue: asyncio.Queue[Move] = asyncio.Queue()
        self._thread = ThreadPoolExecutor(1, "move")
        self._registry_lock = asyncio.Lock()
        """Held from deciding on a change to a move's registry row until it is written."""
        self._tasks = BackgroundTasks()
        self._stopping = False
        self._stopped = asyncio.Event()

    def __iter__(self) -> Iterator[Move]:
        return iter(list(self._moves.values()))

    def get(self, part: PartitionId) -> Move | None:
        return self._moves.get(part)

    async def resume(self) -> None:
        """Restart the moves that a shutdown interrupted."""
        for part, target in self._partitions.offline_partitions.unfinished:
            partition = self._partitions.by_id(part)
            if partition is not None and target.online:
                await self.begin(partition, target)

    async def begin(self, partition: Partition, target: DataDir) -> None:
        """Move *partition* to *target*, cancelling any move of it to another directory. Raise DiskFull."""
        await self._tasks.run_shielded(self._begin(partition, target))

    async def _begin(self, partition: Partition, target: DataDir) -> None:
        async with self._registry_lock:
            existing = self._moves.get(partition.id)
            if existing is not None and existing.target is target:
                return
            if existing is not None:
                self._forget(existing)
                if existing.copy is None:
                    await asyncio.to_thread(self._partitions.registry.end_move, partition.id)
            source = self._partitions.data_dirs.of(partition.log)
            if source is target:
                return
            assert source.id is not None
            assert target.id is not None
            # A placeholder name, because the copy does not exist yet.
            folder = file_names.marked_directory(partition.name, UUID(int=0), file_names.DirectoryMark.FUTURE)
            row = MoveRow(part=partition.id, source=source.id, target=target.id, folder=folder)
            await asyncio.to_thread(self._partitions.registry.save_move, row)
            move = self._moves[partition.id] = Move(partition, target)
            target.moving_in += 1
            self.idle.clear()
            self._queue.put_nowait(move)

    def _forget(self, move: Move) -> None:
        move.cancelled = True
        move.target.moving_in -= 1
        del self._moves[move.partition.id]
        if not self._moves:
            self.idle.set()

    async def run(self) -> None:
        """Run queued moves until `stop` is called. Unfinished moves restart at the next startup."""
        try:
            while (move := await self._next()) is not None:
                if not move.cancelled:
                    await self._move(move)
        finally:
            await self._tasks.drain()
            self._thread.shutdown(wait=True)

    def stop(self) -> None:
        self._stopping = True
        self._stopped.set()

    async def _next(self) -> Move | None:
        waiting = asyncio.ensure_future(self._queue.get())
        stopped = asyncio.ensure_future(self._stopped.wait())
        await asyncio.wait({waiting, stopped}, return_when=asyncio.FIRST_COMPLETED)
        stopped.cancel()
        if not self._stopping:
            return waiting.result()
        waiting.cancel()
        return None

    def _should_abort(self, move: Move) -> bool:
        """Return whether there is no point in continuing. The copy thread calls this too."""
        return self._stopping or move.cancelled or move.partition.deleted or move.partition.offline

    async def _move(self, move: Move) -> None:
        partition, data_dirs = move.partition, self._partitions.data_dirs
        source = data_dirs.of(partition.log)
        if self._should_abort(move) or not move.target.online or source.directory is None:
            if self._moves.get(partition.id) is move:
                self._forget(move)  # The registry row stays for the next startup.
            return
        assert move.target.directory is not None
        assert source.id is not None
        assert move.target.id is not None
        copy = move.copy = move.target.directory.copy_of(partition.log, source.directory)
        row = MoveRow(part=partition.id, source=source.id, target=move.target.id, folder=copy.target.name)
        fields = {"partition": str(partition), "from": str(source.path), "to": str(move.target.path)}
        log.info("move started", extra=fields)
        try:
            await self._save(move, row)
            await self._commits.empty_journal(move.target.directory)  # It has entries of a log that was there before.
            await self._catch_up(move, copy)
            if self._should_abort(move):
                raise CopyStopped(f"move of {partition} aborted")
            self._swap(move, copy, source, row)
        except CopyStopped:
            await self._abort(move, row)
        except (DiskFull, CorruptFile, StorageFailed, OSError) as error:
            log.error("move failed", extra={**fields, "why": str(error)})
            await self._abort(move, row)
        else:
            log.info("move finished", extra={**fields, "bytes": partition.log.size_bytes})
            self._forget(move)

    async def _save(self, move: Move, row: MoveRow) -> None:
        async with self._registry_lock:
            if self._should_abort(move):
                raise CopyStopped(f"move of {move.partition} aborted")
            await asyncio.to_thread(self._partitions.registry.save_move, row)

    async def _catch_up(self, move: Move, copy: PartitionCopy) -> None:
        """Copy in a thread until little remains and only appends are changing the files."""
        local_log = move.partition.log
        await self._in_thread(copy.begin)
        while True:
            name, size_bytes = local_log.active_log()
            repairs = local_log.repairs
            await self._in_thread(lambda n=name, s=size_bytes: copy.round(n, s, lambda: self._should_abort(move)))  # type: ignore[misc]
            busy = local_log.compaction.running or local_log.repairing
            # After a repair, the truncated files would be copied again on the event loop.
            unrepaired = local_log.repairs == repairs
            if unrepaired and not busy and local_log.size_bytes - copy.size_bytes <= self._swap_bytes:
                return
            if self._should_abort(move):
                return
            if busy:
                await asyncio.sleep(_BUSY_POLL_S)

    async def _in_thread[Result](self, work: Callable[[], Result]) -> Result:
        return await asyncio.get_running_loop().run_in_executor(self._thread, work)

    def _swap(self, move: Move, copy: PartitionCopy, source: DataDir, row: MoveRow) -> None:
        """Switch to the copy without yielding. On DiskFull or OSError, the log stays in the source directory."""
        partition, registry = move.partition, self._partitions.registry
        local_log = partition.log
        assert source.directory is not None
        assert move.target.directory is not None
        local_log.settle_files()
        copy.round(*local_log.active_log())
        registry.save_move(replace(row, swapped=True))
        try:
            move.target.directory.take_in(local_log, copy)
        except DiskFull, OSError:
            registry.save_move(row)  # Must precede the next append, after which only the source is complete.
            raise
        try:
            source.directory.let_go(partition.name)
            registry.place({partition.id: row.target})
            registry.end_move(partition.id)
        except (DiskFull, OSError) as error:
            # The next startup finds the move in the registry and completes it.
            log.error("cannot clean up after the move", extra={"partition": str(partition), "why": str(error)})
        partition.notify_tierer(self._tier)

    async def _abort(self, move: Move, row: MoveRow) -> None:
        """Delete the partial copy, even at shutdown: Kafka would take it for complete if it opened the directory. If
        that fails, the move stays in the registry and the next startup deletes the copy."""
        async with self._registry_lock:
            current = self._moves.get(row.part)
            directory = move.target.directory
            if directory is not None and move.target.online:
                try:
                    directory.discard(move.partition.name, row.folder)
                    if current is None or (current is move and not self._stopping):
                        await asyncio.to_thread(self._partitions.registry.end_move, row.part)
                except (DiskFull, OSError) as error:
                    log.error("cannot delete the partial copy", extra={"folder": row.folder, "why": str(error)})
            if current is move:
                self._forget(move)
