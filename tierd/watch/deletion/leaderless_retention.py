"""Applies total retention to one partition that has no leader (remote/PROTOCOLS.md, "Deleted topics"). Blocking.

Every step is a conditional write or an idempotent delete, so any number of instances may run it at once, and each
completes what another has left. The head is never deleted: its log start offset is what keeps an instance that still
has pins from uploading the expired offsets again.
"""

import logging
import os
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace

from tierd.archive.catalog.catalog import Catalog
from tierd.archive.catalog.partition_loader import PartitionLoader
from tierd.archive.catalog.refused_deletes import RefusedDeletes
from tierd.archive.catalog.schema import CatalogSegment
from tierd.archive.catalog.segment_lifecycle import CopyState
from tierd.archive.catalog.segment_loader import ListedSegment, list_segments, load_row, row_from_head, to_head_entry
from tierd.base.ids import PartitionId, TopicPartition, Uuid
from tierd.config.topic_settings import TopicSettings
from tierd.remote.errors import ClaimLost
from tierd.remote.metadata.displaced_topics import is_displaced
from tierd.remote.metadata.head_pages import HeadEntry
from tierd.remote.metadata.heads import (
    Head,
    StoredHead,
    list_replaced_pages,
    read_head,
    update_head,
    with_expired,
    with_fitted_expiry,
)
from tierd.remote.object_keys import ObjectKind
from tierd.remote.store_factory import Bucket
from tierd.storage.retention import SegmentRemoval, plan_total_retention
from tierd.storage.view import PartitionView
from tierd.tiering.core.expired_offsets import read_expiry
from tierd.tiering.core.retention_policy import find_expired_end
from tierd.tiering.retention.preview import remote_only_view
from tierd.tiering.retention.remote_deleter import delete_segments
from tierd.watch.bucket_owner_check import require_unclaimed

log = logging.getLogger(__name__)

_FOREVER_MS = 2**64


@dataclass(frozen=True, slots=True)
class RetentionPass:
    """The result of applying retention to a partition."""

    head: Head | None
    next_ms: int | None = None
    """When the next segment expires or may be deleted, unless the head changes. None: never."""
    listed_objects: int = 0


