"""Replaces lost transaction indexes if only the bucket knows which transactions were open (ENGINE.md, "Lost files").

The first local segment can be lost together with its producer snapshot. Its aborts may concern evicted records, which
would otherwise read as committed. Event loop thread only.
"""

from contextlib import suppress

from tierd.base.errors import DiskFull
from tierd.base.files import path_exists
from tierd.base.offset_ranges import intersect
from tierd.storage.format.file_names import Suffix
from tierd.storage.log.log import Log
from tierd.storage.log.remote_seed import parse_remote_snapshot
from tierd.storage.recovery.leftover_files import reopen_segment
from tierd.storage.recovery.segment_recovery import abort_undecided
from tierd.storage.segment.segment import Segment


def needs_remote_snapshot(target: Log, copied_to: int | None) -> bool:
    """Return whether `restore_lost_aborts` must run before the gaps from *copied_to* on are recorded as lost."""
    if copied_to is None or not target.found_gaps or copied_to <= target.log_start:
        return False
    return not path_exists(target._snapshots.path(copied_to)) and bool(_list_unindexed(target, copied_to))


def restore_lost_aborts(target: Log, copied_to: int, snapshot: bytes) -> None:
    """Store the bucket's producer *snapshot* at offset *copied_to*, and replace the indexes that depend on it.

    Raises CorruptFile before any change, DiskFull, OSError. After a crash, the startup finishes the work.
    """
    context = target._context
    producers = parse_remote_snapshot(snapshot, context.clock.now_ms())
    unindexed = _list_unindexed(target, copied_to)
    try:
        target._snapshots.write_durably(copied_to, producers)
        for segment, stop in unindexed:
            target._txn_inventory.note_rewrite(segment.base)
            abort_undecided(context.disk, target.directory, segment.base, stop, target._gaps.add_undecided)
            reopen_segment(context, target._segments, segment, segment.size_bytes, has_txn_index=True)
    except DiskFull, OSError:  # without the snapshot, the call is repeated
        target._snapshots.forget(copied_to)
        with suppress(FileNotFoundError):
            context.disk.unlink(target._snapshots.path(copied_to))
        raise


def _list_unindexed(target: Log, copied_to: int) -> list[tuple[Segment, int]]:
    """Return each segment before the first local snapshot that has lost offsets and its index, with its end."""
    found = []
    for segment, stop in target._segments.ranges():
        if segment.base < copied_to:
            continue
        if path_exists(target._snapshots.path(segment.base)):
            break
        has_lost_index = segment.has_txn_index and not path_exists(segment.path(Suffix.TXN_INDEX))
        if has_lost_index and intersect(target.found_gaps, segment.base, stop):
            found.append((segment, stop))
    return found
