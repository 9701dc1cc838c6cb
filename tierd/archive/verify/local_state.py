"""What the catalog of a state directory expects to be in the bucket."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial

from tierd.archive.catalog.catalog import HELD_EPOCH, Catalog
from tierd.archive.catalog.segment_queries import MAX_OFFSET
from tierd.archive.catalog.topic_state import TopicState
from tierd.archive.catalog.unloaded_pages import NotLoaded
from tierd.archive.listing.folders import PartitionKey
from tierd.archive.verify.findings import Finding, Verdict
from tierd.archive.verify.listing import BucketListing
from tierd.base.ids import PartitionId
from tierd.base.offset_ranges import Span
from tierd.remote.metadata.heads import Head

_LIVE = "released_ms IS NULL AND size_bytes > 0"


@dataclass(frozen=True, slots=True)
class LocalState:
    """What the local catalog expects to be in the bucket: committed offset ranges and pending topic changes.

    Read it before the bucket, because a running daemon updates the bucket first.
    """

    unwritten: Sequence[TopicState] = ()
    """Topic changes that have not reached the bucket."""
    committed: Mapping[PartitionKey, Span] = field(default_factory=dict)
    """The offsets from the first to the last loaded segment that retention has not released."""
    read_log_start: Callable[[PartitionId, int], int | None] = lambda part, head_epoch: None
    """Calls the function of that name on the catalog as it is now."""

    def check_log_start(self, key: PartitionKey, head: Head | None) -> list[Finding]:
        """Fail if the *head*, which has just been read, hides records whose deletion the catalog does not know of."""
        if head is None or key not in self.committed:
            return []
        first, end = self.committed[key]
        start, stop = max(first, head.erased_to), min(end, head.log_start)
        if start >= stop or (log_start := self.read_log_start(key.part, head.epoch)) is None or log_start >= stop:
            return []
        reason = (
            f"the head hides these records with log start offset {head.log_start}, but the local catalog has "
            f"{log_start}: the head was altered, or the state directory is an older copy; "
            "`tierd cat --include-deleted` reads them"
        )
        return [Finding(Verdict.FAILURE, max(start, log_start), stop, reason)]

    def with_committed_partitions(self, listing: BucketListing) -> BucketListing:
        """Add the partitions that have no object left in the bucket."""
        deleted = {topic_id for topic_id, file in listing.files.items() if file.deleted_ms is not None}
        partitions = {*listing.partitions, *(key for key in self.committed if key.topic_id not in deleted)}
        return replace(listing, partitions=tuple(sorted(partitions)))


def read_local_state(catalog: Catalog, *, is_owner: bool) -> LocalState:
    """Read from the catalog what the bucket is expected to contain.

    Only the owner's catalog lists what must be in the bucket. In other modes it is a cache that may be stale.
    """
    committed = {}
    for partition in catalog.partitions() if is_owner else ():
        if (live := _find_live_span(catalog, partition.part)) is not None:
            key = PartitionKey(partition.topic, partition.part.topic_id, partition.part.partition)
            committed[key] = max(live[0], partition.log_start or 0), live[1]
    return LocalState(catalog.topics(dirty=True), committed, partial(read_log_start, catalog))


def _find_live_span(catalog: Catalog, part: PartitionId) -> Span | None:
    """Return the offsets from the first to the last live segment. One that is not loaded is unknown, and is skipped."""
    start, stop = 0, MAX_OFFSET
    while start < stop:
        try:
            first = catalog.find_first(part, start, stop, _LIVE)
        except NotLoaded as error:
            start = error.page.stop
            continue
        try:
            last = catalog.find_last(part, start, stop, _LIVE)
        except NotLoaded as error:
            stop = error.page.start
            continue
        return (first[0].base, last[0].next_base) if first and last else None
    return None


def read_log_start(catalog: Catalog, part: PartitionId, head_epoch: int) -> int | None:
    """Return the log start offset that an owner records before it writes a head. None if a later owner has written."""
    row = catalog.partition(part)
    if row is None or head_epoch > int(catalog.get(HELD_EPOCH) or -1):
        return None
    return row.log_start or 0
