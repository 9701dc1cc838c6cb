"""Reads the Kafka group offsets and topic settings in a bucket, and commits offsets to a broker."""

import os
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path

from confluent_kafka import Consumer, KafkaError, KafkaException, TopicPartition

from kit.harnesses.bucket import in_folder
from kit.harnesses.daemon_ops import until
from tierd.remote.format.group_offsets import GroupOffset, read_kafka_group_offsets
from tierd.remote.format.kafka_snapshots import KafkaTopicSettings, read_kafka_topic_settings
from tierd.remote.stores.factory import Bucket

_COORDINATOR_IS_STARTING = (KafkaError.NOT_COORDINATOR, KafkaError.COORDINATOR_LOAD_IN_PROGRESS)


@dataclass(frozen=True)
class ArchivedMetadata:
    bucket: Bucket
    folder: Path | None = None

    @classmethod
    def in_folder(cls, folder: Path) -> ArchivedMetadata:
        folder.mkdir(exist_ok=True)
        return cls(in_folder(folder).bucket, folder)

    def entries(self, group: str) -> list[GroupOffset]:
        file = read_kafka_group_offsets(self.bucket.store, self.bucket.keys)
        return [entry for found in (file.groups if file else ()) if found.group == group for entry in found.offsets]

    def offsets(self, group: str) -> dict[str, int]:
        """Return the group's offset by topic, for groups that read one partition of each."""
        return {entry.topic: entry.offset for entry in self.entries(group)}

    def topics(self, name: str) -> list[KafkaTopicSettings]:
        file = read_kafka_topic_settings(self.bucket.store, self.bucket.keys)
        return [topic for topic in (file.topics if file else ()) if topic.topic == name]

    def files(self) -> list[str]:
        return sorted(info.key for info in self.bucket.store.list(f"{self.bucket.keys.own_folder}kafka/"))

    def backdate(self) -> list[str]:
        """Make the files older than the sweep's age guard, and return them."""
        for key in self.files():
            os.utime(self.folder / key, (1e9, 1e9))
        return self.files()


def ask_coordinator(request):
    """Return the result of *request*, which is repeated while the group's coordinator is starting."""

    def attempt():
        try:
            return request()
        except KafkaException as error:
            if error.args[0].code() not in _COORDINATOR_IS_STARTING:
                raise
            return None

    return until("the coordinator responds", attempt)


def commit(address: str, group: str, offsets: Mapping[str, int]) -> None:
    """Commit an offset in partition 0 of each topic, without joining the group."""
    consumer = Consumer({"bootstrap.servers": address, "group.id": group})
    partitions = [TopicPartition(topic, 0, offset) for topic, offset in offsets.items()]
    try:
        results = ask_coordinator(lambda: consumer.commit(offsets=partitions, asynchronous=False))
        assert not any(partition.error for partition in results)
    finally:
        consumer.close()
