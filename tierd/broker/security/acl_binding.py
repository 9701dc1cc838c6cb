"""ACL bindings and filters, with their validation."""

from dataclasses import dataclass
from typing import Final

from tierd.protocol.codes import Operation, PatternType, PermissionType, ResourceType
from tierd.remote.format.acl_quota_files import AclRow

WILDCARD: Final = "*"
"""Matches any host, or any resource when used as a literal name."""
CLUSTER_NAME: Final = "kafka-cluster"
"""The name of the only CLUSTER resource."""


@dataclass(frozen=True, slots=True, order=True)
class AclBinding:
    """One ACL: a resource pattern and an access control entry. *principal* need not be an existing user."""

    kind: ResourceType
    pattern: PatternType
    name: str
    principal: str
    host: str
    operation: Operation
    permission: PermissionType

    @classmethod
    def from_row(cls, row: AclRow) -> AclBinding:
        """Convert a registry row. Raise ValueError if it holds an unknown enum value."""
        kind, pattern, name, principal, host, operation, permission = row
        resource = ResourceType(kind), PatternType(pattern), name
        return cls(*resource, principal, host, Operation(operation), PermissionType(permission))

    @property
    def row(self) -> AclRow:
        resource = int(self.kind), int(self.pattern), self.name
        return (*resource, self.principal, self.host, int(self.operation), int(self.permission))

    def validate(self) -> str | None:
        """Return Kafka's error message if the binding is invalid, otherwise None."""
        kind, pattern = self.kind, self.pattern
        if kind is ResourceType.CLUSTER and self.name != CLUSTER_NAME:
            return f"The only valid name for the CLUSTER resource is {CLUSTER_NAME}"
        no_colon = "no colon is present separating the principal type from the principal name"
        checks = (
            (not self.name, "Invalid empty resource name"),
            (kind <= ResourceType.ANY, f"Invalid resourceType {kind.name}"),
            (pattern not in (PatternType.LITERAL, PatternType.PREFIXED), f"Invalid patternType {pattern.name}"),
            (self.operation <= Operation.ANY, f"Invalid operation {self.operation.name}"),
            (self.permission <= PermissionType.ANY, f"Invalid permissionType {self.permission.name}"),
            (":" not in self.principal, f"Could not parse principal from `{self.principal}` ({no_colon})"),
        )
        return next((message for failed, message in checks if failed), None)

    def __str__(self) -> str:
        return (
            f"{self.permission.name} {self.operation.name} for {self.principal} from {self.host} on "
            f"{self.kind.name}:{self.pattern.name}:{self.name}"
        )


@dataclass(frozen=True, slots=True)
class AclFilter:
    """Selects ACL bindings. A field that is None or ANY matches everything."""

    kind: ResourceType = ResourceType.ANY
    pattern: PatternType = PatternType.ANY
    name: str | None = None
    principal: str | None = None
    host: str | None = None
    operation: Operation = Operation.ANY
    permission: PermissionType = PermissionType.ANY

    @property
    def unknown(self) -> str | None:
        """Kafka's name for the part of the filter that has an UNKNOWN value, if any."""
        if ResourceType.UNKNOWN is self.kind or PatternType.UNKNOWN is self.pattern:
            return "patternFilter"
        if Operation.UNKNOWN is self.operation or PermissionType.UNKNOWN is self.permission:
            return "entryFilter"
        return None

    def matches(self, acl: AclBinding) -> bool:
        return (
            self.kind in (ResourceType.ANY, acl.kind)
            and self._matches_resource(acl)
            and self.principal in (None, acl.principal)
            and self.host in (None, acl.host)
            and self.operation in (Operation.ANY, acl.operation)
            and self.permission in (PermissionType.ANY, acl.permission)
        )

    def _matches_resource(self, acl: AclBinding) -> bool:
        if self.pattern not in (PatternType.ANY, PatternType.MATCH, acl.pattern):
            return False
        if self.name is None or self.name == acl.name:
            return True
        if self.pattern is not PatternType.MATCH:
            return False
        return acl.name == WILDCARD if acl.pattern is PatternType.LITERAL else self.name.startswith(acl.name)


# --- The ACL operations of each resource type, and the "authorized operations" bit fields of responses.
def operation_bits(*operations: Operation) -> int:
    return sum(1 << operation for operation in operations)


OPERATIONS_OMITTED: Final = -(1 << 31)
"""Returned when the request did not ask for authorized operations."""
_CONFIGS: Final = (Operation.DESCRIBE_CONFIGS, Operation.ALTER_CONFIGS)
GROUP_OPERATION_TYPES: Final = (Operation.READ, Operation.DELETE, Operation.DESCRIBE, *_CONFIGS)
TOPIC_OPERATION_TYPES: Final = (*GROUP_OPERATION_TYPES, Operation.WRITE, Operation.CREATE, Operation.ALTER)
CLUSTER_OPERATION_TYPES: Final = (
    Operation.CREATE,
    Operation.ALTER,
    Operation.DESCRIBE,
    Operation.CLUSTER_ACTION,
    Operation.IDEMPOTENT_WRITE,
    *_CONFIGS,
)
GROUP_OPERATIONS: Final = operation_bits(*GROUP_OPERATION_TYPES)
TOPIC_OPERATIONS: Final = operation_bits(*TOPIC_OPERATION_TYPES)
CLUSTER_OPERATIONS: Final = operation_bits(*CLUSTER_OPERATION_TYPES)
"""Every operation of each resource type: what a client may do when ACLs are not enforced."""
assert TOPIC_OPERATIONS == 3576  # The value that Kafka returns.
