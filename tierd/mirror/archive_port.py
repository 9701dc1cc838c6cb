"""The fetcher's interface to the archive, which the tierer implements."""

from collections.abc import Sequence
from typing import Protocol

from tierd.base.ids import PartitionId, Uuid
from tierd.remote.status.unverified import UnverifiedOffsets


class MirrorArchive(Protocol):
    """The methods raise TierdError."""

    async def check_cluster(self, cluster_id: str) -> bool:
        """Refuse a cluster other than the archive's. Return whether no earlier run has seen the source."""

    async def record_unverified(self, ranges: Sequence[UnverifiedOffsets]) -> None:
        """Make the ranges durable. It does not wait for the bucket."""

    async def find_recovery_point(self, part: PartitionId) -> int | None:
        """Return a time at which the source had nothing that the bucket lacks, if one is known."""

    async def find_source_id(self, topic_id: Uuid) -> Uuid | None:
        """Return the source's id of a history, if that is archived. It is NO_ID if the source had none."""

    async def find_delete_retention_ms(self, topic_id: Uuid, since_ms: int) -> int | None:
        """Return the lowest archived `delete.retention.ms` that may have applied since *since_ms*, if one is known."""
