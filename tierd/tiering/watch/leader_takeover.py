"""Loads a partition from the bucket when this broker becomes its leader, and compares it with the local epochs.

Blocking (remote/LAYOUT.md, "Watch mode"). After an unclean election, the bucket can have records that no
replica has. Their segments stop being authoritative, and the new leader's segments replace them.
"""

import logging
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace

from tierd.base.errors import CorruptFile
from tierd.base.ids import PartitionId, TopicPartition
from tierd.remote.errors import ClaimLost
from tierd.remote.metadata.heads import Head, read_head
from tierd.remote.metadata.json_document import NewerFormat
from tierd.remote.segment.manifest import EpochStart
from tierd.remote.store_factory import Bucket
from tierd.tiering.catalog.catalog import Catalog
from tierd.tiering.catalog.partition_loader import PartitionLoader
from tierd.tiering.catalog.remote_segment import RemoteSegment
from tierd.tiering.catalog.segment_loader import list_segments
from tierd.tiering.startup.log_divergence import first_divergent_offset
from tierd.tiering.watch.bucket_owner_check import require_unclaimed

log = logging.getLogger(__name__)

_END = 2**62


@dataclass(frozen=True, slots=True)
class DivergedSegment:
    """A remote segment whose records from offset *stop* on were discarded by an election. Earlier ones are valid."""

    segment: RemoteSegment
    stop: int


@dataclass(frozen=True, slots=True)
class TakeoverResult:
    head: Head | None
    """The head before the takeover, which determines the authoritative older segments."""
    diverged: DivergedSegment | None = None


@dataclass(frozen=True, slots=True)
class LeaderTakeover:
    """Loads a partition from the bucket when the watched broker becomes its leader.

    *now_ms* returns the bucket server's time. Superseded segments are kept for *keep_ms*. Usable from any thread.
    """

    bucket: Bucket
    catalog: Catalog
    now_ms: Callable[[], int]
    keep_ms: int

    def load(self, name: TopicPartition, part: PartitionId, epoch: int, epochs: Sequence[EpochStart]) -> TakeoverResult:
        """Load *part* into the catalog. The broker leads it in *epoch*, and its log has *epochs*.

        The caller must then write the head and call `reload`. Raises ClaimLost if another broker has led it in a later
        epoch, StartRefused, RemoteUnavailable.
        """
        head, is_head_corrupt = self._read_head(name, part)
        if head is not None and head.node is not None and head.epoch > epoch:
            raise ClaimLost(f"{name}: broker {head.node} leads the partition in epoch {head.epoch}, later than {epoch}")
        if head is None or head.node is None:  # `serve --recover` may have claimed the bucket since startup
            require_unclaimed(self.bucket)
        self.catalog.reset_partition(part)
        return TakeoverResult(head, self._load_segments(name, part, head, epochs, is_head_corrupt=is_head_corrupt))

    def reload(
        self, name: TopicPartition, part: PartitionId, previous: TakeoverResult, epochs: Sequence[EpochStart]
    ) -> TakeoverResult:
        """List again, because the previous leader may have committed a segment while the head was being written."""
        # The remote end offset may have been rewound, so the head's value is ignored.
        head = None if previous.head is None else replace(previous.head, copied_to=None)
        diverged = self._load_segments(name, part, head, epochs, is_head_corrupt=False)
        return TakeoverResult(previous.head, previous.diverged if diverged is None else diverged)

    def _read_head(self, name: TopicPartition, part: PartitionId) -> tuple[Head | None, bool]:
        """Return the head, and whether it is corrupt. If it is, the manifests are used instead."""
        bucket = self.bucket
        try:
            stored = read_head(bucket.store, bucket.keys, name.topic, part.topic_id, part.partition)
        except NewerFormat:
            raise
        except CorruptFile as error:
            log.error("cannot parse the partition's head; using its manifests instead: %s", error)
            return None, True
        return None if stored is None else stored.head, False

    def _load_segments(
        self,
        name: TopicPartition,
        part: PartitionId,
        head: Head | None,
        epochs: Sequence[EpochStart],
        *,
        is_head_corrupt: bool,
    ) -> DivergedSegment | None:
        bucket, catalog = self.bucket, self.catalog
        folder = bucket.keys.partition_folder(name.topic, part.topic_id, part.partition)
        listed = list_segments(bucket.store, bucket.keys, folder)
        found = PartitionLoader(bucket, catalog, self.now_ms).load(part, listed, head, is_head_corrupt=is_head_corrupt)
        catalog.ensure_partition(part, name.topic)
        diverges_at = first_divergent_offset(epochs, (row.remote for row in found.authoritative), _END)
        rows = found.authoritative
        divergent = [] if diverges_at is None else [row for row in rows if row.remote.next_base > diverges_at]
        if found.superseded or divergent:
            catalog.mark_delete_started(*found.superseded, *divergent, due_ms=self.now_ms() + self.keep_ms)
        if diverges_at is None:
            return None
        first = divergent[0].remote
        log.warning(
            "an unclean leader election discarded records that are already in the bucket",
            extra={"partition": str(name), "from": diverges_at, "segments": len(divergent)},
        )
        catalog.rewind(part, min(first.base, diverges_at))
        return DivergedSegment(first, diverges_at) if first.base < diverges_at else None
