"""The values of `delete.retention.ms` that the bucket's snapshot of Kafka's settings remembers. Thread-safe.

The current value alone proves nothing about an outage, because an operator may have raised it meanwhile.
"""

import threading
from collections.abc import Iterable, Mapping

from tierd.base.ids import Uuid
from tierd.remote.metadata.kafka_topic_settings import KafkaTopicSettings, read_kafka_topic_settings
from tierd.remote.store_factory import Bucket


class DeleteRetentionHistory:
    def __init__(self, bucket: Bucket) -> None:
        self._bucket = bucket
        self._topics: Mapping[Uuid | None, KafkaTopicSettings] | None = None
        self._loading = threading.Lock()

    @property
    def is_loaded(self) -> bool:
        return self._topics is not None

    def set_archived(self, topics: Iterable[KafkaTopicSettings]) -> None:
        """Receive the bucket's newest snapshot."""
        self._topics = {topic.topic_id: topic for topic in topics}

    def find_lowest_ms(self, topic_id: Uuid, since_ms: int) -> int | None:
        """Return the lowest known value that may have applied since *since_ms*.

        Unless `is_loaded`, this reads the bucket, and raises NewerFormat or RemoteUnavailable.
        """
        topic = self.find_topic(topic_id)
        return None if topic is None else topic.find_lowest_delete_retention_ms(since_ms)

    def find_topic(self, topic_id: Uuid) -> KafkaTopicSettings | None:
        """Return the snapshot's entry. It blocks and raises like `find_lowest_ms`."""
        if not self.is_loaded:
            self._load()
        return (self._topics or {}).get(topic_id)

    def _load(self) -> None:
        with self._loading:
            if not self.is_loaded:
                file = read_kafka_topic_settings(self._bucket.store, self._bucket.keys)
                self.set_archived(() if file is None else file.topics)
