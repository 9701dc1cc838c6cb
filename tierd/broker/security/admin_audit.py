"""Auditing of administrative APIs: which ones are audited, and how events are derived from request and response."""

from collections.abc import Callable, Iterator, Mapping
from typing import Any, Final

from tierd.broker.common.audit_log import Auditor
from tierd.broker.partitions.manager import PartitionManager
from tierd.broker.security.acl_binding import AclBinding
from tierd.broker.security.authorizer import Handler, Response
from tierd.protocol.codes import ApiKey
from tierd.protocol.primitives import RequestHeader

_Event = tuple[Mapping[str, object], int, object]
"""One audit event: the fields that identify the resource, the error code and the error message."""
_Extractor = Callable[[Any, Response], Iterator[_Event]]


def with_auditing(
    table: Mapping[ApiKey, Handler], audit: Auditor, partitions: PartitionManager
) -> dict[ApiKey, Handler]:
    """Return the handler table with auditing added to every administrative API."""
    audited = {key: _with_audit(table[key], audit, *_AUDITED_APIS[key]) for key in table if key in _AUDITED_APIS}
    return {**table, **audited, ApiKey.METADATA: _with_auto_create_audit(table[ApiKey.METADATA], audit, partitions)}


def _with_audit(handler: Handler, audit: Auditor, event: str, read: _Extractor) -> Handler:
    async def handle(header: RequestHeader, request: Any) -> Any:
        response = await handler(header, request)
        if not getattr(request, "validate_only", False):
            for details, code, message in read(request, response):
                audit.admin_request(header, event, details, code, message)
        return response

    return lambda header, request: audit.run_shielded(handle(header, request))


def _with_auto_create_audit(handler: Handler, audit: Auditor, partitions: PartitionManager) -> Handler:
    """Audit the topics that a Metadata request creates automatically."""

    async def audit_creation(header: RequestHeader, request: Any, absent: set[str]) -> Any:
        response = await handler(header, request)
        for row in response["topics"]:
            if row["name"] in absent and not row["error_code"]:
                audit.admin_request(header, "create topic", {"topic": row["name"], "on_first_mention": True}, 0, None)
        return response

    async def handle(header: RequestHeader, request: Any) -> Any:
        absent = {row.name for row in request.topics or () if row.name and partitions.topic(row.name) is None}
        if not absent:
            return await handler(header, request)
        return await audit.run_shielded(audit_creation(header, request, absent))

    return handle


def _rows(rows: str, label: str, name: str = "name") -> _Extractor:
    """Return an extractor that yields one event per row of the response field *rows*."""

    def read(request: Any, response: Response) -> Iterator[_Event]:
        for row in response[rows]:
            yield {label: row[name]}, row["error_code"], row.get("error_message")

    return read


def _configs(request: Any, response: Response) -> Iterator[_Event]:
    names = {(row.resource_type, row.resource_name): [item.name for item in row.configs] for row in request.resources}
    for row in response["responses"]:
        kind, name = row["resource_type"], row["resource_name"]
        details = {"resource": f"{_CONFIG_TYPES.get(kind, kind)}:{name}", "settings": names.get((kind, name), [])}
        yield details, row["error_code"], row["error_message"]


_CONFIG_TYPES: Final = {2: "TOPIC", 4: "BROKER", 8: "BROKER_LOGGER", 16: "CLIENT_METRICS", 32: "GROUP"}


def _partitions(topics: str, name: str) -> _Extractor:
    """Return an extractor that yields one event per partition of each topic in the response field *topics*."""

    def read(request: Any, response: Response) -> Iterator[_Event]:
        for topic in response.get(topics, ()):
            for part in topic["partitions"]:
                details = {"partition": f"{topic[name]}-{part['partition_index']}"}
                yield details, part["error_code"] or response.get("error_code", 0), part.get("error_message")

    return read


def _offsets(request: Any, response: Response) -> Iterator[_Event]:
    if response["error_code"]:
        yield {"group": request.group_id}, response["error_code"], None
        return
    for details, code, message in _partitions("topics", "name")(request, response):
        yield {"group": request.group_id, **details}, code, message


