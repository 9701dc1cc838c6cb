"""The interface through which upload and retention change the local log, which the broker process owns."""

from typing import Protocol

from tierd.base.ids import PartitionId, Uuid
from tierd.config.setting_revisions import RevisedConfig
from tierd.remote.status.views import Claim, RemotePartition, TopicOrigin


class LocalTier(Protocol):
    """The calls through which the tierer changes the broker's local logs and reports its state to the broker.

    Each call is idempotent and returns only when its effect is durable.
    """

    async def evict(self, part: PartitionId, local_start: int) -> int:
        """Persist a higher local start offset and delete the closed segments below it. Return the resulting offset."""

    async def move_log_start(self, part: PartitionId, log_start: int) -> int:
        """Persist a higher log start offset and delete the local segments below it. Return the resulting offset.

        The offset is unchanged if the tierer's view of the local-only segments is stale. The view is then sent again.
        """

    async def roll_segments(self, parts: tuple[PartitionId, ...]) -> None:
        """Close and flush the active segments that have records."""

    def remote_changed(self, remote: RemotePartition) -> None:
        """Report that a segment was committed to the bucket or deleted from it."""

    def claim_changed(self, claim: Claim) -> None:
        """Report a new claim state. Once it is lost, the broker rejects Produce requests and keeps its local files."""

    def topic_is_newer(self, topic_id: Uuid, settings: RevisedConfig, origin: TopicOrigin | None = None) -> None:
        """Apply *settings*, which are newer than those of a registry restored from a backup.

        *origin* is given if the registry had lost the topic, and the broker has adopted it from its directories.
        """

    def tombstone_written(self, topic_id: Uuid) -> None:
        """Report that the topic's deletion is recorded in the bucket, so the registry may forget its id.

        A tombstone is final: if a registry restored from a backup still has the topic, it is deleted now.
        """


class ExternalLocalTier:
    """A LocalTier for logs that Kafka owns, in watch mode and during an import. It never changes them."""

    async def evict(self, part: PartitionId, local_start: int) -> int:
        return 0

    async def move_log_start(self, part: PartitionId, log_start: int) -> int:
        """Return *log_start* without changing Kafka's log.

        The archive has its own log start offset, which only the catalog and the head record.
        """
        return log_start

    async def roll_segments(self, parts: tuple[PartitionId, ...]) -> None: ...

    def remote_changed(self, remote: RemotePartition) -> None: ...

    def claim_changed(self, claim: Claim) -> None: ...

    def topic_is_newer(self, topic_id: Uuid, settings: RevisedConfig, origin: TopicOrigin | None = None) -> None: ...

    def tombstone_written(self, topic_id: Uuid) -> None: ...
