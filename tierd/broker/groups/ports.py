"""What groups need of the broker around them."""

from collections.abc import Awaitable, Callable, Collection, Mapping
from typing import Any, Final, NamedTuple, Protocol

from tierd.base.ids import Uuid
from tierd.wire.header import RequestHeader

OFFSETS_TOPIC: Final = "__consumer_offsets"

Fields = dict[str, object]
"""The fields of a response, for `wire.control.make_response`."""
Handler = Callable[[RequestHeader, Any], Awaitable[Mapping[str, object]]]


class Layout(NamedTuple):
    """A topic as it is now."""

    topic_id: Uuid
    partitions: int


class Topics(Protocol):
    """Looks up what offsets are committed for."""

    def topic_id(self, topic: str, partition: int) -> Uuid | None:
        """The id of *topic*, NO_ID when it is only read since nobody knows its id; None when it or the partition does
        not exist."""

    def layout(self, topic: str) -> Layout | None:
        """Its id and number of partitions; None when it does not exist."""

    def names(self) -> Collection[str]:
        """Of all topics, internal ones too."""

    def name_of(self, topic_id: Uuid) -> str | None:
        """The name of the topic with that id; None when there is none."""


class Nodes(Protocol):
    """Looks up who is responsible for a key."""

    def coordinator(self, key_type: int, key: str, listener: str) -> tuple[int, str, int] | None:
        """(node id, host, port) of the coordinator of a group (type 0) or transactional id (1); None: nobody now.

        As clients of *listener* reach it.
        """
