"""Authorization checks for the group, offset and transaction APIs."""

from typing import Any

from tierd.broker.common.ports import NO_OFFSET
from tierd.broker.partitions.manager import PartitionManager
from tierd.broker.security.acl_binding import GROUP_OPERATION_TYPES
from tierd.broker.security.authorizer import (
    CLUSTER_DENIED,
    GROUP_DENIED,
    TOPIC_DENIED,
    TXN_DENIED,
    ApiCheck,
    Fields,
    Proceed,
    RequestAuth,
    Response,
    split,
    with_fields,
)
from tierd.broker.security.topic_checks import denied_rows
from tierd.protocol.codes import ApiKey, ErrorCode, Operation, ResourceType

# --- Authorization checks for the group and offset APIs.
_GROUP_KEY, _TRANSACTION_KEY = 0, 1
_GROUP_ERROR_VERSION = 2
"""Earlier versions of OffsetFetch report a group-level error on each partition."""
_NO_NODE: Fields = {"node_id": -1, "host": "", "port": -1}


def table() -> dict[ApiKey, ApiCheck]:
    return {
        ApiKey.FIND_COORDINATOR: find_coordinator,
        ApiKey.JOIN_GROUP: join,
        ApiKey.SYNC_GROUP: require_group_read({"error_code": GROUP_DENIED}),
        ApiKey.HEARTBEAT: require_group_read({"error_code": GROUP_DENIED}),
        ApiKey.LEAVE_GROUP: require_group_read({"error_code": GROUP_DENIED}),
        ApiKey.OFFSET_COMMIT: commit,
        ApiKey.OFFSET_FETCH: fetch,
        ApiKey.LIST_GROUPS: list_groups,
        ApiKey.DESCRIBE_GROUPS: describe,
        ApiKey.DELETE_GROUPS: delete,
        ApiKey.OFFSET_DELETE: delete_offsets,
        ApiKey.CONSUMER_GROUP_HEARTBEAT: heartbeat,
        ApiKey.CONSUMER_GROUP_DESCRIBE: consumer_describe,
    }


async def find_coordinator(auth: RequestAuth, request: Any, proceed: Proceed) -> Response:
    kind = getattr(request, "key_type", _GROUP_KEY)

    def allowed(key: str) -> bool:
        if kind == _GROUP_KEY:
            return auth.group(Operation.DESCRIBE, key)
        return kind != _TRANSACTION_KEY or auth.transaction(Operation.DESCRIBE, key)

    error = GROUP_DENIED if kind == _GROUP_KEY else TXN_DENIED
    denied = {"error_code": error, "error_message": None, **_NO_NODE}
    if auth.header.version < 4:
        return await proceed(request) if allowed(request.key) else denied
    keys, rejected = await split(request.coordinator_keys, allowed)
    response = await proceed(with_fields(request, coordinator_keys=tuple(keys)))
    return {**response, "coordinators": [*response["coordinators"], *({"key": key, **denied} for key in rejected)]}


def require_group_read(denial: Fields) -> ApiCheck:
    async def check(auth: RequestAuth, request: Any, proceed: Proceed) -> Response:
        return await proceed(request) if auth.group(Operation.READ, request.group_id) else denial

    return check


async def join(auth: RequestAuth, request: Any, proceed: Proceed) -> Response:
    if auth.group(Operation.READ, request.group_id):
        return await proceed(request)
    name = None if auth.header.version >= 7 else ""
    return {"error_code": GROUP_DENIED, "generation_id": -1, "protocol_name": name}


async def commit(auth: RequestAuth, request: Any, proceed: Proceed) -> Response:
    if not auth.group(Operation.READ, request.group_id):
        return {"topics": [denied_rows(topic, GROUP_DENIED) for topic in request.topics]}
    return await commit_readable_topics(auth, request, proceed)


async def commit_readable_topics(auth: RequestAuth, request: Any, proceed: Proceed) -> Response:
    """Commit only the offsets of topics that the client may read. Also used for TxnOffsetCommit."""
    allowed, rejected = await split(request.topics, lambda topic: auth.topic(Operation.READ, topic.name))
    response = await proceed(with_fields(request, topics=tuple(allowed)))
    return {**response, "topics": [*response["topics"], *(denied_rows(topic, TOPIC_DENIED) for topic in rejected)]}


async def fetch(auth: RequestAuth, request: Any, proceed: Proceed) -> Response:
    if auth.header.version < 8:
        if not auth.group(Operation.DESCRIBE, request.group_id):
            denial = _no_offsets(request, GROUP_DENIED)
            return denial if auth.header.version < _GROUP_ERROR_VERSION else {**denial, "topics": ()}
        allowed, rejected = await _split_topics(auth, request.topics)
        response = await proceed(with_fields(request, topics=allowed))
        return _filter_topics(auth, response, rejected)
    groups, denied = await split(request.groups, lambda group: auth.group(Operation.DESCRIBE, group.group_id))
    checked = [(group, *await _split_topics(auth, group.topics)) for group in groups]
    permitted = tuple(with_fields(group, topics=allowed) for group, allowed, _ in checked)
    response = await proceed(with_fields(request, groups=permitted))
    results = zip(response["groups"], checked, strict=True)
    rows = [_filter_topics(auth, row, rejected) for row, (_, _, rejected) in results]
    rows += ({**_no_offsets(group, GROUP_DENIED), "topics": (), "group_id": group.group_id} for group in denied)
    return {**response, "groups": rows}


async def _split_topics(auth: RequestAuth, topics: Any) -> tuple[Any, list[Any]]:
    """Split the topics by DESCRIBE permission. None means all topics; the response is then filtered instead."""
    if topics is None:
        return None, []
    allowed, rejected = await split(topics, lambda topic: auth.topic(Operation.DESCRIBE, topic.name))
    return tuple(allowed), rejected


