"""A partition that this broker has begun to lead: what the bucket has of it, held against the leader's own history.

Blocking (remote/LAYOUT.md, "Beside a Kafka cluster"). An unclean election leaves records in the bucket that no replica
has any more: segments with such are not counted from now on, and the leader's take their place.
"""

import logging
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace

from tierd.base.errors import CorruptFile
from tierd.base.ids import PartitionId, TopicPartition
from tierd.remote.documents import NewerFormat
from tierd.remote.errors import ClaimLost
from tierd.remote.heads import Head, read_head
from tierd.remote.manifest import EpochStart
from tierd.remote.open import Bucket
from tierd.tiering.catalog import Catalog
from tierd.tiering.divergence import differs_at
from tierd.tiering.intake import list_segments
from tierd.tiering.part_intake import PartIntake
from tierd.tiering.rows import CatalogSegment
from tierd.tiering.segments import RemoteSegment
from tierd.tiering.watching.bucket import require_unclaimed

log = logging.getLogger(__name__)

_END = 2**62


@dataclass(frozen=True, slots=True)
class Torn:
    """A segment whose records from offset *stop* on no replica has any more; those before are the partition's."""

    segment: RemoteSegment
    stop: int


@dataclass(frozen=True, slots=True)
class Taken:
    head: Head | None
    """As it was before: it says which older segments count."""
    torn: Torn | None = None


@dataclass(frozen=True, slots=True)
class Taking:
    """*now_ms* gives the bucket's clock; what does not count any more stays for *keep_ms*. Any thread."""

    bucket: Bucket
    catalog: Catalog
    now_ms: Callable[[], int]
    keep_ms: int

    def take(self, name: TopicPartition, part: PartitionId, epoch: int, epochs: Sequence[EpochStart]) -> Taken:
        """Fill the catalog with what the bucket has of *part*, which this broker leads in *epoch*; *epochs* are those
        of its log. Write the head then, and call `again`.

        Raises ClaimLost when another broker has led it since, StartRefused, RemoteUnavailable.
        """
        head, rotten = self._head(name, part)
        if head is not None and head.node is not None and head.epoch > epoch:
            raise ClaimLost(f"{name}: broker {head.node} leads it since epoch {head.epoch}, this one did in {epoch}")
        if head is None or head.node is None:  # `serve --recover` may have taken the bucket while this one runs
            require_unclaimed(self.bucket)
        self.catalog.forget(part)
        return Taken(head, self._look(name, part, head, epochs, rotten=rotten))

    def again(self, name: TopicPartition, part: PartitionId, taken: Taken, epochs: Sequence[EpochStart]) -> Taken:
        """The last copy of the leader before may have been committed while the head was written: it counts, too."""
        head = None if taken.head is None else replace(taken.head, copied_to=None)  # that may have been taken back
        torn = self._look(name, part, head, epochs, rotten=False)
        return Taken(taken.head, taken.torn if torn is None else torn)

    def _head(self, name: TopicPartition, part: PartitionId) -> tuple[Head | None, bool]:
        """And whether there is one that does not parse: the manifests then say what the bucket has."""
        bucket = self.bucket
        try:
            stored = read_head(bucket.store, bucket.keys, name.topic, part.topic_id, part.partition)
        except NewerFormat:
            raise
        except CorruptFile as error:
            log.error("a head does not parse, the manifests say what the bucket has of its partition: %s", error)
            return None, True
        return None if stored is None else stored.head, False

    def _look(
        self, name: TopicPartition, part: PartitionId, head: Head | None, epochs: Sequence[EpochStart], *, rotten: bool
    ) -> Torn | None:
        bucket, catalog = self.bucket, self.catalog
        folder = bucket.keys.partition_folder(name.topic, part.topic_id, part.partition)
        listed = list_segments(bucket.store, bucket.keys, folder)
        found = PartIntake(bucket, catalog, self.now_ms).take(part, listed, head, rotten=rotten)
        catalog.know(part, name.topic)
        dead_from = differs_at(epochs, (row.remote for row in found.counting), _END)
        dead = [row for row in found.counting if dead_from is not None and row.remote.next_base > dead_from]
        if found.losers or dead:
            catalog.deleting(*found.losers, *dead, due_ms=self.now_ms() + self.keep_ms)
        if dead_from is None:
            return None
        return self._go_back(name, part, dead_from, dead)

    def _go_back(
        self, name: TopicPartition, part: PartitionId, dead_from: int, dead: Sequence[CatalogSegment]
    ) -> Torn | None:
        first = dead[0].remote
        log.warning(
            "records in the bucket are of no replica any more: an unclean election has dropped them",
            extra={"partition": str(name), "from": dead_from, "segments": len(dead)},
        )
        self.catalog.rewind(part, min(first.base, dead_from))
        return Torn(first, dead_from) if first.base < dead_from else None