def _created_acls(request: Any, response: Response) -> Iterator[_Event]:
    for creation, row in zip(request.creations, response["results"], strict=True):
        resource = creation.resource_type, creation.resource_pattern_type, creation.resource_name
        rule = _format_acl(*resource, creation.principal, creation.host, creation.operation, creation.permission_type)
        yield {"rule": rule}, row["error_code"], row["error_message"]


def _deleted_acls(request: Any, response: Response) -> Iterator[_Event]:
    for row in response["filter_results"]:
        if row["error_code"]:
            yield {"rule": None}, row["error_code"], row["error_message"]
        for acl in row.get("matching_acls", ()):
            resource = acl["resource_type"], acl["pattern_type"], acl["resource_name"]
            rule = _format_acl(*resource, acl["principal"], acl["host"], acl["operation"], acl["permission_type"])
            yield {"rule": rule}, 0, None


_ACL_FIELDS: Final = ("kind", "pattern", "name", "principal", "host", "operation", "permission")


def _format_acl(*values: Any) -> str:
    """Format a binding as `AclBinding` does, or as raw values if one of them is not a valid enum value."""
    try:
        return str(AclBinding.from_row(values))
    except ValueError:
        return str(dict(zip(_ACL_FIELDS, values, strict=True)))


def _quotas(request: Any, response: Response) -> Iterator[_Event]:
    for entry, row in zip(request.entries, response["entries"], strict=True):
        entity = {component.entity_type: component.entity_name for component in entry.entity}
        limits = {op.key: None if op.remove else op.value for op in entry.ops}
        yield {"entity": entity, "limits": limits}, row["error_code"], row["error_message"]


def _moves(request: Any, response: Response) -> Iterator[_Event]:
    targets = {(t.name, n): log_dir.path for log_dir in request.dirs for t in log_dir.topics for n in t.partitions}
    for topic in response["results"]:
        for part in topic["partitions"]:
            tp = topic["topic_name"], part["partition_index"]
            details = {"partition": f"{tp[0]}-{tp[1]}", "directory": targets.get(tp)}
            yield details, part["error_code"], None


def _markers(request: Any, response: Response) -> Iterator[_Event]:
    for marker in response["markers"]:
        for details, code, message in _partitions("topics", "name")(request, marker):
            yield {"producer_id": marker["producer_id"], **details}, code, message


_AUDITED_APIS: Final[Mapping[ApiKey, tuple[str, _Extractor]]] = {
    ApiKey.CREATE_TOPICS: ("create topic", _rows("topics", "topic")),
    ApiKey.DELETE_TOPICS: ("delete topic", _rows("responses", "topic")),
    ApiKey.CREATE_PARTITIONS: ("add partitions", _rows("results", "topic")),
    ApiKey.ALTER_CONFIGS: ("alter settings", _configs),
    ApiKey.INCREMENTAL_ALTER_CONFIGS: ("alter settings", _configs),
    ApiKey.DELETE_RECORDS: ("delete records", _partitions("topics", "name")),
    ApiKey.DELETE_GROUPS: ("delete group", _rows("results", "group", "group_id")),
    ApiKey.OFFSET_DELETE: ("delete offsets", _offsets),
    ApiKey.CREATE_ACLS: ("add access rule", _created_acls),
    ApiKey.DELETE_ACLS: ("remove access rule", _deleted_acls),
    ApiKey.ALTER_CLIENT_QUOTAS: ("alter quota", _quotas),
    ApiKey.ALTER_USER_SCRAM_CREDENTIALS: ("alter user", _rows("results", "user", "user")),
    ApiKey.ALTER_REPLICA_LOG_DIRS: ("move partition", _moves),
    ApiKey.ALTER_PARTITION_REASSIGNMENTS: ("reassign partition", _partitions("responses", "name")),
    ApiKey.WRITE_TXN_MARKERS: ("end transaction", _markers),
}
