"""Reads Kafka's topic settings from the bucket for `tierd topics`, in mirror, watch and archive mode."""

from tierd.base.ids import Uuid
from tierd.remote.metadata.kafka_topic_settings import KafkaTopicFile, read_kafka_topic_settings
from tierd.remote.store_factory import Bucket


async def read_kafka_topics(bucket: Bucket, topic_id: Uuid | None) -> KafkaTopicFile | None:
    """Return the newest snapshot, if there is one. With *topic_id*, it has only that topic."""
    file = await bucket.transfers.run(lambda: read_kafka_topic_settings(bucket.store, bucket.keys))
    if file is None or topic_id is None:
        return file
    return KafkaTopicFile(file.taken_ms, tuple(topic for topic in file.topics if topic.topic_id == topic_id))
