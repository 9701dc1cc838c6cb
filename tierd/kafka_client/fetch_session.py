"""The client's side of an incremental fetch session (KIP-227) with one broker. It does no I/O."""

from collections.abc import Mapping
from typing import Final, NamedTuple

from tierd.base.ids import NO_ID
from tierd.kafka_client.source_cluster import FetchPosition, SourcePartition
from tierd.wire.primitives import TopicKey

_LAST_EPOCH: Final = 2**31 - 1


class SessionRequest(NamedTuple):
    session_id: int
    epoch: int
    """0 for a full request, which also closes the session *session_id*."""
    positions: Mapping[SourcePartition, FetchPosition]
    forgotten: list[SourcePartition]


class FetchSession:
    """The client's side of an incremental fetch session with one broker.

    Unless `complete` follows `next_request`, the broker's state is unknown, and the next request is a full one.
    """

    def __init__(self) -> None:
        self.positions: dict[SourcePartition, FetchPosition] = {}
        """Least recently changed first, so that no partition starves at a broker that grants no session."""
        self.partitions_by_key: dict[tuple[TopicKey, int], SourcePartition] = {}
        """By topic name and by topic id."""
        self.needs_names = False
        """Whether a topic without an id has been added."""
        self._changed: dict[SourcePartition, None] = {}
        """In order, so that the partitions of a topic stay together in the request."""
        self._id = self._epoch = 0

    def update(self, changes: Mapping[SourcePartition, FetchPosition | None]) -> None:
        for part, position in changes.items():
            self._remove(self.partitions_by_key.get((part.topic, part.partition), part) if position else part)
            if position is not None:
                self.positions[part] = position
                self.partitions_by_key[part.topic, part.partition] = part
                self.partitions_by_key[part.topic_id.raw, part.partition] = part
                self._changed[part] = None
                if part.topic_id == NO_ID and not self.needs_names:
                    self.needs_names, self._epoch = True, 0

    def _remove(self, part: SourcePartition) -> None:
        if self.positions.pop(part, None) is not None:
            self._changed[part] = None
            del self.partitions_by_key[part.topic, part.partition]
            self.partitions_by_key.pop((part.topic_id.raw, part.partition), None)

    def next_request(self) -> SessionRequest:
        changed, epoch = self._changed, self._epoch
        self._changed, self._epoch = {}, 0
        forgotten = [part for part in changed if part not in self.positions]
        # If the session has names, forgetting a deleted topic would also remove its successor.
        if epoch == 0 or any((part.topic, part.partition) in self.partitions_by_key for part in forgotten):
            return SessionRequest(self._id, 0, self.positions, [])
        positions = {part: self.positions[part] for part in changed if part in self.positions}
        return SessionRequest(self._id, epoch, positions, forgotten)

    def complete(self, request: SessionRequest, session_id: int) -> None:
        """Record the session id of the response, which is 0 if the broker has granted no session or has closed it."""
        self._id, self._epoch = session_id, request.epoch % _LAST_EPOCH + 1 if session_id else 0
