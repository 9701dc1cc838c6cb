"""Recovers the topic list from the bucket."""

from dataclasses import replace

from tierd.tiering.catalog import Catalog
from tierd.tiering.options import TopicState


def recover_topics(catalog: Catalog) -> list[TopicState]:
    """Return all topics of the bucket, including deleted ones, for a recovery without a registry.

    A topic without a topic file is marked as adopted, so that its lost settings default to unlimited retention.
    """
    topics = {topic.topic_id: topic for topic in catalog.topics()}
    for row in catalog.partitions():
        topic_id = row.part.topic_id
        known = topics.get(topic_id) or TopicState(
            topic=row.topic, topic_id=topic_id, partitions=0, config={}, created_ms=0, adopted=True
        )
        topics[topic_id] = replace(known, partitions=max(known.partitions, row.part.partition + 1))
    return list(topics.values())
