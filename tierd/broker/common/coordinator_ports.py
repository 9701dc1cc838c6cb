"""Types and broker interfaces shared by the group coordinator and the transaction coordinator."""

from collections.abc import Awaitable, Callable, Collection, Mapping
from typing import Any, Final, NamedTuple, Protocol

from tierd.base.ids import Uuid
from tierd.wire.header import RequestHeader

OFFSETS_TOPIC: Final = "__consumer_offsets"

Fields = dict[str, object]
"""The fields of a response, for `wire.control.make_response`."""
Handler = Callable[[RequestHeader, Any], Awaitable[Mapping[str, object]]]


class TopicLayout(NamedTuple):
    """A topic's current id and partition count."""

    topic_id: Uuid
    partitions: int


class TopicLookup(Protocol):
    """Read-only access to the broker's topic metadata."""

    def topic_id(self, topic: str, partition: int) -> Uuid | None:
        """Return the topic's id: NO_ID if it is read-only for lack of an id, None if the partition does not exist."""

    def layout(self, topic: str) -> TopicLayout | None:
        """Return the topic's id and partition count, or None if it does not exist."""

    def names(self) -> Collection[str]:
        """Return the names of all topics, including internal ones."""

    def name_of(self, topic_id: Uuid) -> str | None:
        """Return the name of the topic with this id, or None if there is none."""


class CoordinatorLocator(Protocol):
    """Finds the coordinator of a group (key type 0) or a transactional id (key type 1)."""

    def coordinator(self, key_type: int, key: str, listener: str) -> tuple[int, str, int] | None:
        """Return the coordinator's (node id, host, port) as advertised on *listener*, or None if there is none."""
