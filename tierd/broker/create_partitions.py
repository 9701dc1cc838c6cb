"""CreatePartitions: a topic grows; it never shrinks."""

import logging
from collections import Counter
from typing import Any

from tierd.base.errors import DiskFull
from tierd.broker.topics import TopicError, TopicManager, replica_assignment_error
from tierd.wire.errors import ErrorCode
from tierd.wire.header import RequestHeader

log = logging.getLogger(__name__)


class CreatePartitions:
    """Adds partitions to a topic. The partition count can never decrease."""

    def __init__(self, topics: TopicManager, *, node_id: int) -> None:
        self._topics = topics
        self._node_id = node_id

    async def __call__(self, header: RequestHeader, request: Any) -> dict[str, object]:
        name_counts = Counter(requested.name for requested in request.topics)
        rows = []
        for requested in {requested.name: requested for requested in request.topics}.values():
            code, message = ErrorCode.NONE, None
            try:
                if name_counts[requested.name] > 1:
                    raise TopicError(ErrorCode.INVALID_REQUEST, f"Duplicate topic name: {requested.name}")
                self._check_assignments(requested)
                await self._topics.add_partitions(requested.name, requested.count, check_only=request.validate_only)
            except TopicError as error:
                code, message = error.code, error.message
            except (DiskFull, OSError) as error:
                log.error("cannot create partitions", extra={"topic": requested.name, "why": str(error)})
                code, message = ErrorCode.KAFKA_STORAGE_ERROR, str(error)
            rows.append({"name": requested.name, "error_code": code, "error_message": message})
        return {"results": rows}

    def _check_assignments(self, requested: Any) -> None:
        replicas = [row.broker_ids for row in requested.assignments or ()]
        if (reason := replica_assignment_error(-1, replicas, self._node_id)) is not None:
            raise TopicError(ErrorCode.INVALID_REPLICA_ASSIGNMENT, reason)
