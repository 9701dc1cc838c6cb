"""Handlers for ElectLeaders and OffsetForLeaderEpoch on a node that leads all of its partitions."""

from collections.abc import Iterable
from typing import Any, Final

from tierd.broker.common.tasks import iter_yielding
from tierd.broker.partitions.manager import PartitionManager
from tierd.broker.partitions.partition import Partition
from tierd.config.value_types import LONG_MAX
from tierd.wire.errors import ErrorCode
from tierd.wire.header import RequestHeader

Fields = dict[str, object]

_PREFERRED, _UNCLEAN = 0, 1
_UNDEFINED: Final = -1
_PARTITIONS_PER_YIELD: Final = 200


class ElectLeaders:
    """Handles ElectLeaders. No election is ever needed, because this node leads every partition that it has."""

    def __init__(self, partitions: PartitionManager) -> None:
        self._partitions = partitions

    async def __call__(self, header: RequestHeader, request: Any) -> Fields:
        kind = getattr(request, "election_type", _PREFERRED)
        if kind not in (_PREFERRED, _UNCLEAN):
            return {"error_code": ErrorCode.INVALID_REQUEST, "replica_election_results": ()}
        if request.topic_partitions is None:  # All partitions that need an election.
            return {"error_code": ErrorCode.NONE, "replica_election_results": ()}
        rows = [
            {"topic": requested.topic, "partition_result": self._rows(requested.topic, requested.partitions, kind)}
            for requested in request.topic_partitions
        ]
        return {"error_code": ErrorCode.NONE, "replica_election_results": rows}

    def _rows(self, topic: str, numbers: Iterable[int], kind: int) -> list[Fields]:
        codes = ((number, self._code(topic, number, kind)) for number in numbers)
        return [
            {"partition_id": number, "error_code": code, "error_message": _MESSAGES[code]} for number, code in codes
        ]

    def _code(self, topic: str, number: int, kind: int) -> ErrorCode:
        if self._partitions.serving(topic, number) is not None:
            return ErrorCode.ELECTION_NOT_NEEDED
        if self._partitions.missing_error(topic, number) is ErrorCode.UNKNOWN_TOPIC_OR_PARTITION:
            return ErrorCode.UNKNOWN_TOPIC_OR_PARTITION
        preferred = kind == _PREFERRED
        return ErrorCode.PREFERRED_LEADER_NOT_AVAILABLE if preferred else ErrorCode.ELIGIBLE_LEADERS_NOT_AVAILABLE


_NOT_SERVED: Final = "The only copy of the partition is in an offline data directory, or waits for the bucket."
_MESSAGES: Final = {
    ErrorCode.ELECTION_NOT_NEEDED: "Leader election not needed for topic partition.",
    ErrorCode.UNKNOWN_TOPIC_OR_PARTITION: "No such topic or partition.",
    ErrorCode.PREFERRED_LEADER_NOT_AVAILABLE: _NOT_SERVED,
    ErrorCode.ELIGIBLE_LEADERS_NOT_AVAILABLE: _NOT_SERVED,
}


class OffsetForLeaderEpoch:
    """Returns the end offset of a leader epoch, which clients use to detect log truncation."""

    def __init__(self, partitions: PartitionManager) -> None:
        self._partitions = partitions

    async def __call__(self, header: RequestHeader, request: Any) -> Fields:
        rows = []
        for topic in request.topics:
            requested = iter_yielding(topic.partitions, _PARTITIONS_PER_YIELD)
            rows.append({"topic": topic.topic, "partitions": [self._row(topic.topic, row) async for row in requested]})
        return {"topics": rows}

    def _row(self, topic: str, requested: Any) -> Fields:
        partition = self._partitions.serving(topic, requested.partition)
        if partition is None:
            return _epoch_row(requested.partition, self._partitions.missing_error(topic, requested.partition))
        client_epoch, latest = requested.current_leader_epoch, partition.log.leader_epoch
        if client_epoch >= 0 and client_epoch != latest:
            code = ErrorCode.FENCED_LEADER_EPOCH if client_epoch < latest else ErrorCode.UNKNOWN_LEADER_EPOCH
            return _epoch_row(requested.partition, code)
        if requested.leader_epoch > latest and partition.log.may_lag:
            return _epoch_row(requested.partition, ErrorCode.UNKNOWN_LEADER_EPOCH)
        epoch, end = _epoch_end(partition, requested.leader_epoch)
        is_last_epoch = end == partition.log.log_end or requested.leader_epoch > latest
        lost_nothing = partition.log.settings.visible_when_durable  # unless the host was rolled back
        if is_last_epoch and lost_nothing and self._partitions.has_unconfirmed_end(partition):
            # This request lacks the client's position. It keeps that, and its next Fetch shows whether it is ahead.
            epoch, end = requested.leader_epoch, LONG_MAX
        return _epoch_row(requested.partition, ErrorCode.NONE, epoch, end)


def _epoch_end(partition: Partition, epoch: int) -> tuple[int, int]:
    """Return the largest leader epoch up to *epoch*, and the offset at which it ends.

    If *epoch* is older than every known epoch, the offset is the start of the first known one.
    """
    log = partition.log
    if not 0 <= epoch <= log.leader_epoch:
        return _UNDEFINED, _UNDEFINED
    found = log.epoch_end(epoch)
    return found or (epoch, log.epochs[0].start_offset if log.epochs else log.log_end)


def _epoch_row(number: int, code: ErrorCode, epoch: int = _UNDEFINED, end: int = _UNDEFINED) -> Fields:
    return {"partition": number, "error_code": code, "leader_epoch": epoch, "end_offset": end}