@dataclass(frozen=True, slots=True)
class LeaderlessRetention:
    """Moves the log start offset of a partition without a leader, and deletes its segments after the delete delay.

    *catalog* is used for nothing else. It records when this instance first saw each segment below the log start offset.
    """

    bucket: Bucket
    catalog: Catalog
    refusals: RefusedDeletes
    now_ms: Callable[[], int]
    """Returns the bucket's time."""
    age_guard_ms: int

    def apply(self, name: TopicPartition, part: PartitionId, settings: TopicSettings) -> RetentionPass:
        """Do what is due. Raises StartRefused if a tierd in own mode has claimed the bucket, and other TierdErrors."""
        store, keys = self.bucket.store, self.bucket.keys
        self.catalog.use_prefix(keys)
        stored = read_head(store, keys, name.topic, part.topic_id, part.partition)
        if stored is None or (stored.head.node is None and not is_displaced(name.topic, part.topic_id)):
            return RetentionPass(None if stored is None else stored.head)
        listed = list_segments(store, keys, keys.partition_folder(name.topic, part.topic_id, part.partition))
        if not stored.head.released_to:  # anything below the log start offset is a gap fill since the head was read
            listed = [segment for segment in listed if segment.name.base >= stored.head.log_start]
        self._load(part, stored.head, listed)
        view = remote_only_view(part, name, settings, stored.head.log_start, stored.head.end_offset)
        now_ms = self.now_ms()
        expiries = self._forecast(view, now_ms)
        if expired := [expiry for expiry in expiries if expiry.at_ms <= now_ms]:
            stored = self._move_log_start(stored, part, expired[-1].segment.next_base)
        stored = self._keep_retained(stored, view)
        if stored.head.kept_from is not None:
            expiries += self._forecast(replace(view, log_start=stored.head.kept_from), now_ms)
        delay_ms = settings.tierd_delete_delay_ms
        leftovers = self._find_leftovers(part, stored.head, listed)
        self.catalog.mark_delete_started(*leftovers, due_ms=self.now_ms() + max(delay_ms, self.age_guard_ms))
        self._delete_due(name, part, delay_ms)
        rows = self.catalog.segments(part)
        stored = self._remove_deleted_entries(stored, rows)
        deadlines_ms = [_deletion_due_ms(row, delay_ms) for row in rows]
        deadlines_ms += [expiry.at_ms for expiry in expiries if expiry.at_ms > now_ms]
        next_ms = min((at_ms for at_ms in deadlines_ms if at_ms is not None), default=None)
        return RetentionPass(stored.head, next_ms, sum(len(segment.objects) for segment in listed))

    def _forecast(self, view: PartitionView, now_ms: int) -> list[SegmentRemoval]:
        remote = self.catalog.views(view.id)
        return plan_total_retention(view, remote, now_ms=now_ms, until_ms=_FOREVER_MS, below=_FOREVER_MS)

    def _keep_retained(self, stored: StoredHead, view: PartitionView) -> StoredHead:
        """Keep exactly those expired segments that the limits retain, and list the ones that were put back."""
        catalog, part, now_ms = self.catalog, view.id, self.now_ms()
        if (expiry := read_expiry(catalog, part)) is None:
            return stored
        expired_end = find_expired_end(view, catalog.views(part), expiry, now_ms=now_ms)
        catalog.expiries.keep(part, expired_end, expiry.stop)
        catalog.expiries.release_kept(part, expired_end, now_ms)
        kept_from = catalog.expiries.find_kept_from(part)
        kept = [to_head_entry(row) for row in catalog.segments(part) if row.is_kept]
        if _with_kept(stored.head, kept_from, kept) == stored.head:
            return stored
        return self._update_head(stored, lambda head: _with_kept(head, kept_from, kept))

    def _load(self, part: PartitionId, head: Head, listed: Sequence[ListedSegment]) -> None:
        """Update the catalog from the bucket, and release the segments below the head's log start offset."""
        catalog, row = self.catalog, self.catalog.partition(part)
        if row is not None and (row.log_start or 0) > head.log_start:
            catalog.reset_partition(part)  # the offset was lowered, so the released segments are needed again
        present = {segment.name.segment_id for segment in listed}
        gone = [row for row in catalog.segments(part) if row.remote.size_bytes and row.remote.segment_id not in present]
        if gone:  # another instance has deleted them
            catalog.mark_delete_started(*gone)
            catalog.mark_delete_finished(*(replace(row, state=CopyState.DELETE_STARTED) for row in gone))
        PartitionLoader(self.bucket, catalog, self.now_ms).load(part, listed, head)

    def _move_log_start(self, stored: StoredHead, part: PartitionId, log_start: int) -> StoredHead:
        expired = self.catalog.in_range(part, stored.head.log_start, log_start)

        def move(head: Head) -> Head:
            return replace(
                with_expired(head, log_start, expired),
                log_start=max(head.log_start, log_start),
                copied_to=max(head.copied_to or 0, log_start),
            )

        stored = self._update_head(stored, move)
        if stored.head.expiry is not None:
            self.catalog.expiries.load(part, stored.head.expiry)
        self.catalog.set_log_start(part, log_start)
        self.catalog.release(part, log_start, self.now_ms())
        fields = {"partition": f"{stored.head.topic}-{part.partition}", "log_start": log_start}
        log.info("log start of a partition without a leader moved by retention", extra=fields)
        return stored

    def _find_leftovers(
        self, part: PartitionId, head: Head, listed: Sequence[ListedSegment]
    ) -> Iterator[CatalogSegment]:
        """Yield the expired segments that are superseded, half deleted or half uploaded. No sweep covers them."""
        known = {row.remote.segment_id for row in self.catalog.segments(part)}
        entries = {entry.segment_id: entry for entry in head.entries}
        for found in listed:
            name = found.name
            if name.segment_id in known or name.base >= head.log_start:
                continue
            row, entry = load_row(self.bucket.store, self.bucket.keys, found, entries), entries.get(name.segment_id)
            if entry is None and ObjectKind.MANIFEST not in found.objects:
                entry = _uncommitted_entry(found)
            if row is None and entry is not None:
                row = row_from_head(self.bucket.keys, name, entry)
            if row is not None and row.remote.next_base <= head.stored_from:
                yield row

    def _delete_due(self, name: TopicPartition, part: PartitionId, delay_ms: int) -> None:
        now_ms = self.now_ms()
        deadlines = ((row, _deletion_due_ms(row, delay_ms)) for row in self.catalog.segments(part))
        if due := [row for row, due_ms in deadlines if due_ms is not None and due_ms <= now_ms]:
            require_unclaimed(self.bucket)
            deleted = delete_segments(self.bucket, self.catalog, self.refusals, due, now_ms=now_ms)
            log.info("remote segments deleted", extra={"partition": str(name), "segments": deleted})

    def _remove_deleted_entries(self, stored: StoredHead, rows: Sequence[CatalogSegment]) -> StoredHead:
        expired = {entry.segment_id for entry in stored.head.entries if entry.next_base <= stored.head.stored_from}
        if not (deleted := expired - {row.remote.segment_id for row in rows}):
            return stored
        updated = self._update_head(
            stored, lambda head: replace(head, entries=tuple(e for e in head.entries if e.segment_id not in deleted))
        )
        if replaced := list_replaced_pages(self.bucket.keys, stored.head.pages, updated.head):
            self.bucket.store.delete(replaced)
        return updated

    def _update_head(self, stored: StoredHead, change: Callable[[Head], Head]) -> StoredHead:
        """Apply *change* under the head's epoch and node. The new incarnation makes a leader reload the partition."""
        before = stored.head

        def changed(current: Head | None) -> Head:
            if current is None or (current.epoch, current.node) != (before.epoch, before.node):
                raise ClaimLost(f"{before.topic}-{before.partition}: another writer has taken over the partition")
            if (new := change(current)) == current:
                return current
            return replace(new, incarnation=Uuid(os.urandom(16)), updated_ms=self.now_ms())

        require_unclaimed(self.bucket)
        return update_head(
            self.bucket.store,
            self.bucket.keys,
            changed,
            topic=before.topic,
            topic_id=before.topic_id,
            partition=before.partition,
            known=stored,
        )


