"""Kafka's ACL operations, and the "authorized operations" bit fields of responses."""

from enum import IntEnum
from typing import Final


class Operation(IntEnum):
    """Kafka's AclOperation. The value is both the wire code and the bit position."""

    UNKNOWN = 0
    ANY = 1
    """Only in filters."""
    ALL = 2
    """Only in ACLs."""
    READ = 3
    WRITE = 4
    CREATE = 5
    DELETE = 6
    ALTER = 7
    DESCRIBE = 8
    CLUSTER_ACTION = 9
    DESCRIBE_CONFIGS = 10
    ALTER_CONFIGS = 11
    IDEMPOTENT_WRITE = 12
    CREATE_TOKENS = 13
    DESCRIBE_TOKENS = 14
    TWO_PHASE_COMMIT = 15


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
