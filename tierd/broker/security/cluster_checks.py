"""Authorization checks for the cluster-level APIs, for Produce, and for read-only mode."""

from collections.abc import Callable, Mapping
from typing import Any, Final

from tierd.base.ids import TopicPartition
from tierd.broker.security.authorizer import (
    CLUSTER_DENIED,
    AclIndex,
    ApiCheck,
    ClientPermissions,
    Decision,
    Fields,
    Handler,
    Proceed,
    RequestAuth,
    Response,
    with_check,
)
from tierd.broker.security.topic_checks import cluster_operations, denied_rows
from tierd.protocol.codes import ApiKey, ErrorCode, Operation, ResourceType
from tierd.protocol.primitives import RequestHeader
from tierd.protocol.produce import ProduceRequest, ProduceTemplate

# --- Authorization checks for cluster-level APIs, where one permission on the cluster covers the entire request.
_DENIED: Fields = {"error_code": CLUSTER_DENIED, "error_message": "Cluster authorization failed."}


def table() -> dict[ApiKey, ApiCheck]:
    describe, alter = Operation.DESCRIBE, Operation.ALTER
    return {
        ApiKey.DESCRIBE_CLUSTER: describe_cluster,
        ApiKey.DESCRIBE_QUORUM: require_cluster(describe),
        ApiKey.DESCRIBE_LOG_DIRS: require_cluster(describe, lambda _: {"error_code": CLUSTER_DENIED, "results": ()}),
        ApiKey.ALTER_REPLICA_LOG_DIRS: require_cluster(alter, _deny_moves),
        ApiKey.ALTER_PARTITION_REASSIGNMENTS: require_cluster(alter, _deny_reassignments),
        ApiKey.ELECT_LEADERS: require_cluster(alter, _deny_elections),
        ApiKey.LIST_CONFIG_RESOURCES: require_cluster(
            Operation.DESCRIBE_CONFIGS, lambda _: {"error_code": CLUSTER_DENIED, "config_resources": ()}
        ),
        ApiKey.LIST_PARTITION_REASSIGNMENTS: require_cluster(describe),
        ApiKey.DESCRIBE_CLIENT_QUOTAS: require_cluster(
            Operation.DESCRIBE_CONFIGS, lambda _: {**_DENIED, "entries": None}
        ),
        ApiKey.ALTER_CLIENT_QUOTAS: require_cluster(Operation.ALTER_CONFIGS, _deny_quota_changes),
        ApiKey.DESCRIBE_ACLS: require_cluster(describe),
        ApiKey.CREATE_ACLS: require_cluster(alter, lambda request: {"results": [_DENIED] * len(request.creations)}),
        ApiKey.DELETE_ACLS: require_cluster(
            alter, lambda request: {"filter_results": [_DENIED] * len(request.filters)}
        ),
        ApiKey.SASL_HANDSHAKE: allow_all,
        ApiKey.SASL_AUTHENTICATE: allow_all,
        ApiKey.DESCRIBE_USER_SCRAM_CREDENTIALS: require_cluster(
            describe, lambda _: {**_DENIED, "results": [{"user": "", **_DENIED}]}
        ),
        ApiKey.ALTER_USER_SCRAM_CREDENTIALS: require_cluster(alter, _deny_user_changes),
    }


def require_cluster(operation: Operation, deny: Callable[[Any], Fields] = lambda request: _DENIED) -> ApiCheck:
    """Return a check that requires *operation* on the cluster, and otherwise responds with `deny(request)`."""

    async def check(auth: RequestAuth, request: Any, proceed: Proceed) -> Response:
        return await proceed(request) if auth.cluster(operation) else deny(request)

    return check


async def allow_all(auth: RequestAuth, request: Any, proceed: Proceed) -> Response:
    return await proceed(request)


def _deny_user_changes(request: Any) -> Fields:
    users = dict.fromkeys(row.name for row in (*request.deletions, *request.upsertions))
    return {"results": [{"user": user, **_DENIED} for user in users]}


async def describe_cluster(auth: RequestAuth, request: Any, proceed: Proceed) -> Response:
    """Authorize DescribeCluster. Any client may call it; only the response's authorized operations depend on ACLs."""
    response = await proceed(request)
    if response["error_code"] or not request.include_cluster_authorized_operations:
        return response
    return {**response, "cluster_authorized_operations": cluster_operations(auth)}


def _deny_moves(request: Any) -> Fields:
    results: dict[str, list[Fields]] = {}
    for log_dir in request.dirs:
        for topic in log_dir.topics:
            rows = results.setdefault(topic.name, [])
            rows += ({"partition_index": number, "error_code": CLUSTER_DENIED} for number in topic.partitions)
    return {"results": [{"topic_name": topic, "partitions": rows} for topic, rows in results.items()]}


def _deny_elections(request: Any) -> Fields:
    rows = [
        {"topic": row.topic, "partition_result": [{"partition_id": n, **_DENIED} for n in row.partitions]}
        for row in request.topic_partitions or ()
    ]
    return {"error_code": CLUSTER_DENIED, "replica_election_results": rows}


