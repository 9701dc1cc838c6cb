"""The LocalTier for logs that Kafka owns."""

from collections.abc import Mapping

from tierd.base.ids import PartitionId, Uuid
from tierd.remote.view import Claim, RemotePartition


class ExternalLocalTier:
    """A LocalTier for logs that Kafka owns, in watch mode and during an import. It never changes them."""

    async def evict(self, part: PartitionId, local_start: int) -> int:
        return 0

    async def move_log_start(self, part: PartitionId, log_start: int) -> int:
        """The archive has its own log start offset, which only the catalog and the head record."""
        return log_start

    def remote_changed(self, remote: RemotePartition) -> None: ...

    def claim_changed(self, claim: Claim) -> None: ...

    def topic_is_newer(self, topic_id: Uuid, config: Mapping[str, str]) -> None: ...

    def tombstone_written(self, topic_id: Uuid) -> None: ...
