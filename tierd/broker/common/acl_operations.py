"""The ACL operations of each resource type, and the "authorized operations" bit fields of responses."""

from typing import Final

from tierd.wire.acl_codes import Operation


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
