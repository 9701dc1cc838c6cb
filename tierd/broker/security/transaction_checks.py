"""Authorization checks for InitProducerId and the transaction APIs."""

from typing import Any

from tierd.broker.partitions.manager import PartitionManager
from tierd.broker.security.api_authorization import ApiCheck, Fields, Proceed, Response, split, with_fields
from tierd.broker.security.group_checks import commit_readable_topics
from tierd.broker.security.permissions import CLUSTER_DENIED, GROUP_DENIED, TOPIC_DENIED, TXN_DENIED, RequestAuth
from tierd.broker.security.topic_checks import denied_rows
from tierd.wire.acl_codes import Operation, ResourceType
from tierd.wire.api_versions import ApiKey
from tierd.wire.errors import ErrorCode

_BATCHED_VERSION = 4
"""From this version, AddPartitionsToTxn is an inter-broker API."""
_NO_PRODUCER: Fields = {"producer_id": -1, "producer_epoch": -1}


class TransactionChecks:
    def __init__(self, partitions: PartitionManager) -> None:
        self._partitions = partitions

    def table(self) -> dict[ApiKey, ApiCheck]:
        return {
            ApiKey.INIT_PRODUCER_ID: init,
            ApiKey.ADD_PARTITIONS_TO_TXN: self.add_partitions,
            ApiKey.ADD_OFFSETS_TO_TXN: add_offsets,
            ApiKey.END_TXN: end,
            ApiKey.TXN_OFFSET_COMMIT: commit,
            ApiKey.WRITE_TXN_MARKERS: write_markers,
            ApiKey.DESCRIBE_TRANSACTIONS: describe,
            ApiKey.LIST_TRANSACTIONS: list_transactions,
        }

    async def add_partitions(self, auth: RequestAuth, request: Any, proceed: Proceed) -> Response:
        if auth.header.version >= _BATCHED_VERSION:
            return await proceed(request) if auth.cluster(Operation.CLUSTER_ACTION) else {"error_code": CLUSTER_DENIED}
        topics = request.v3_and_below_topics
        if not auth.transaction(Operation.WRITE, request.v3_and_below_transactional_id):
            return _add_partitions_response(
                (topic.name, number, TXN_DENIED) for topic in topics for number in topic.partitions
            )
        _, rejected = await split(topics, lambda topic: auth.topic(Operation.WRITE, topic.name))
        denied = {topic.name for topic in rejected}
        if not denied:
            return await proceed(request)
        return _add_partitions_response(
            (topic.name, number, self._partition_error(topic.name, number, denied))
            for topic in topics
            for number in topic.partitions
        )

    def _partition_error(self, topic: str, number: int, denied: set[str]) -> ErrorCode:
        """Return a partition's error when some topic is denied, in which case no partition is added."""
        if topic in denied:
            return TOPIC_DENIED
        known = self._partitions.get(topic, number) is not None
        return ErrorCode.OPERATION_NOT_ATTEMPTED if known else ErrorCode.UNKNOWN_TOPIC_OR_PARTITION


def _add_partitions_response(errors: Any) -> Fields:
    by_topic: dict[str, list[Fields]] = {}
    for topic, number, code in errors:
        by_topic.setdefault(topic, []).append({"partition_index": number, "partition_error_code": code})
    rows = [{"name": topic, "results_by_partition": partitions} for topic, partitions in by_topic.items()]
    return {"results_by_topic_v3_and_below": rows}


async def init(auth: RequestAuth, request: Any, proceed: Proceed) -> Response:
    """Authorize InitProducerId.

    A transactional producer needs WRITE on its transactional id. An idempotent producer needs WRITE on any topic, or
    IDEMPOTENT_WRITE on the cluster.
    """
    if request.transactional_id is not None:
        if not auth.transaction(Operation.WRITE, request.transactional_id):
            return {"error_code": TXN_DENIED, **_NO_PRODUCER}
        return await proceed(request)
    if auth.permissions.may_any(Operation.WRITE, ResourceType.TOPIC) or auth.cluster(Operation.IDEMPOTENT_WRITE):
        return await proceed(request)
    return {"error_code": CLUSTER_DENIED, **_NO_PRODUCER}


async def add_offsets(auth: RequestAuth, request: Any, proceed: Proceed) -> Response:
    if not auth.transaction(Operation.WRITE, request.transactional_id):
        return {"error_code": TXN_DENIED}
    return await proceed(request) if auth.group(Operation.READ, request.group_id) else {"error_code": GROUP_DENIED}


async def end(auth: RequestAuth, request: Any, proceed: Proceed) -> Response:
    if auth.transaction(Operation.WRITE, request.transactional_id):
        return await proceed(request)
    return {"error_code": TXN_DENIED, **_NO_PRODUCER}


async def commit(auth: RequestAuth, request: Any, proceed: Proceed) -> Response:
    error = ErrorCode.NONE
    if not auth.transaction(Operation.WRITE, request.transactional_id):
        error = TXN_DENIED
    elif not auth.group(Operation.READ, request.group_id):
        error = GROUP_DENIED
    if error:
        return {"topics": [denied_rows(topic, error) for topic in request.topics]}
    return await commit_readable_topics(auth, request, proceed)


async def write_markers(auth: RequestAuth, request: Any, proceed: Proceed) -> Response:
    if auth.cluster(Operation.ALTER, quiet=True) or auth.cluster(Operation.CLUSTER_ACTION):
        return await proceed(request)
    markers = [
        {"producer_id": marker.producer_id, "topics": [denied_rows(topic, CLUSTER_DENIED) for topic in marker.topics]}
        for marker in request.markers
    ]
    return {"markers": markers}


async def describe(auth: RequestAuth, request: Any, proceed: Proceed) -> Response:
    allowed, rejected = await split(request.transactional_ids, lambda name: auth.transaction(Operation.DESCRIBE, name))
    response = await proceed(with_fields(request, transactional_ids=tuple(allowed)))
    visible = [_filter_topics(auth, row) for row in response["transaction_states"]]
    denied = [{"transactional_id": name, "error_code": TXN_DENIED} for name in rejected]
    return {**response, "transaction_states": [*visible, *denied]}


def _filter_topics(auth: RequestAuth, row: Fields) -> Fields:
    if row["error_code"]:
        return row
    topics = [topic for topic in row["topics"] if auth.topic(Operation.DESCRIBE, topic["topic"], quiet=True)]
    return {**row, "topics": topics}


async def list_transactions(auth: RequestAuth, request: Any, proceed: Proceed) -> Response:
    response = await proceed(request)
    if response["error_code"]:
        return response
    rows = response["transaction_states"]
    visible, _ = await split(
        rows, lambda row: auth.transaction(Operation.DESCRIBE, row["transactional_id"], quiet=True)
    )
    return {**response, "transaction_states": visible}
