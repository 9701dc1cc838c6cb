"""Loads a partition from the bucket when this broker becomes its leader, and compares it with the local epochs.

Blocking (remote/PROTOCOLS.md, "Watch mode"). After an unclean election, the bucket can have records that no
replica has. Their segments stop being authoritative, and the new leader's segments replace them. The caller must keep
the displaced records before it writes the head.
"""

import logging
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass, field, replace

from tierd.archive.catalog.catalog import Catalog
from tierd.archive.catalog.head_end import list_needed, read_head_end
from tierd.archive.catalog.partition_loader import PartitionLoader
from tierd.archive.catalog.remote_segment import RemoteSegment
from tierd.archive.catalog.segment_lifecycle import CopyState
from tierd.archive.catalog.segment_loader import ListedSegment, list_outside
from tierd.archive.segments.epoch_checkpoint import read_epoch_checkpoint
from tierd.base.errors import CorruptFile
from tierd.base.ids import PartitionId, TopicPartition, Uuid
from tierd.remote.errors import ClaimLost
from tierd.remote.metadata.heads import ALL_OFFSETS, Head, StoredHead, with_omitted_entries
from tierd.remote.metadata.json_document import NewerFormat
from tierd.remote.object_keys import HeadKey
from tierd.remote.segment.epoch_start import EpochStart
from tierd.remote.store_factory import Bucket
from tierd.tiering.startup.log_divergence import first_divergent_offset, since_last_shared_epoch
from tierd.watch.bucket_owner_check import SharedUnclaimedCheck
from tierd.watch.leader.displaced_records import DisplacedKeeper, DisplacedRecords, find_displaced
from tierd.watch.model.epoch_comparison import add_compacted_epochs
from tierd.watch.model.head_coverage import find_reused_start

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
        is_corrupt = previous.is_head_corrupt
        while True:
            listed = self._list(name, part, head)
            if (
                compared := self._load_segments(name, part, listed, head, epochs, is_head_corrupt=is_corrupt)
            ) is not None:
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
        store, keys = self.bucket.store, self.bucket.keys
        folder = keys.partition_folder(name.topic, part.topic_id, part.partition)
        return list_outside(store, keys, folder, () if head is None else head.omitted_pages)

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
        loader = PartitionLoader(bucket, catalog, self.now_ms, read_epoch_checkpoint)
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
        catalog.mark_delete_started(*found.superseded, *dropped, due_ms=now_ms + self.keep_ms)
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
    if stored is None:
        return
    head = stored.head
    if head.node is not None and head.epoch > epoch:
        raise ClaimLost(f"{name}: broker {head.node} leads the partition in epoch {head.epoch}, later than {epoch}")
