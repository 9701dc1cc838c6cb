"""Decides which local topic continues a topic of the source. No I/O.

A history is one local topic from its creation to its retirement. The first history of a topic has the source's topic
id. Each further one has a hash of the previous id, so the bucket alone shows which topic of the source it belongs to.
A history that began before the source had topic ids keeps an assigned id (see `topic_identity`).
"""

from collections.abc import Container, Iterable, Iterator
from itertools import islice

from tierd.base.ids import NO_ID, Uuid
from tierd.kafka_client.source_cluster import TopicMetadata
from tierd.remote.metadata.topic_histories import hash_id, next_history_id
from tierd.wire.errors import ErrorCode

_MAX_HISTORIES = 1000


def _history_ids(first: Uuid) -> Iterator[Uuid]:
    while True:
        yield first
        first = next_history_id(first)


def choose_topic_id(name: str, source_id: Uuid, retired: Container[Uuid], now_ms: int) -> Uuid:
    """Return the id of a new history. The id of a *retired* one is never used again, because the bucket has it."""
    first = hash_id(f"{name} {now_ms}".encode()) if source_id == NO_ID else source_id
    return next(topic_id for topic_id in _history_ids(first) if topic_id not in retired)


def find_earlier_ids(local_id: Uuid, source_id: Uuid, known_id: Uuid | None = None) -> list[Uuid] | None:
    """Return the histories of the source's topic before *local_id*, or None if that belongs to another topic.

    *known_id* is the source's id that is recorded for *local_id*.
    """
    if source_id == NO_ID:
        return []
    earlier: list[Uuid] = []
    for topic_id in islice(_history_ids(source_id), _MAX_HISTORIES):
        if topic_id == local_id:
            return earlier
        earlier.append(topic_id)
    return [] if source_id == known_id else None


def is_deleted(local_id: Uuid, reports: Iterable[TopicMetadata | None], known_id: Uuid | None = None) -> bool:
    """Return whether every broker states that the topic does not exist or has another id. A denial proves nothing."""

    def proves_deletion(topic: TopicMetadata | None) -> bool:
        if topic is None or topic.error:
            return topic is not None and topic.error == ErrorCode.UNKNOWN_TOPIC_OR_PARTITION
        return find_earlier_ids(local_id, topic.topic_id, known_id) is None

    return {proves_deletion(topic) for topic in reports} == {True}
