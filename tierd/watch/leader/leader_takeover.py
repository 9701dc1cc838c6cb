"""Loads a partition from the bucket when this broker becomes its leader, and compares it with the local epochs.

Blocking (remote/PROTOCOLS.md, "Watch mode"). After an unclean election, the bucket can have records that no
replica has. Their segments stop being authoritative, and the new leader's segments replace them. The caller must keep
the displaced records before it writes the head.
"""

import logging
import os
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass, field, replace
from typing import NamedTuple

from tierd.base.errors import CorruptFile
from tierd.base.ids import PartitionId, TopicPartition, Uuid
from tierd.reader.catalog.catalog import Catalog
from tierd.reader.catalog.partition_loader import PartitionLoader, list_needed, read_head_end
from tierd.reader.catalog.remote_segment import RemoteSegment
from tierd.reader.catalog.schema import CopyState
from tierd.reader.catalog.segment_loader import ListedSegment, list_partition
from tierd.reader.catalog.superseded_deletes import schedule_superseded
from tierd.reader.inventory.head_summary import HeadSummary
from tierd.reader.segments.segment_objects import read_epoch_checkpoint
from tierd.remote.errors import ClaimLost
from tierd.remote.format.documents import NewerFormat
from tierd.remote.format.heads import ALL_OFFSETS, Head, StoredHead, read_head, with_omitted_entries
from tierd.remote.format.views import EpochStart
from tierd.remote.object_keys import HeadKey
from tierd.remote.stores.factory import Bucket
from tierd.storage.view import PartitionView
from tierd.tiering.context.tierer_context import TiererContext
from tierd.tiering.fencing.ownership import Ownership
from tierd.tiering.startup.log_divergence import first_divergent_offset, since_last_shared_epoch
from tierd.watch.bucket_owner_check import SharedUnclaimedCheck
from tierd.watch.leader.displaced_records import DisplacedKeeper, DisplacedRecords, find_displaced
from tierd.watch.model.head_coverage import add_compacted_epochs, find_reused_start, with_begun_at, with_lower_log_start

log = logging.getLogger(__name__)

_END = 2**62


@dataclass(frozen=True, slots=True)
class DivergedSegment:
    """A remote segment whose records from offset *stop* on were discarded by an election. Earlier ones are valid."""

    segment: RemoteSegment
    stop: int


@dataclass(frozen=True, slots=True)
class TakeoverResult:
    stored: StoredHead | None
    """The head before the takeover, which determines the authoritative older segments."""
    diverged: DivergedSegment | None = None
    is_head_corrupt: bool = False
    is_vacant: bool = False
    """Whether the partition had neither a head nor objects.

    It then needs no `reload`: every writer creates the head before it uploads, so none can have been uploading.
    """
    displaced: DisplacedRecords | None = None
    """The records that this call has dropped from the catalog, because Kafka has truncated them."""

    @property
    def head(self) -> Head | None:
        return None if self.stored is None else self.stored.head