def _with_kept(head: Head, kept_from: int | None, kept: Sequence[HeadEntry]) -> Head:
    """Return *head* with the *kept* segments, and without the deadlines that its last leader had set for them."""
    listed = {entry.segment_id for entry in head.entries}
    added = (entry for entry in kept if entry.segment_id not in listed and entry.base >= head.erased_end)
    entries = tuple(sorted((*head.entries, *added), key=lambda entry: entry.base))
    pending = tuple(item for item in head.pending_deletes if kept_from is None or item.stop <= kept_from)
    return with_fitted_expiry(replace(head, kept_from=kept_from, entries=entries, pending_deletes=pending))


def _deletion_due_ms(row: CatalogSegment, delay_ms: int) -> int | None:
    """Return when the segment may be deleted, or None if it has not expired."""
    if row.state is CopyState.DELETE_STARTED:
        return row.due_ms or 0
    return None if row.released_ms is None or row.is_kept else row.released_ms + delay_ms


def _uncommitted_entry(found: ListedSegment) -> HeadEntry:
    """Describe an upload without a manifest well enough to delete it. Its end offset is unknown."""
    return HeadEntry(
        base=found.name.base,
        next_base=found.name.base + 1,
        segment_id=found.name.segment_id,
        size_bytes=max(1, *(info.size for info in found.objects.values())),
        index_sizes=(0, 0, 0, 0),
    )
