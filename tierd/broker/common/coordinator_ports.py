"""Types and broker interfaces shared by the coordinators and by the API handlers that build on them."""

from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping
from typing import Any, Final, NamedTuple, Protocol

from tierd.base.errors import TierdError
from tierd.base.ids import Uuid
from tierd.wire.errors import ErrorCode
from tierd.wire.header import RequestHeader

NO_OFFSET: Final = {"committed_offset": -1, "committed_leader_epoch": -1, "metadata": ""}

Fields = dict[str, object]
"""The fields of a response, for `wire.control.make_response`."""
Handler = Callable[[RequestHeader, Any], Awaitable[Mapping[str, object]]]


class ApiError(TierdError):
    """A request was rejected. *code* is returned to the client."""

    def __init__(self, code: ErrorCode, message: str) -> None:
        super().__init__(message)
        self.code = code


class TopicLayout(NamedTuple):
    """A topic's current id and partition count."""

    topic_id: Uuid
    partitions: int


LayoutLookup = Callable[[str], TopicLayout | None]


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


def group_by_topic[Topic: (str, Uuid)](pairs: Iterable[tuple[Topic, int]]) -> dict[Topic, list[int]]:
    """Group (topic, partition) pairs by topic, in sorted order."""
    topics: dict[Topic, list[int]] = {}
    for topic, partition in sorted(pairs):
        topics.setdefault(topic, []).append(partition)
    return topics
