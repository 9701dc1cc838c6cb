"""Read-only mode: requests that would write to or alter a topic get authorization errors.

This reuses the authorization checks, which know each API's error format. Groups, users, ACLs and quotas belong to this
broker and can still be changed.
"""

from collections.abc import Mapping
from typing import Final

from tierd.broker.security.acl_index import AclIndex, Decision
from tierd.broker.security.api_authorization import ApiCheck, Handler, with_check
from tierd.broker.security.permissions import ClientPermissions, RequestAuth
from tierd.wire.acl_codes import Operation, ResourceType
from tierd.wire.api_versions import ApiKey
from tierd.wire.header import RequestHeader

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
