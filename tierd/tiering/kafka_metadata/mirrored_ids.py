"""Keeps a mirror's snapshots in agreement with its fetcher when the id of a topic changes. Pure.

Only the fetcher can tell a re-created topic from one that an upgrade has given an id, and a recovery reads its decision
from the snapshot.
"""

from collections.abc import Iterable
from dataclasses import replace

from tierd.remote.metadata.kafka_topic_settings import KafkaTopicSettings
from tierd.tiering.kafka_metadata.metadata_merge import ArchiveIds, Observation


def align_with_fetcher(seen: Observation, previous: Iterable[KafkaTopicSettings], ids: ArchiveIds) -> Observation:
    """Omit the topics whose id the fetcher has yet to accept, and add the ids that an older broker has left out."""
    live = {entry.topic: entry for entry in previous if entry.deleted_ms is None and entry.topic_id is not None}
    topics = dict(seen.topics)
    for name, described in seen.topics.items():
        if described is None:
            continue
        history, entry = next(iter(ids.histories.get(name, ())), None), live.get(name)
        if history is not None and entry is not None and entry.topic_id != history.topic_id:
            entry = None
        known_ids = [known.kafka_topic_id for known in (entry, history) if known is not None]
        is_accepted = history is not None and history.kafka_topic_id == described.kafka_id
        if described.kafka_id is None:
            topics[name] = described._replace(kafka_id=next((item for item in known_ids if item is not None), None))
        elif None in known_ids and not is_accepted and described.kafka_id not in known_ids:
            del topics[name]
    return replace(seen, topics=topics)


def list_replaced(previous: Iterable[KafkaTopicSettings], ids: ArchiveIds) -> set[str]:
    """Return the live topics for which the fetcher has seen another id. A listing of the cluster does not show that."""
    return {
        entry.topic
        for entry in previous
        for history in ids.histories.get(entry.topic, ())
        if entry.deleted_ms is None and history.kafka_topic_id not in (None, entry.kafka_topic_id)
    }
