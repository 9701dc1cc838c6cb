"""Authorization checks for the group and offset APIs."""

from typing import Any

from tierd.broker.common.acl_operations import GROUP_OPERATION_TYPES
from tierd.broker.common.coordinator_ports import NO_OFFSET
from tierd.broker.security.api_authorization import ApiCheck, Fields, Proceed, Response, split, with_fields
from tierd.broker.security.permissions import GROUP_DENIED, TOPIC_DENIED, TXN_DENIED, RequestAuth
from tierd.broker.security.topic_checks import denied_rows
from tierd.wire.acl_codes import Operation, ResourceType
from tierd.wire.api_versions import ApiKey
from tierd.wire.errors import ErrorCode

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