@dataclass(frozen=True, slots=True)
class LeaderTakeover:
    """Loads a partition from the bucket when the watched broker becomes its leader.

    *now_ms* returns the bucket server's time. Superseded segments are kept for *keep_ms*. Usable from any thread.
    """

    bucket: Bucket
    catalog: Catalog
    now_ms: Callable[[], int]
    keep_ms: int
    find_delay_ms: Callable[[PartitionId, str], int] = lambda part, topic: 0
    """See `schedule_superseded`."""
    _unclaimed: SharedUnclaimedCheck = field(default_factory=SharedUnclaimedCheck)

    def find_vacant(self, topic: str, topic_id: Uuid, parts: Collection[PartitionId]) -> set[PartitionId]:
        """Return those of one topic's *parts* that have neither a head nor objects.

        This does the reads of `load` for all of them together. Raises StartRefused, RemoteUnavailable.
        """
        store, keys = self.bucket.store, self.bucket.keys
        listed = (keys.parse(info.key) for info in store.list(keys.heads_folder(topic, topic_id)))
        with_head = {key.partition for key in listed if isinstance(key, HeadKey)}
        folders = set(store.list_folders(keys.topic_folder(topic, topic_id)))
        self._unclaimed.require(self.bucket)
        return {
            part
            for part in parts
            if part.partition not in with_head and keys.partition_folder(topic, topic_id, part.partition) not in folders
        }

    def load(
        self,
        name: TopicPartition,
        part: PartitionId,
        epoch: int,
        epochs: Sequence[EpochStart],
        *,
        is_vacant: bool = False,
        local_start: int = 0,
    ) -> TakeoverResult:
        """Load *part* into the catalog. The broker leads it in *epoch*, and its log has *epochs*.

        The pages below *local_start*, where its log or pins begin, stay unloaded if the log continues the archive.
        *is_vacant* is the result of `find_vacant`. The caller must then write the head and call `reload`. Raises
        ClaimLost if another broker has led it in a later epoch, StartRefused, RemoteUnavailable.
        """
        stored, is_corrupt = (None, False) if is_vacant else self._read_head(name, part, local_start)
        head = None if stored is None else stored.head
        _require_no_later_leader(name, stored, epoch)
        if not is_vacant and (head is None or head.node is None):
            self._unclaimed.require(self.bucket)  # `serve --recover` may have claimed the bucket since startup
        if self.catalog.partition(part) is not None or self.catalog.segments_between(part, 0, limit=1):
            self.catalog.reset_partition(part)
        listed = [] if is_vacant else self._list(name, part, head)
        if (compared := self._load_segments(name, part, listed, head, epochs, is_head_corrupt=is_corrupt)) is None:
            return self.load(name, part, epoch, epochs)
        diverged, displaced = compared
        is_vacant = head is None and not is_corrupt and not listed
        return TakeoverResult(stored, diverged, is_corrupt, is_vacant, displaced)

    def reload(
        self, name: TopicPartition, part: PartitionId, previous: TakeoverResult, epochs: Sequence[EpochStart]
    ) -> TakeoverResult:
        """List again, because the previous leader may have committed a segment while the head was being written."""
        # The remote end offset may have been rewound, so the head's value is ignored.
        head = None if previous.head is None else replace(previous.head, copied_to=None)
        while True:
            listed = self._list(name, part, head)
            compared = self._load_segments(name, part, listed, head, epochs, is_head_corrupt=previous.is_head_corrupt)
            if compared is not None:
                break
            head = head and with_omitted_entries(self.bucket.store, self.bucket.keys, head)
        diverged, displaced = compared
        return replace(previous, diverged=diverged or previous.diverged, displaced=displaced)

    def release_displaced(self, name: TopicPartition, part: PartitionId, epochs: Sequence[EpochStart]) -> None:
        """Let the superseded segments go that a displaced topic has copied, even if no others ever have their offsets.

        Call it once the head omits them. Raises RemoteUnavailable.
        """
        superseded = self.catalog.segments(part, CopyState.DELETE_STARTED)
        kept = DisplacedKeeper(self.bucket, self.now_ms).find_kept(name, part, superseded, epochs)
        now_ms = self.now_ms()
        released = (replace(row, released_ms=now_ms) for row in superseded if row.remote.segment_id in kept)
        self.catalog.mark_delete_started(*released, due_ms=now_ms + self.keep_ms)

    def _list(self, name: TopicPartition, part: PartitionId, head: Head | None) -> Sequence[ListedSegment]:
        return list_partition(self.bucket, name.topic, part, omitted=() if head is None else head.omitted_pages)

    def _read_head(self, name: TopicPartition, part: PartitionId, local_start: int) -> tuple[StoredHead | None, bool]:
        """Return the head, and whether it or a page is corrupt. The manifests are used in place of that."""
        key, local = self.bucket.keys.head(name.topic, part.topic_id, part.partition), [(local_start, ALL_OFFSETS)]
        errors: list[str] = []
        try:
            stored = read_head_end(
                self.bucket, key, lambda head: list_needed(self.catalog, head, (), local), errors.append
            )
        except NewerFormat:
            raise
        except CorruptFile as error:
            log.error("cannot parse the partition's head; using its manifests instead: %s", error)
            return None, True
        return stored, bool(errors)

    def _load_segments(
        self,
        name: TopicPartition,
        part: PartitionId,
        listed: Sequence[ListedSegment],
        head: Head | None,
        epochs: Sequence[EpochStart],
        *,
        is_head_corrupt: bool,
    ) -> tuple[DivergedSegment | None, DisplacedRecords | None] | None:
        """Return None if *head* omits pages, and the end of the archive does not show that the log continues it."""
        bucket, catalog = self.bucket, self.catalog
        loader = PartitionLoader(bucket, catalog, self.now_ms, read_epoch_checkpoint, keeps_deletions=True)
        reused_start = None if head is None else find_reused_start(head, epochs)
        lowered = head if head is None or reused_start is None else replace(head, log_start=reused_start)
        found = loader.load(part, listed, lowered, is_head_corrupt=is_head_corrupt)
        catalog.ensure_partition(part, name.topic)
        keeper = DisplacedKeeper(bucket, self.now_ms)
        unrestored = None if head is None else keeper.find_unrestored_prefix(head, found)
        rows = found.authoritative if unrestored is None else (*found.authoritative, unrestored[0])
        remote = [row.remote for row in rows]
        diverges_at = reused_start
        if diverges_at is None:
            completed = add_compacted_epochs(epochs, () if head is None else head.lineage)
            diverges_at = first_divergent_offset(since_last_shared_epoch(completed, remote), remote, _END)
        is_continued = diverges_at is None and unrestored is None and _ends_in_known_epoch(remote, epochs)
        if head is not None and head.omitted_pages and not is_continued:
            return None
        if diverges_at is not None:
            # A later leader's segments look divergent too. It has written its head before any of them.
            _require_no_later_leader(name, self._read_head(name, part, ALL_OFFSETS)[0], epochs[-1].epoch)
        pending = None
        if unrestored is not None and (diverges_at is None or diverges_at >= unrestored[1]):
            pending = DivergedSegment(unrestored[0].remote, unrestored[1])
            diverges_at = None  # the rest of that segment is kept already
        may_diverge_earlier = diverges_at is not None and reused_start is None and diverges_at <= epochs[0].start
        if diverges_at is not None and may_diverge_earlier:
            # Kafka has deleted the earlier epochs, but an interrupted takeover may have recorded what they showed.
            visible = find_displaced(name, part, head, rows, diverges_at, epochs)
            if visible is not None and (earlier := keeper.find_earlier_attempt(visible)) is not None:
                diverges_at = min(diverges_at, earlier.start)
                may_diverge_earlier = False
        divergent = [] if diverges_at is None else [row for row in rows if row.remote.next_base > diverges_at]
        now_ms = self.now_ms()
        expired_to = 0 if head is None else head.stored_from
        dropped = (replace(row, released_ms=now_ms) if row.remote.next_base <= expired_to else row for row in divergent)
        schedule_superseded(catalog, found.superseded, now_ms, self.keep_ms, self.find_delay_ms)
        catalog.mark_delete_started(*dropped, due_ms=now_ms + self.keep_ms)
        if diverges_at is None:
            return pending, None
        # Other records may replace the start of the split segment, so its copy must not hide them.
        kept_from = min(diverges_at, divergent[0].remote.base) if may_diverge_earlier else diverges_at
        displaced = find_displaced(name, part, head, rows, kept_from, epochs)
        if reused_start is None and (first := divergent[0].remote).base < diverges_at:
            catalog.rewind(part, first.base)
            return DivergedSegment(first, diverges_at), displaced
        catalog.rewind(part, diverges_at)
        return None, displaced


