"""Writes and reads the bucket's backups of consumer group offsets and ACLs, by RPC to the process that accesses it."""

from tierd.remote.metadata.acl_quota_files import AccessFile, parse_access
from tierd.remote.metadata.group_offset_files import GroupFile, parse_groups
from tierd.remote.metadata.kafka_access import KafkaAccessFile, parse_kafka_access
from tierd.remote.metadata.kafka_topic_settings import KafkaTopicFile, parse_kafka_topics
from tierd.remote.object_keys import KafkaSeries, Series
from tierd.remote.status.views import Claim
from tierd.tierer import messages as m
from tierd.tierer.client import TiererClient


class MetadataBackupClient:
    """The broker's OffsetBackupStore and AccessBackupStore. Event loop thread only. Methods raise RemoteUnavailable."""

    def __init__(self, tierer: TiererClient) -> None:
        self._tierer = tierer

    @property
    def claim(self) -> Claim:
        return self._tierer.claim

    async def save_groups(self, raw: bytes) -> None:
        await self._tierer.call(m.WriteBackup(Series.GROUPS, raw))

    async def newest_groups(self) -> GroupFile | None:
        """Return the newest intact group offset backup, or None."""
        raw = await self._tierer.call(m.ReadBackup(Series.GROUPS))
        return None if raw is None else parse_groups(raw, "the newest backup of the group offsets")

    async def newest_kafka_access(self) -> KafkaAccessFile | None:
        """Return the newest ACLs and quotas that were archived from Kafka, or None. Raise CorruptFile."""
        raw = await self._tierer.call(m.ReadKafkaSnapshot(KafkaSeries.ACCESS))
        return None if raw is None else parse_kafka_access(raw, "Kafka's newest ACLs and quotas")

    async def newest_kafka_topics(self) -> KafkaTopicFile | None:
        raw = await self._tierer.call(m.ReadKafkaSnapshot(KafkaSeries.TOPICS))
        return None if raw is None else parse_kafka_topics(raw, "Kafka's newest topic settings")

    async def save_access(self, raw: bytes) -> None:
        await self._tierer.call(m.WriteBackup(Series.ACCESS, raw))

    async def newest_access(self) -> AccessFile | None:
        """Return the newest ACL and quota backup, or None. Raise CorruptFile if it cannot be parsed."""
        raw = await self._tierer.call(m.ReadBackup(Series.ACCESS))
        return None if raw is None else parse_access(raw, "the newest backup of the ACLs and quotas")
