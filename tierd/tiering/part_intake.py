"""One partition's folder and head into the catalog, and which of its segments count. Blocking."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass

from tierd.base.ids import PartitionId, Uuid
from tierd.remote.heads import Head
from tierd.remote.keys import SegmentName
from tierd.remote.open import Bucket
from tierd.tiering.catalog import Catalog
from tierd.tiering.choice import Lineage, RunStart, choose
from tierd.tiering.intake import Found, named_row, row_of
from tierd.tiering.lifecycle import CopyState
from tierd.tiering.losses import faults_of
from tierd.tiering.rows import CatalogSegment


@dataclass(frozen=True, slots=True)
class Faulty:
    """A segment that counts, though it is not whole in the bucket: nothing else there has its offsets."""

    row: CatalogSegment
    why: str


@dataclass(frozen=True, slots=True)
class Sorted:
    """What the objects of one partition come to."""

    counting: tuple[CatalogSegment, ...]
    """Ascending, without overlap."""
    losers: tuple[CatalogSegment, ...]
    """To be deleted by the owner of the partition."""
    faulty: tuple[Faulty, ...]


NOTHING_NEW = Sorted((), (), ())
"""The catalog has it all."""


@dataclass(frozen=True, slots=True)
class PartIntake:
    """*now_ms* gives the bucket's clock. Any thread."""

    bucket: Bucket
    catalog: Catalog
    now_ms: Callable[[], int]

    def take(
        self,
        part: PartitionId,
        listed: Sequence[Found],
        head: Head | None,
        runs: Sequence[RunStart] = (),
        *,
        faults: Mapping[Uuid, str] | None = None,
        rotten: bool = False,
    ) -> Sorted:
        """Make rows of one partition's unknown segments, and sort out those that do not count.

        *runs*: of the claims. *faults*: the known segments that are not whole; None: *listed* is all that the bucket
        has, and shows it. *rotten*: there is a head that does not parse.
        """
        rows = {row.remote.segment_id: row for row in self.catalog.segments(part)}
        known = {key for key, row in rows.items() if row.state is not CopyState.COPY_STARTED}
        # A copy that was cut off is judged with the new ones.
        finished = [row for row in rows.values() if row.state is CopyState.COPY_FINISHED]
        new = self._new(part, listed, head, known)
        if faults is None:
            faults = faults_of([*finished, *new], (info for one in listed for info in one.objects.values()))
        choice = choose([*finished, *new], Lineage.of(head, runs, faults))
        counted = [row for row in choice.counting if row.remote.segment_id not in known]
        if counted:
            self.catalog.finished(*counted)  # makes the partition's row, too: no row is there without its copied end
        if listed or head:
            self.catalog.know(part, listed[0].name.topic if listed else head.topic if head else "")
        if head is not None:
            self._remember(part, head)
        needed = [row for row in choice.counting if head is None or row.remote.next_base > head.log_start]
        faulty = [Faulty(row, faults[row.remote.segment_id]) for row in needed if row.remote.segment_id in faults]
        # A head may have named what lost without it: only what this catalog had counted before has to go.
        lost = [row for row in choice.lost if not rotten or row.remote.segment_id in rows]
        return Sorted(choice.counting, tuple(lost), tuple(faulty))

    def _new(
        self, part: PartitionId, listed: Sequence[Found], head: Head | None, known: set[Uuid]
    ) -> list[CatalogSegment]:
        """Rows of committed segments that the catalog does not know."""
        named = {entry.segment_id: entry for entry in head.entries} if head else {}
        found = [one for one in listed if one.name.segment_id not in known]
        fresh = [row_of(self.bucket.store, self.bucket.keys, one, named) for one in found]
        new = [row for row in fresh if row is not None]
        if head is not None:
            new += self._only_named(head, {*known, *(row.remote.segment_id for row in new)})
            self.catalog.gaps.add(part, [(gap.start, gap.stop) for gap in head.gaps])
        gaps = self.catalog.gaps  # what is left of a segment there does not count again
        return [row for row in new if not gaps.covers(part, row.remote.base, row.remote.next_base)]

    def _only_named(self, head: Head, known: set[Uuid]) -> list[CatalogSegment]:
        """What the head names and nothing else shows: ranges without records, and segments above log start that have
        lost an object. Nothing else must take their place: what they held may be on the disk still, or come back."""
        return [
            named_row(
                self.bucket.keys,
                SegmentName(head.topic, head.topic_id, head.partition, entry.base, entry.segment_id),
                entry,
            )
            for entry in head.entries
            if entry.segment_id not in known and (entry.size_bytes == 0 or entry.next_base > head.log_start)
        ]

    def _remember(self, part: PartitionId, head: Head) -> None:
        if head.log_start:
            self.catalog.set_log_start(part, head.log_start)
            self.catalog.release(part, head.log_start, self.now_ms())  # when it was released nobody kept
        if head.copied_to is not None:
            self.catalog.set_copied_to(part, head.copied_to)
