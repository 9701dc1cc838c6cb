"""Exceptions of the group coordinator. The handlers map them to Kafka error codes."""

from tierd.base.errors import TierdError


class CoordinatorNotAvailable(TierdError):
    """The group's partition of `__consumer_offsets` is missing, unreadable or unwritable. The client retries later."""


class GroupRecordTooLarge(TierdError):
    """A write would exceed max.message.bytes of `__consumer_offsets`. Retrying does not help."""


class GroupMemoryFull(TierdError):
    """The groups have reached tierd.groups.memory.bytes. Memory is freed when groups or offsets are removed."""
