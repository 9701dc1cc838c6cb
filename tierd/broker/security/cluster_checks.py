"""Authorization checks for cluster-level APIs, where one permission on the cluster covers the entire request."""

from typing import Any

from tierd.broker.security.api_authorization import ApiCheck, Fields, Proceed, Response
from tierd.broker.security.permissions import CLUSTER_DENIED, RequestAuth
from tierd.broker.security.topic_checks import cluster_operations, denied_rows
from tierd.wire.acl_codes import Operation
from tierd.wire.api_versions import ApiKey

_DENIED: Fields = {"error_code": CLUSTER_DENIED, "error_message": "Cluster authorization failed."}


def table() -> dict[ApiKey, ApiCheck]:
    describe, alter = Operation.DESCRIBE, Operation.ALTER
    return {
        ApiKey.DESCRIBE_CLUSTER: describe_cluster,
        ApiKey.DESCRIBE_QUORUM: require_cluster(describe, _DENIED),
        ApiKey.DESCRIBE_LOG_DIRS: require_cluster(describe, {"error_code": CLUSTER_DENIED, "results": ()}),
        ApiKey.ALTER_REPLICA_LOG_DIRS: alter_replica_log_dirs,
        ApiKey.ALTER_PARTITION_REASSIGNMENTS: alter_reassignments,
        ApiKey.ELECT_LEADERS: elect_leaders,
        ApiKey.LIST_CONFIG_RESOURCES: require_cluster(
            Operation.DESCRIBE_CONFIGS, {"error_code": CLUSTER_DENIED, "config_resources": ()}
        ),
        ApiKey.LIST_PARTITION_REASSIGNMENTS: require_cluster(describe, _DENIED),
        ApiKey.DESCRIBE_CLIENT_QUOTAS: require_cluster(Operation.DESCRIBE_CONFIGS, {**_DENIED, "entries": None}),
        ApiKey.ALTER_CLIENT_QUOTAS: alter_quotas,
        ApiKey.DESCRIBE_ACLS: require_cluster(describe, _DENIED),
        ApiKey.CREATE_ACLS: require_cluster_per_row(alter, "creations", "results"),
        ApiKey.DELETE_ACLS: require_cluster_per_row(alter, "filters", "filter_results"),
        ApiKey.SASL_HANDSHAKE: allow_all,
        ApiKey.SASL_AUTHENTICATE: allow_all,
        ApiKey.DESCRIBE_USER_SCRAM_CREDENTIALS: require_cluster(
            describe, {**_DENIED, "results": [{"user": "", **_DENIED}]}
        ),
        ApiKey.ALTER_USER_SCRAM_CREDENTIALS: alter_users,
    }


def require_cluster(operation: Operation, denial: Fields) -> ApiCheck:
    """Return a check that requires *operation* on the cluster, and otherwise responds with *denial*."""

    async def check(auth: RequestAuth, request: Any, proceed: Proceed) -> Response:
        return await proceed(request) if auth.cluster(operation) else denial

    return check


def require_cluster_per_row(operation: Operation, request_field: str, response_field: str) -> ApiCheck:
    """Like `require_cluster`, but deny with one row in *response_field* for each row in *request_field*."""

    async def check(auth: RequestAuth, request: Any, proceed: Proceed) -> Response:
        if auth.cluster(operation):
            return await proceed(request)
        return {response_field: [_DENIED] * len(getattr(request, request_field))}

    return check


async def allow_all(auth: RequestAuth, request: Any, proceed: Proceed) -> Response:
    return await proceed(request)


async def alter_users(auth: RequestAuth, request: Any, proceed: Proceed) -> Response:
    if auth.cluster(Operation.ALTER):
        return await proceed(request)
    users = dict.fromkeys(row.name for row in (*request.deletions, *request.upsertions))
    return {"results": [{"user": user, **_DENIED} for user in users]}


async def describe_cluster(auth: RequestAuth, request: Any, proceed: Proceed) -> Response:
    """Authorize DescribeCluster. Any client may call it; only the response's authorized operations depend on ACLs."""
    response = await proceed(request)
    if response["error_code"] or not request.include_cluster_authorized_operations:
        return response
    return {**response, "cluster_authorized_operations": cluster_operations(auth)}


async def alter_replica_log_dirs(auth: RequestAuth, request: Any, proceed: Proceed) -> Response:
    if auth.cluster(Operation.ALTER):
        return await proceed(request)
    results: dict[str, list[Fields]] = {}
    for log_dir in request.dirs:
        for topic in log_dir.topics:
            rows = results.setdefault(topic.name, [])
            rows += ({"partition_index": number, "error_code": CLUSTER_DENIED} for number in topic.partitions)
    return {"results": [{"topic_name": topic, "partitions": rows} for topic, rows in results.items()]}


async def elect_leaders(auth: RequestAuth, request: Any, proceed: Proceed) -> Response:
    if auth.cluster(Operation.ALTER):
        return await proceed(request)
    rows = [
        {"topic": row.topic, "partition_result": [{"partition_id": n, **_DENIED} for n in row.partitions]}
        for row in request.topic_partitions or ()
    ]
    return {"error_code": CLUSTER_DENIED, "replica_election_results": rows}


async def alter_reassignments(auth: RequestAuth, request: Any, proceed: Proceed) -> Response:
    if auth.cluster(Operation.ALTER):
        return await proceed(request)
    rows = [denied_rows(topic, CLUSTER_DENIED) for topic in request.topics]
    return {**_DENIED, "responses": rows}


async def alter_quotas(auth: RequestAuth, request: Any, proceed: Proceed) -> Response:
    if auth.cluster(Operation.ALTER_CONFIGS):
        return await proceed(request)
    entities = [
        [{"entity_type": row.entity_type, "entity_name": row.entity_name} for row in entry.entity]
        for entry in request.entries
    ]
    return {"entries": [{**_DENIED, "entity": entity} for entity in entities]}