def _filter_topics(auth: RequestAuth, response: Response, rejected: list[Any]) -> Response:
    if response["error_code"]:
        return response
    visible = [row for row in response["topics"] if auth.topic(Operation.DESCRIBE, row["name"], quiet=True)]
    return {**response, "topics": [*visible, *(denied_rows(topic, TOPIC_DENIED, **NO_OFFSET) for topic in rejected)]}


def _no_offsets(group: Any, error: ErrorCode) -> Fields:
    return {"topics": [denied_rows(topic, error, **NO_OFFSET) for topic in group.topics or ()], "error_code": error}


async def list_groups(auth: RequestAuth, request: Any, proceed: Proceed) -> Response:
    response = await proceed(request)
    if response["error_code"] or auth.cluster(Operation.DESCRIBE, quiet=True):
        return response
    rows = response["groups"]
    visible, _ = await split(rows, lambda row: auth.group(Operation.DESCRIBE, row["group_id"], quiet=True))
    return {**response, "groups": visible}


async def describe(auth: RequestAuth, request: Any, proceed: Proceed) -> Response:
    allowed, rejected = await split(request.groups, lambda name: auth.group(Operation.DESCRIBE, name))
    response = await proceed(with_fields(request, groups=tuple(allowed)))
    with_operations = getattr(request, "include_authorized_operations", False)
    visible = [_with_operations(auth, row) if with_operations else row for row in response["groups"]]
    return {**response, "groups": [*({"group_id": name, "error_code": GROUP_DENIED} for name in rejected), *visible]}


def _with_operations(auth: RequestAuth, row: Fields) -> Fields:
    bits = auth.permissions.operation_bits(GROUP_OPERATION_TYPES, ResourceType.GROUP, row["group_id"])
    return {**row, "authorized_operations": bits}


async def delete(auth: RequestAuth, request: Any, proceed: Proceed) -> Response:
    allowed, rejected = await split(request.groups_names, lambda name: auth.group(Operation.DELETE, name))
    response = await proceed(with_fields(request, groups_names=tuple(allowed)))
    denied = ({"group_id": name, "error_code": GROUP_DENIED} for name in rejected)
    return {**response, "results": [*response["results"], *denied]}


async def delete_offsets(auth: RequestAuth, request: Any, proceed: Proceed) -> Response:
    if not auth.group(Operation.DELETE, request.group_id):
        return {"error_code": GROUP_DENIED}
    allowed, rejected = await split(request.topics, lambda topic: auth.topic(Operation.READ, topic.name))
    response = await proceed(with_fields(request, topics=tuple(allowed)))
    if response["error_code"]:
        return response
    return {**response, "topics": [*response["topics"], *(denied_rows(topic, TOPIC_DENIED) for topic in rejected)]}


async def heartbeat(auth: RequestAuth, request: Any, proceed: Proceed) -> Response:
    """Authorize ConsumerGroupHeartbeat: it needs READ on the group and DESCRIBE on each topic subscribed to by name."""
    if not auth.group(Operation.READ, request.group_id):
        return {"error_code": GROUP_DENIED}
    topics = request.subscribed_topic_names or ()
    _, rejected = await split(topics, lambda name: auth.topic(Operation.DESCRIBE, name))
    if rejected:
        return {"error_code": TOPIC_DENIED}
    return await proceed(request)


async def consumer_describe(auth: RequestAuth, request: Any, proceed: Proceed) -> Response:
    """Authorize ConsumerGroupDescribe: it needs DESCRIBE on each group and on all of that group's assigned topics."""
    allowed, rejected = await split(request.group_ids, lambda name: auth.group(Operation.DESCRIBE, name))
    response = await proceed(with_fields(request, group_ids=tuple(allowed)))
    visible = [_check_assigned_topics(auth, row) for row in response["groups"]]
    if request.include_authorized_operations:
        visible = [row if row["error_code"] else _with_operations(auth, row) for row in visible]
    denied = [{"group_id": name, "error_code": GROUP_DENIED, "error_message": None} for name in rejected]
    return {**response, "groups": [*denied, *visible]}


def _check_assigned_topics(auth: RequestAuth, row: Fields) -> Fields:
    names = {
        topic["topic_name"]
        for member in row.get("members", ())
        for field in ("assignment", "target_assignment")
        for topic in member[field]["topic_partitions"]
    }
    if all([auth.topic(Operation.DESCRIBE, name, quiet=True) for name in names]):
        return row
    message = "The group has described topic(s) that the client is not authorized to describe."
    return {**row, "error_code": TOPIC_DENIED, "error_message": message, "members": ()}


# --- Authorization checks for InitProducerId and the transaction APIs.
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
            ApiKey.TXN_OFFSET_COMMIT: commit_in_transaction,
            ApiKey.WRITE_TXN_MARKERS: write_markers,
            ApiKey.DESCRIBE_TRANSACTIONS: describe_transactions,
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


async def commit_in_transaction(auth: RequestAuth, request: Any, proceed: Proceed) -> Response:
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


async def describe_transactions(auth: RequestAuth, request: Any, proceed: Proceed) -> Response:
    allowed, rejected = await split(request.transactional_ids, lambda name: auth.transaction(Operation.DESCRIBE, name))
    response = await proceed(with_fields(request, transactional_ids=tuple(allowed)))
    visible = [_filter_transaction_topics(auth, row) for row in response["transaction_states"]]
    denied = [{"transactional_id": name, "error_code": TXN_DENIED} for name in rejected]
    return {**response, "transaction_states": [*visible, *denied]}


def _filter_transaction_topics(auth: RequestAuth, row: Fields) -> Fields:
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
