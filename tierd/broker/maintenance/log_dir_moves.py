"""Moves partitions between data directories while they stay online, one at a time (AlterReplicaLogDirs).

The log is copied to a `-future` directory in the target until the copy has nearly caught up. The remainder is copied on
the event loop, so that no append can intervene. Then the copy is renamed, the log switches to it, and the old directory
is removed. At every step the topic database (the registry) records which copy is authoritative (see `data_dirs.py`),
so a crash leaves one complete copy. Remote segments are keyed by topic id and do not move.
"""

import asyncio
import logging
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any
from uuid import UUID

from tierd.base.errors import CorruptFile, DiskFull
from tierd.base.ids import PartitionId
from tierd.broker.common.ports import Handler, RemoteTier
from tierd.broker.common.tasks import BackgroundTasks, iter_yielding
from tierd.broker.maintenance.group_commit import GroupCommitter
from tierd.broker.partitions.data_dirs import DataDir
from tierd.broker.partitions.manager import PartitionManager
from tierd.broker.partitions.partition import Partition
from tierd.broker.partitions.registry import MoveRow
from tierd.config.model import Settings
from tierd.protocol.codes import ApiKey, ErrorCode
from tierd.protocol.primitives import RequestHeader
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
        self._queue: asyncio.Queue[Move | None] = asyncio.Queue()
        self._thread = ThreadPoolExecutor(1, "move")
        self._registry_lock = asyncio.Lock()
        """Held from deciding on a change to a move's registry row until it is written."""
        self._tasks = BackgroundTasks()
        self._stopping = False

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
            while (move := await self._queue.get()) is not None and not self._stopping:
                if not move.cancelled:
                    await self._move(move)
        finally:
            await self._tasks.drain()
            self._thread.shutdown(wait=True)

    def stop(self) -> None:
        self._stopping = True
        self._queue.put_nowait(None)  # wakes `run`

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
            repairs = local_log.integrity.repairs
            await self._in_thread(lambda n=name, s=size_bytes: copy.round(n, s, lambda: self._should_abort(move)))  # type: ignore[misc]
            busy = local_log.compaction.running or local_log.integrity.repairing
            # After a repair, the truncated files would be copied again on the event loop.
            unrepaired = local_log.integrity.repairs == repairs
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


# --- Handlers for DescribeLogDirs, AlterReplicaLogDirs and the reassignment APIs that kafka-reassign-partitions uses.
Row = dict[str, object]
_MOVES_PER_YIELD = 16


