"""One try at copying one segment, in a thread: what became of earlier ones first, then the copy."""

from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

from tierd.base.ids import PartitionId, Uuid
from tierd.storage.view import PartitionView, SegmentView
from tierd.tiering.buffers import PartBuffers
from tierd.tiering.copier import Copier, CopierParts, Ownership
from tierd.tiering.lifecycle import CopyState
from tierd.tiering.rows import CatalogSegment
from tierd.tiering.settling import settle
from tierd.tiering.state import TierState


class Tries:
    """What all of them share. Any thread."""

    def __init__(self, state: TierState, on_bytes: Callable[[int], None]) -> None:
        """*on_bytes* is called by the threads that upload."""
        self._state = state
        self._on_bytes = on_bytes
        self._uploads = ThreadPoolExecutor(2 * state.options.remote.copy_threads, "upload")
        self.buffers = PartBuffers(state.options.remote.part_bytes)

    def run(self, view: PartitionView, segment: SegmentView, lost: set[Uuid]) -> list[CatalogSegment]:
        """An earlier try whose outcome is unknown is settled first, so that no range is copied twice.

        Gives the lost copies that this one takes the place of: what is left of them goes.
        """
        settled = self.settle(view.id)
        there = self._state.catalog.committed(view.id, segment.base, segment.next_base)
        same = [row for row in there if _is_of(row, segment)]
        whole = [row for row in same if row.remote.segment_id not in lost]
        if segment.base not in settled and not whole:
            self._copy(view, segment)
        retired = [row for row in same if row.remote.segment_id in lost]
        self._state.catalog.deleting(*retired)
        return retired

    def _copy(self, view: PartitionView, segment: SegmentView) -> None:
        state = self._state
        run = state.claim_status.run
        epoch = state.ownership.leader_epoch(view.id)
        owner = Ownership(epoch=epoch, incarnation=run.incarnation if run else None)
        Copier(
            self.parts(),
            owner,
            view,
            segment,
            stopping=lambda: state.stopping or not state.held or state.paused is not None,
            require_owned=lambda: state.ownership.require_can_commit(view.id, epoch),
            on_bytes=self._on_bytes,
        ).run()

    def settle(self, part: PartitionId) -> set[int]:
        """Find out about tries with an unknown outcome; the bases of those that did succeed."""
        state, settle_ms = self._state, self._state.options.settle_ms
        return {
            row.remote.base
            for row in state.catalog.segments(part, CopyState.COPY_STARTED)
            if settle(state.bucket, state.catalog, state.clock, row, settle_ms) is CopyState.COPY_FINISHED
        }

    def parts(self) -> CopierParts:
        state = self._state
        return CopierParts(
            store=state.bucket.store,
            keys=state.bucket.keys,
            catalog=state.catalog,
            clock=state.clock,
            uploads=self._uploads,
            buffers=self.buffers,
            node_id=state.options.node_id,
            settle_ms=state.options.settle_ms,
            abandon_ms=state.options.age_guard_ms // 2,
            compress=state.options.remote.compression == "zstd",
            chunk_bytes=state.options.remote.chunk_bytes,
            ring=state.bucket.ring,
        )

    def close(self) -> None:
        self._uploads.shutdown(wait=False, cancel_futures=True)


def _is_of(row: CatalogSegment, segment: SegmentView) -> bool:
    return (row.remote.base, row.remote.next_base) == (segment.base, segment.next_base)
