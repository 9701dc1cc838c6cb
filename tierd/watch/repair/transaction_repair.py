"""Replaces the segments of a watch mode partition whose aborted records no transaction index lists. Blocking.

It needs only the bucket, and instances may keep running. Objects are never changed: the segment is uploaded under a new
id, with further index entries, and replaces the old one in the partition's metadata. The leader deletes the old one.
"""

import os
from collections.abc import Sequence
from contextlib import closing
from dataclasses import dataclass, replace
from pathlib import Path
from tempfile import TemporaryDirectory

from tierd.base.clock import Clock
from tierd.base.errors import TierdError
from tierd.base.files import Disk
from tierd.base.ids import PartitionId, TopicPartition, Uuid
from tierd.base.offset_ranges import Span
from tierd.reader.catalog.catalog import IN_MEMORY, Catalog
from tierd.reader.catalog.remote_segment import RemoteSegment
from tierd.reader.catalog.segment_loader import rows_from_head, to_head_entry
from tierd.reader.segment_download import fetch_segment
from tierd.reader.segments.prefix import whole_segment
from tierd.reader.segments.segment_objects import SegmentObjects
from tierd.reader.segments.transactions import look_up_in, merge_entries
from tierd.reader.verify.transaction_check import find_uncommitted
from tierd.remote.format.head_pages import HeadEntry
from tierd.remote.format.heads import Head, read_head, update_head
from tierd.remote.format.rewrites import create_rewritten_id, is_rewritten, is_thinned
from tierd.remote.stores.factory import Bucket
from tierd.storage.format.file_names import LEADER_EPOCH_CHECKPOINT
from tierd.storage.format.indexes import AbortedEntry, parse_txn_index
from tierd.tiering.erase.key_records import SharedKeyErasures
from tierd.tiering.interface.options import TiererOptions
from tierd.tiering.upload.log_object import UploadWindow
from tierd.tiering.upload.segment_slice import KafkaLog, SegmentSlice
from tierd.tiering.upload.segment_uploader import SegmentUploader, UploadResources, WriterIdentity
from tierd.watch.bucket_owner_check import require_unclaimed
from tierd.watch.leader.due_uploads import build_view
from tierd.watch.model.replicas import EndOffsets, PinnedSegments


@dataclass(frozen=True, slots=True)
class TransactionRepair:
    bucket: Bucket
    options: TiererOptions
    clock: Clock
    disk: Disk
    name: TopicPartition
    part: PartitionId

    def run(self, spans: Sequence[Span]) -> int:
        """Repair the segments that overlap *spans*, and return their number. Raises TierdError, OSError."""
        bucket, part = self.bucket, self.part
        stored = read_head(bucket.store, bucket.keys, self.name.topic, part.topic_id, part.partition)
        head = self._require_watch_mode(None if stored is None else stored.head)
        require_unclaimed(bucket)
        segments = [row.remote for row in rows_from_head(bucket.keys, head, except_for=())]
        covering, repaired = look_up_in(segments), 0
        for segment in segments:
            if not any(start < segment.next_base and segment.base < stop for start, stop in spans):
                continue
            added = [
                records.markerless_entry(decision.outcome)
                for records, decision in find_uncommitted(bucket, segment, covering).items()
                if decision is not None and not decision.is_indexed
            ]
            if added:
                self._replace_in_head(segment, self._upload_with(segment, added, head), head.epoch)
                repaired += 1
        return repaired

    def _require_watch_mode(self, head: Head | None) -> Head:
        if head is None or head.node is None:
            raise TierdError(
                f"{self.name}: only partitions of watch mode can be repaired; import the source under another prefix"
            )
        return head

    def _upload_with(self, segment: RemoteSegment, added: Sequence[AbortedEntry], head: Head) -> HeadEntry:
        bucket, options = self.bucket, self.options
        if segment.key_id is not None and bucket.ring.active is None:
            raise TierdError(f"cannot replace the encrypted segment {segment.stem}: set remote.encryption.key.active")
        files = SegmentObjects(bucket, segment).index_files()
        whole = SegmentSlice(
            base=segment.base,
            next_base=segment.next_base,
            size_bytes=segment.size_bytes,
            largest_timestamp_ms=segment.largest_timestamp_ms,
            append_ms=segment.append_ms,
            file_base=segment.base,
            position=0,
            end=None,
            snapshot=files.producer_snapshot,
            aborted=tuple(merge_entries([*parse_txn_index(files.transaction or b""), *added])),
            is_early=False,
        )
        with TemporaryDirectory(prefix="tierd-") as folder, closing(Catalog.open(IN_MEMORY)) as scratch:
            pinned = PinnedSegments(Path(folder), (whole,))
            fetch_segment(bucket, self.disk, pinned.directory, [whole_segment(segment)], 0, lambda _: None)
            self.disk.write_new(pinned.directory / LEADER_EPOCH_CHECKPOINT, files.leader_epoch)
            ends = EndOffsets(high_watermark=whole.next_base, last_stable=whole.next_base, leader_epoch=head.epoch)
            settings = options.topics.resolve(self.name.topic, adopted=True)
            view = build_view(self.name, self.part, pinned, ends, settings, head.log_start, KafkaLog())
            window = UploadWindow(bucket.transfers, lambda: options.remote)
            erasures = SharedKeyErasures(bucket, self.clock)
            resources = UploadResources(bucket, scratch, self.clock, options, window)
            resources = replace(resources, find_erased_keys=erasures.find_keys, list_key_erasures=erasures.list_for)
            writer = WriterIdentity(epoch=head.epoch, incarnation=None)
            uploader = SegmentUploader(resources, writer, view, whole, rewritten_id=self._choose_id(segment.segment_id))
            uploader.stage()
            uploader.write_manifest()
            return to_head_entry(uploader.row)

    def _choose_id(self, old: Uuid) -> Uuid | None:
        """Only a later generation replaces a rewritten segment if the head is lost."""
        if not is_rewritten(old):
            return None
        return create_rewritten_id([old], self.clock.now_ms(), is_thinned=is_thinned(old))

    def _replace_in_head(self, old: RemoteSegment, new: HeadEntry, epoch: int) -> None:
        """The new incarnation makes the leader reload the partition."""

        def change(current: Head | None) -> Head:
            head = self._require_watch_mode(current)
            if head.epoch != epoch:  # a new leader may have started to delete the unlisted segment
                raise TierdError(f"{self.name}: the leader changed during the repair; run the command again")
            entries = tuple(new if entry.segment_id == old.segment_id else entry for entry in head.entries)
            return replace(head, entries=entries, incarnation=Uuid(os.urandom(16)), updated_ms=self.clock.now_ms())

        store, keys, part = self.bucket.store, self.bucket.keys, self.part
        update_head(store, keys, change, topic=self.name.topic, topic_id=part.topic_id, partition=part.partition)