class LogDirHandlers:
    def __init__(self, partitions: PartitionManager, moves: LogDirMover, settings: Settings) -> None:
        self._partitions = partitions
        self._moves = moves
        self._with_remote = settings.log_dirs_with_remote
        self._node_id = settings.node_id

    def table(self) -> dict[ApiKey, Handler]:
        return {
            ApiKey.DESCRIBE_LOG_DIRS: self.describe,
            ApiKey.ALTER_REPLICA_LOG_DIRS: self.alter,
            ApiKey.ALTER_PARTITION_REASSIGNMENTS: self.alter_reassignments,
            ApiKey.LIST_PARTITION_REASSIGNMENTS: self.list_reassignments,
        }

    async def describe(self, header: RequestHeader, request: Any) -> Row:
        """List the partitions of each data directory. Sizes are local, unless a setting adds the remote ones."""
        wanted = None if request.topics is None else {row.topic: set(row.partitions) for row in request.topics}
        rows: dict[DataDir, dict[str, list[Row]]] = {data_dir: {} for data_dir in self._partitions.data_dirs}
        for partition in (*self._partitions, *self._partitions.read_only):
            topic, number = partition.name.topic, partition.name.partition
            if wanted is None or number in wanted.get(topic, ()):
                data_dir = self._partitions.data_dirs.of(partition.log)
                row = _row(partition, self._size_bytes(partition), 0, future=False)
                rows[data_dir].setdefault(topic, []).append(row)
                self._add_future(rows, partition)
        return {"error_code": 0, "results": [_directory(data_dir, topics) for data_dir, topics in rows.items()]}

    def _size_bytes(self, partition: Partition) -> int:
        remote = partition.remote if self._with_remote else None
        return partition.log.size_bytes + (0 if remote is None else remote.size_bytes)

    def _add_future(self, rows: dict[DataDir, dict[str, list[Row]]], partition: Partition) -> None:
        move = self._moves.get(partition.id)
        if move is not None:
            local_log = partition.log
            remaining = 1 - move.copied_bytes / local_log.size_bytes if local_log.size_bytes else 0.0
            lag = round(remaining * (local_log.log_end - local_log.local_start))
            row = _row(partition, move.copied_bytes, max(lag, 0), future=True)
            rows[move.target].setdefault(partition.name.topic, []).append(row)

    async def alter(self, header: RequestHeader, request: Any) -> Row:
        """Start moves between data directories, and respond without waiting for them."""
        results: dict[str, list[Row]] = {}
        requested = [
            (entry.path, topic.name, n) for entry in request.dirs for topic in entry.topics for n in topic.partitions
        ]
        async for path, topic, number in iter_yielding(requested, _MOVES_PER_YIELD):
            row = {"partition_index": number, "error_code": await self._begin(path, topic, number)}
            results.setdefault(topic, []).append(row)
        return {"results": [{"topic_name": topic, "partitions": rows} for topic, rows in results.items()]}

    async def _begin(self, path: str, topic: str, number: int) -> ErrorCode:
        target = self._partitions.data_dirs.at(Path(path))
        if target is None:
            return ErrorCode.LOG_DIR_NOT_FOUND
        partition = self._partitions.serving(topic, number)
        if partition is None:
            return self._partitions.missing_error(topic, number)
        if partition.log.read_only is not None:
            return ErrorCode.POLICY_VIOLATION
        if not target.online:
            return ErrorCode.KAFKA_STORAGE_ERROR
        try:
            await self._moves.begin(partition, target)
        except DiskFull:
            return ErrorCode.KAFKA_STORAGE_ERROR
        return ErrorCode.NONE

    async def alter_reassignments(self, header: RequestHeader, request: Any) -> Row:
        """There is only one node, so an assignment to it changes nothing and any other is rejected."""
        topics = [{"name": topic.name, "partitions": list(self._reassignment_rows(topic))} for topic in request.topics]
        return {
            "error_code": 0,
            "error_message": None,
            "allow_replication_factor_change": getattr(request, "allow_replication_factor_change", True),
            "responses": topics,
        }

    def _reassignment_rows(self, requested: Any) -> Iterator[Row]:
        topic = self._partitions.topic(requested.name)
        for row in requested.partitions:
            code, message = ErrorCode.NONE, None
            if topic is None or not 0 <= row.partition_index < topic.row.partitions:
                code, message = ErrorCode.UNKNOWN_TOPIC_OR_PARTITION, "The topic or partition does not exist."
            elif row.replicas is None:
                code, message = ErrorCode.NO_REASSIGNMENT_IN_PROGRESS, "No partition reassignment is in progress."
            elif list(row.replicas) != [self._node_id]:
                code, message = ErrorCode.INVALID_REPLICA_ASSIGNMENT, f"Replicas can only be on node {self._node_id}."
            yield {"partition_index": row.partition_index, "error_code": code, "error_message": message}

    async def list_reassignments(self, header: RequestHeader, request: Any) -> Row:
        """The list is always empty, because partitions never move to another node."""
        return {"error_code": 0, "error_message": None, "topics": ()}


def _row(partition: Partition, size_bytes: int, lag: int, *, future: bool) -> Row:
    return {
        "partition_index": partition.name.partition,
        "partition_size": size_bytes,
        "offset_lag": lag,
        "is_future_key": future,
    }


def _directory(data_dir: DataDir, topics: Mapping[str, list[Row]]) -> Row:
    space = data_dir.space()
    total_bytes, usable_bytes = space or (-1, -1)
    topic_rows = [{"name": topic, "partitions": partitions} for topic, partitions in sorted(topics.items())]
    return {
        "error_code": ErrorCode.KAFKA_STORAGE_ERROR if space is None else ErrorCode.NONE,
        "log_dir": str(data_dir.path),
        "topics": () if space is None else topic_rows,
        "total_bytes": total_bytes,
        "usable_bytes": usable_bytes,
        "is_cordoned": False,
    }
