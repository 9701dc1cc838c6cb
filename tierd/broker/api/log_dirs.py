"""Handlers for DescribeLogDirs, AlterReplicaLogDirs and the reassignment APIs that kafka-reassign-partitions uses."""

from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

from tierd.base.errors import DiskFull
from tierd.broker.common.tasks import iter_yielding
from tierd.broker.maintenance.log_dir_moves import LogDirMover
from tierd.broker.partitions.data_dirs import DataDir
from tierd.broker.partitions.manager import PartitionManager
from tierd.broker.partitions.partition import Partition
from tierd.wire.errors import ErrorCode
from tierd.wire.header import RequestHeader

Row = dict[str, object]
_MOVES_PER_YIELD = 16


class DescribeLogDirs:
    """Lists the partitions of each data directory. Sizes are local, or local plus remote if *with_remote* is set."""

    def __init__(self, partitions: PartitionManager, moves: LogDirMover, *, with_remote: bool) -> None:
        self._partitions = partitions
        self._moves = moves
        self._with_remote = with_remote

    async def __call__(self, header: RequestHeader, request: Any) -> Row:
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


class AlterReplicaLogDirs:
    """Starts moves between data directories, and responds without waiting for them."""

    def __init__(self, partitions: PartitionManager, moves: LogDirMover) -> None:
        self._partitions = partitions
        self._moves = moves

    async def __call__(self, header: RequestHeader, request: Any) -> Row:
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


class AlterPartitionReassignments:
    """Handles AlterPartitionReassignments. There is only one node, so an assignment to it changes nothing and any other
    is rejected."""

    def __init__(self, partitions: PartitionManager, node_id: int) -> None:
        self._partitions = partitions
        self._node_id = node_id

    async def __call__(self, header: RequestHeader, request: Any) -> Row:
        topics = [{"name": topic.name, "partitions": list(self._rows(topic))} for topic in request.topics]
        return {
            "error_code": 0,
            "error_message": None,
            "allow_replication_factor_change": getattr(request, "allow_replication_factor_change", True),
            "responses": topics,
        }

    def _rows(self, requested: Any) -> Iterator[Row]:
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


class ListPartitionReassignments:
    """Handles ListPartitionReassignments. The list is always empty, because partitions never move to another node."""

    async def __call__(self, header: RequestHeader, request: Any) -> Row:
        return {"error_code": 0, "error_message": None, "topics": ()}
