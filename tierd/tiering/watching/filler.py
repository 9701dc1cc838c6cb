"""Uploads pinned records that the partition's leader will not upload (remote/LAYOUT.md, "Filling in").

This happens if the leader's tierd was down for longer than Kafka's retention, if a partition was reassigned or deleted
during a bucket outage, or if the cluster is gone.
"""

import logging
import os
import shutil
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing
from dataclasses import dataclass, replace
from pathlib import Path

from tierd.base.disk import Disk
from tierd.base.errors import TierdError
from tierd.base.ids import PartitionId, TopicPartition, Uuid
from tierd.base.spans import Span
from tierd.config.topic import MIB
from tierd.remote.errors import ClaimLost
from tierd.remote.heads import Gap, Head, read_head, update_head
from tierd.remote.pages import HeadEntry
from tierd.storage.view import SegmentView
from tierd.tiering.catalog import Catalog
from tierd.tiering.copier import SegmentUploader, UploadResources, WriterIdentity
from tierd.tiering.intake import to_head_entry
from tierd.tiering.state import TiererContext
from tierd.tiering.watching.closed import read_last_record
from tierd.tiering.watching.cuts import extract_range
from tierd.tiering.watching.holes import is_divergent, missing_ranges, with_entries, with_gaps, with_lower_log_start
from tierd.tiering.watching.values import EndOffsets, PinnedSegments
from tierd.tiering.watching.views import build_view

log = logging.getLogger(__name__)

_MAX_BATCH_SEGMENTS, _MAX_BATCH_BYTES = 64, 256 * MIB
"""The limits for one head update. The leader lists the partition again after each update."""


@dataclass(frozen=True, slots=True)
class GapFiller:
    """Fills the gaps of one partition. Blocking. After a TierdError or OSError, a repeated call resumes."""

    state: TiererContext
    parts: UploadResources
    disk: Disk
    folder: Path
    """Scratch directory for partial segments."""
    on_copied: Callable[[int], None]
    """Receives the size of each uploaded segment."""
    name: TopicPartition
    part: PartitionId

    def fill(self, pinned: PinnedSegments, *, beyond_end: bool) -> None:
        """Upload the `missing_ranges` of *pinned*, all of whose segments must be stable."""
        bucket, part = self.state.bucket, self.part
        stored = read_head(bucket.store, bucket.keys, self.name.topic, part.topic_id, part.partition)
        head = self._first_head(pinned.closed[0].base) if stored is None else stored.head
        while missing := missing_ranges(head, pinned.spans, beyond_end=beyond_end):
            head = self._fill_batch(head, pinned, missing[0])
        shutil.rmtree(self.folder, ignore_errors=True)

    def record(self, head: Head, dropped: Sequence[Gap]) -> None:
        """Record in the head why the *dropped* offsets are missing, to the extent that they still are."""
        self._update_head(head, lambda current: with_gaps(current, dropped))

    def _fill_batch(self, head: Head, pinned: PinnedSegments, span: Span) -> Head:
        if span[0] < head.log_start:  # lower the log start offset first, or the uploads would be deleted
            return self._update_head(head, lambda current: with_lower_log_start(current, span[0]))
        entries: list[HeadEntry] = []
        for piece in self._trimmed_segments(pinned, span):
            entries.append(self._copy(piece, head))
            self.on_copied(entries[-1].size_bytes)
            if len(entries) == _MAX_BATCH_SEGMENTS or sum(entry.size_bytes for entry in entries) >= _MAX_BATCH_BYTES:
                break
        fields = {"partition": str(self.name), "start": span[0], "stop": entries[-1].next_base}
        log.info("uploaded pinned records that the leader does not have", extra=fields)
        # A new leader has made its own decision about these segments, and may have started to delete them.
        return self._update_head(
            head, lambda current: with_entries(current, entries if current.epoch == head.epoch else ())
        )

    def _trimmed_segments(self, pinned: PinnedSegments, span: Span) -> Iterator[PinnedSegments]:
        """Yield the segments that cover *span*, trimmed to fit. Each is valid until the next one is requested."""
        start, end = span
        for segment in pinned.closed:
            stop = min(segment.next_base, end)
            if not segment.base <= start < stop:
                continue
            if (start, stop) == (segment.base, segment.next_base):
                yield PinnedSegments(pinned.directory, (segment,))
            else:
                yield PinnedSegments(
                    self.folder, (extract_range(self.disk, pinned.directory, self.folder, segment, start, stop),)
                )
            start = stop

    def _copy(self, piece: PinnedSegments, head: Head) -> HeadEntry:
        """Upload without a catalog row. The leader loads committed segments and sweeps incomplete ones."""
        state, (segment,) = self.state, piece.closed
        self._require_not_divergent(piece.directory, segment, head)
        ends = EndOffsets(high_watermark=segment.next_base, last_stable=segment.next_base, leader_epoch=head.epoch)
        settings = state.options.topics.resolve(self.name.topic, adopted=True)
        with closing(Catalog.open(Path(":memory:"))) as scratch:
            copier = SegmentUploader(
                replace(self.parts, catalog=scratch),
                WriterIdentity(epoch=head.epoch, incarnation=None),
                build_view(self.name, self.part, piece, ends, settings, head.log_start),
                segment,
                stopping=lambda: state.stopping or not state.held or state.paused is not None,
            )
            return to_head_entry(copier.run())

    def _require_not_divergent(self, directory: Path, segment: SegmentView, head: Head) -> None:
        last = read_last_record(directory, segment)
        if last is not None and is_divergent(head.lineage, *last):
            raise TierdError(f"segment {segment.base} has records that an unclean leader election discarded")

    def _first_head(self, start: int) -> Head:
        """Create the head of a partition that no leader has written. Its epoch is below every leader epoch."""
        head = Head(
            topic=self.name.topic,
            topic_id=self.part.topic_id,
            partition=self.part.partition,
            epoch=-1,
            node=self.state.node,
            incarnation=Uuid(bytes(16)),
            updated_ms=0,
            log_start=start,
            begun_at=start,
        )
        return self._update_head(head, lambda current: current)

    def _update_head(self, head: Head, change: Callable[[Head], Head]) -> Head:
        """Apply *change* to the current head, or to *head* if there is none. The new incarnation alerts the leader."""

        def changed(current: Head | None) -> Head:
            if current is not None and current.node is None:
                raise ClaimLost(f"{self.name}: the partition's head was not written in watch mode")
            return replace(
                change(current or head), incarnation=Uuid(os.urandom(16)), updated_ms=self.state.clock.now_ms()
            )

        store, keys = self.state.bucket.store, self.state.bucket.keys
        return update_head(
            store, keys, changed, topic=head.topic, topic_id=head.topic_id, partition=head.partition
        ).head
