"""Puts pinned records into the bucket that their partition's leader does not have. Blocking.

(remote/LAYOUT.md, "Filling in")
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
from tierd.tiering.copier import Copier, CopierParts, Ownership
from tierd.tiering.intake import entry_of
from tierd.tiering.state import TierState
from tierd.tiering.watching.closed import last_record
from tierd.tiering.watching.cuts import cut_out
from tierd.tiering.watching.holes import is_dead, lacking, reaching_back, with_entries, with_gaps
from tierd.tiering.watching.values import Ends, Stock
from tierd.tiering.watching.views import view_of

log = logging.getLogger(__name__)

_A_TURN, _A_TURN_BYTES = 64, 256 * MIB
"""Segments for one change of the head: after each its leader lists the partition again."""


@dataclass(frozen=True, slots=True)
class Filler:
    """For one partition. Both methods raise TierdError and OSError; calling them again goes on where that was."""

    state: TierState
    parts: CopierParts
    disk: Disk
    folder: Path
    """For parts of segments."""
    on_copied: Callable[[int], None]
    """Told the bytes of each segment."""
    name: TopicPartition
    part: PartitionId

    def fill(self, stock: Stock, *, beyond_end: bool) -> None:
        """Copy what is `lacking` of *stock*, all of which is stable."""
        bucket, part = self.state.bucket, self.part
        stored = read_head(bucket.store, bucket.keys, self.name.topic, part.topic_id, part.partition)
        head = self._first_head(stock.closed[0].base) if stored is None else stored.head
        while missing := lacking(head, stock.spans, beyond_end=beyond_end):
            head = self._turn(head, stock, missing[0])
        shutil.rmtree(self.folder, ignore_errors=True)

    def record(self, head: Head, given_up: Sequence[Gap]) -> None:
        """Say in the head why these offsets are missing, as far as they are."""
        self._change(head, lambda now: with_gaps(now, given_up))

    def _turn(self, head: Head, stock: Stock, span: Span) -> Head:
        if span[0] < head.log_start:  # first: whatever lies below log start is deleted
            return self._change(head, lambda now: reaching_back(now, span[0]))
        entries: list[HeadEntry] = []
        for piece in self._pieces(stock, span):
            entries.append(self._copy(piece, head))
            self.on_copied(entries[-1].size_bytes)
            if len(entries) == _A_TURN or sum(one.size_bytes for one in entries) >= _A_TURN_BYTES:
                break
        facts = {"partition": str(self.name), "start": span[0], "stop": entries[-1].next_base}
        log.info("records that the leader does not have are copied from here", extra=facts)
        # A leader that has come meanwhile has judged them by itself, and may have begun to delete them.
        return self._change(head, lambda now: with_entries(now, entries if now.epoch == head.epoch else ()))

    def _pieces(self, stock: Stock, span: Span) -> Iterator[Stock]:
        """The segments over *span*, cut to fit; each is good until the next one is asked for."""
        start, end = span
        for segment in stock.closed:
            stop = min(segment.next_base, end)
            if not segment.base <= start < stop:
                continue
            if (start, stop) == (segment.base, segment.next_base):
                yield Stock(stock.directory, (segment,))
            else:
                yield Stock(self.folder, (cut_out(self.disk, stock.directory, self.folder, segment, start, stop),))
            start = stop

    def _copy(self, piece: Stock, head: Head) -> HeadEntry:
        """No catalog remembers it: the leader takes in what is committed, and sweeps what is not."""
        state, (segment,) = self.state, piece.closed
        self._require_alive(piece.directory, segment, head)
        ends = Ends(high_watermark=segment.next_base, last_stable=segment.next_base, leader_epoch=head.epoch)
        settings = state.options.topics.resolve(self.name.topic, adopted=True)
        with closing(Catalog.open(Path(":memory:"))) as scratch:
            copier = Copier(
                replace(self.parts, catalog=scratch),
                Ownership(epoch=head.epoch, incarnation=None),
                view_of(self.name, self.part, piece, ends, settings, head.log_start),
                segment,
                stopping=lambda: state.stopping or not state.held or state.paused is not None,
            )
            return entry_of(copier.run())

    def _require_alive(self, directory: Path, segment: SegmentView, head: Head) -> None:
        last = last_record(directory, segment)
        if last is not None and is_dead(head.lineage, *last):
            raise TierdError(f"an unclean election has dropped records of segment {segment.base}")

    def _first_head(self, start: int) -> Head:
        """Of a partition that no leader has written of: any leader's epoch is above this one."""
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
        return self._change(head, lambda now: now)

    def _change(self, head: Head, change: Callable[[Head], Head]) -> Head:
        """Of the head as it is now, or of *head* where there is none. By the new incarnation its leader notices it."""

        def changed(now: Head | None) -> Head:
            if now is not None and now.node is None:
                raise ClaimLost(f"{self.name}: its head was not written beside a Kafka broker")
            return replace(change(now or head), incarnation=Uuid(os.urandom(16)), updated_ms=self.state.clock.now_ms())

        store, keys = self.state.bucket.store, self.state.bucket.keys
        return update_head(
            store, keys, changed, topic=head.topic, topic_id=head.topic_id, partition=head.partition
        ).head