def _ends_in_known_epoch(remote: Sequence[RemoteSegment], epochs: Sequence[EpochStart]) -> bool:
    """Return whether the log has the archive's last leader epoch, or only later ones, so that no older one matters."""
    last = next((segment.epochs[-1].epoch for segment in reversed(remote) if segment.epochs), None)
    return last is not None and (last < epochs[0].epoch or any(entry.epoch == last for entry in epochs))


def _require_no_later_leader(name: TopicPartition, stored: StoredHead | None, epoch: int) -> None:
    """Raise ClaimLost if the head was written for a leader epoch after *epoch*."""
    if stored is not None and (head := stored.head).node is not None and head.epoch > epoch:
        raise ClaimLost(f"{name}: broker {head.node} leads the partition in epoch {head.epoch}, later than {epoch}")


# --- Fencing in watch mode, where one tierd runs on each Kafka broker and all of them share a bucket.
# `tiering/fencing/ownership.py` explains the rule for the other modes, and the interface. Here there is no claim: Kafka
# has already elected a leader for each partition, and the tierd on that broker owns the partition's objects. But each
# tierd learns of an election late, so the old and the new owner can write at the same time.
#
# The *head* is the partition's metadata object, which lists its segments. A *pin* is a hard link that keeps one of
# Kafka's files until a head lists its records. So a head must never be replaced by one that lacks its segments merely
# because the writer did not know them: their pins may be gone. Three things prevent that:
#
# 1. Heads are written conditionally, so a writer always knows the head that it replaces.
# 2. A head records Kafka's leader epoch, and a lower epoch never replaces a higher one (`remote/format/heads.py`).
# 3. An owner replaces only its own head, or the one from which it loaded its catalog (`prepare_head`). Any other head
#    is *foreign*, whatever its epoch. The owner then releases the partition, and loads it again if it still leads it.
#
# A former leader may still commit a segment, since the check before a manifest looks only at local state. That is
# harmless: either the new leader's listing adds the segment to its head, or readers ignore it as an unlisted segment of
# an older epoch. `LeaderTakeover` acquires a partition, with the steps in remote/PROTOCOLS.md, "Watch mode".
class _HeadWrite(NamedTuple):
    incarnation: Uuid
    updated_ms: int
    copied_to: int | None
    entry_count: int