def _deny_reassignments(request: Any) -> Fields:
    rows = [denied_rows(topic, CLUSTER_DENIED) for topic in request.topics]
    return {**_DENIED, "responses": rows}


def _deny_quota_changes(request: Any) -> Fields:
    entities = [
        [{"entity_type": row.entity_type, "entity_name": row.entity_name} for row in entry.entity]
        for entry in request.entries
    ]
    return {"entries": [{**_DENIED, "entity": entity} for entity in entities]}


# --- Read-only mode: requests that would write to or alter a topic get authorization errors.
# This reuses the authorization checks, which know each API's error format. Groups, users, ACLs and quotas belong to
# this broker and can still be changed.
_CHECKED_APIS: Final = frozenset(
    {
        ApiKey.METADATA,
        ApiKey.DESCRIBE_TOPIC_PARTITIONS,
        ApiKey.CREATE_TOPICS,
        ApiKey.DELETE_TOPICS,
        ApiKey.CREATE_PARTITIONS,
        ApiKey.ALTER_CONFIGS,
        ApiKey.INCREMENTAL_ALTER_CONFIGS,
        ApiKey.DELETE_RECORDS,
        ApiKey.INIT_PRODUCER_ID,
        ApiKey.ADD_PARTITIONS_TO_TXN,
        ApiKey.ADD_OFFSETS_TO_TXN,
        ApiKey.END_TXN,
        ApiKey.TXN_OFFSET_COMMIT,
        ApiKey.WRITE_TXN_MARKERS,
        ApiKey.ALTER_REPLICA_LOG_DIRS,
        ApiKey.ALTER_PARTITION_REASSIGNMENTS,
        ApiKey.ELECT_LEADERS,
    }
)
_MODIFYING: Final = frozenset(
    {
        Operation.WRITE,
        Operation.CREATE,
        Operation.DELETE,
        Operation.ALTER,
        Operation.ALTER_CONFIGS,
        Operation.CLUSTER_ACTION,
    }
)


def with_read_only(table: Mapping[ApiKey, Handler], checks: Mapping[ApiKey, ApiCheck]) -> dict[ApiKey, Handler]:
    """Wrap the handlers that modify topics or report authorized operations, so that they deny all changes."""
    return {**table, **{key: with_check(table[key], checks[key], _auth_for) for key in _CHECKED_APIS if key in table}}


def _auth_for(header: RequestHeader) -> RequestAuth:
    """Return the read-only permissions for a request. No ACL causes their denials, so none is audited or counted."""
    return RequestAuth(header, _ReadOnlyPermissions(header), lambda denial: None)


class _ReadOnlyPermissions(ClientPermissions):
    """Allows every client to read everything and to modify groups only."""

    def __init__(self, header: RequestHeader) -> None:
        super().__init__(_NO_RULES, header.session, is_super_user=False)

    def decide(self, operation: Operation, kind: ResourceType, name: str) -> Decision:
        return Decision(kind is ResourceType.GROUP or operation not in _MODIFYING, None)

    def may_any(self, operation: Operation, kind: ResourceType) -> bool:
        return self.decide(operation, kind, "").allowed


_NO_RULES: Final = AclIndex((), allow_without_acl=True)


# --- Authorization checks for Produce. The handler calls them itself, because its fast path bypasses full decoding.
def may_write(permissions: ClientPermissions, template: ProduceTemplate) -> bool:
    """Return whether a fast path request with this template is fully authorized."""
    if not permissions.may_write(template.topic):
        return False
    name = template.transactional_id
    return name is None or permissions.may(Operation.WRITE, ResourceType.TRANSACTIONAL_ID, name)


def denied_partitions(auth: RequestAuth, request: ProduceRequest) -> Mapping[TopicPartition, ErrorCode]:
    """Return the error of each unauthorized partition. An unauthorized transactional id fails all partitions."""
    name = request.transactional_id
    if name is not None and not auth.transaction(Operation.WRITE, name):
        code = ErrorCode.TRANSACTIONAL_ID_AUTHORIZATION_FAILED
        return {TopicPartition(topic, index): code for topic, rows in request.topics for index, _ in rows}
    code = ErrorCode.TOPIC_AUTHORIZATION_FAILED
    denied = {topic for topic, _ in request.topics if not auth.may_write(topic)}
    rows = ((topic, index) for topic, rows in request.topics if topic in denied for index, _ in rows)
    return {TopicPartition(topic, index): code for topic, index in rows}


def without_denied(request: ProduceRequest, denied: Mapping[TopicPartition, ErrorCode]) -> ProduceRequest:
    """Return the request without the *denied* partitions."""
    if not denied:
        return request
    allowed = [
        (topic, [row for row in rows if TopicPartition(topic, row[0]) not in denied]) for topic, rows in request.topics
    ]
    return request._replace(topics=allowed)