HeadVersion = _HeadWrite | None
"""Identifies one version of a head. None means that there is no head."""


def head_version(head: Head | HeadSummary | None) -> HeadVersion:
    if head is None:
        return None
    return _HeadWrite(head.incarnation, head.updated_ms, head.copied_to, head.entry_count)


@dataclass(slots=True)
class Term:
    """One period in which this tierd owns a partition because the watched broker leads it."""

    epoch: int
    """Kafka's leader epoch."""
    epoch_history: tuple[EpochStart, ...]
    """The offsets at which the leader epochs start in the broker's log."""
    loaded_head: HeadVersion
    """The head from which the catalog was loaded."""
    observed_head: HeadVersion = None
    """The last head by another writer that a bucket scan has found."""
    earlier_start: int | None = None
    """Kafka's log start offset, if the archive began above it."""


@dataclass(slots=True)
class LeaderOwnership(Ownership):
    """Owns each partition that has a term. Its incarnation, a random id, marks the heads that this process writes."""

    context: TiererContext
    terms: dict[PartitionId, Term] = field(default_factory=dict)
    """The partitions that the broker leads and that this tierd has acquired."""
    on_fenced: Callable[[PartitionId], None] = lambda _: None
    _incarnation: Uuid = field(default_factory=lambda: Uuid(os.urandom(16)))

    @property
    def incarnation(self) -> Uuid:
        return self._incarnation

    async def verify(self, max_age_ms: int = 0) -> bool:
        """Send no request. "Held" means only that the bucket is usable; `owns` decides for each partition."""
        return self.context.held

    def require_can_commit(self, part: PartitionId, epoch: int) -> None:
        is_same_term = part in self.terms and self.leader_epoch(part) == epoch
        if not is_same_term:
            raise ClaimLost(f"this broker no longer leads {self.context.views.name_of(part)} in epoch {epoch}")

    def confirm_commit(self) -> None:
        """There is nothing to check: the offsets stay pinned until a conditional write of the head lists them."""

    def prepare_head(self, part: PartitionId, old: Head | None, new: Head) -> Head:
        """Return the head to write in place of *old*: *new* with this leader's epoch history.

        Raise ClaimLost if *old* may list segments that the catalog lacks. The partition is then acquired again.
        """
        term = self.terms.get(part)
        if term is None or self._is_foreign(term, old):
            raise ClaimLost("another tierd has written the partition's head")
        # The old head's epoch history is not merged in: leaders in between may have written no head, so their epochs
        # would be missing.
        new = replace(new, lineage=term.epoch_history)
        if old is None:
            return replace(new, begun_at=new.log_start)
        return _continue_head(with_begun_at(old), new, term)

    def mark_fenced(self, part: PartitionId, detail: str) -> None:
        """Release the partition. It is acquired again if the broker still leads it."""
        if self.terms.pop(part, None) is not None:
            log.info(
                "stopped uploading the partition", extra={"partition": self.context.views.name_of(part), "why": detail}
            )
            self.on_fenced(part)

    def owns(self, part: PartitionId) -> bool:
        return part in self.terms

    def leader_epoch(self, part: PartitionId) -> int:
        term = self.terms.get(part)
        return -1 if term is None else term.epoch

    def is_current_leader(self, topic: str, part: PartitionId, epoch: int) -> bool:
        """Check the head, which a new leader writes before anything else."""
        bucket = self.context.bucket
        stored = read_head(bucket.store, bucket.keys, topic, part.topic_id, part.partition, omits=lambda page: True)
        return stored is not None and (stored.head.epoch, stored.head.node) == (epoch, self.context.node)

    def is_log_reconciled(self, view: PartitionView) -> bool:
        """Always False, because Kafka manages its own local log."""
        return False

    def observe_head(self, part: PartitionId, head: HeadSummary | None) -> None:
        """Schedule a head write if a scan found another writer's head. The write shows whether the scan was stale."""
        term = self.terms.get(part)
        if term is None or not self._is_foreign(term, head):
            return
        version = head_version(head)
        is_first_sighting = version != term.observed_head
        if is_first_sighting:
            term.observed_head = version
            self.context.catalog.mark_head_dirty(part)

    def release_if_replaced(self, part: PartitionId, head: Head) -> None:
        """Release the partition if another writer has stored *head* since it was acquired."""
        if part in self.terms and self._is_foreign(self.terms[part], head):
            self.mark_fenced(part, "its head was changed")

    def _is_foreign(self, term: Term, head: Head | HeadSummary | None) -> bool:
        """Return whether another process has written *head* since the term began."""
        if head is None or head.incarnation == self.incarnation:
            return False
        return head_version(head) != term.loaded_head


def _continue_head(old: Head, new: Head, term: Term) -> Head:
    """Return *new* with what only *old* records: the offset at which archiving began, and the epochs of an erasure.

    The log start offset is lowered if Kafka has records below it that the archive still needs.
    """
    new = replace(
        new,
        begun_at=old.begun_at,
        erased_epoch_end=old.erased_epoch_end,
        erased_before_epoch=old.erased_before_epoch,
    )
    if term.earlier_start is not None:
        new = with_lower_log_start(new, term.earlier_start)
    # An unclean election may have truncated Kafka's log below the head's log start offset, and reused those offsets.
    reused_start = find_reused_start(old, term.epoch_history)
    if reused_start is None:
        return new
    begun_at = None if old.begun_at is None else min(old.begun_at, reused_start)
    return replace(new, log_start=reused_start, begun_at=begun_at)
