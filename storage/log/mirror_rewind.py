"""Ends a mirrored log before offsets that it has lost, so that they are fetched again (ENGINE.md, "Lost files")."""

import logging

from tierd.base.errors import CorruptFile, DiskFull
from tierd.base.files import path_exists
from tierd.storage.errors import StorageFailed
from tierd.storage.format.file_names import Suffix
from tierd.storage.log.log import Log
from tierd.storage.log.remote_seed import SeedFiles, parse_remote_snapshot
from tierd.storage.log.roll import new_segment
from tierd.storage.recovery.txn_index_rebuild import load_producers_at
from tierd.storage.state.producer_state import ProducerStateManager
from tierd.storage.state.segment_inventory import write_inventory

log = logging.getLogger(__name__)


def rewind_log(target: Log, offset: int, seed: SeedFiles | None) -> None:
    """Quarantine the segments from *offset* on, which is in a gap, and continue there. *seed* is the bucket's state if
    that ends at *offset*. Event loop thread only.

    After CorruptFile or OSError nothing has changed. After StorageFailed, a restart finishes the work.
    """
    if seed is not None:
        producers = parse_remote_snapshot(seed.snapshot, target._context.clock.now_ms())
    elif offset <= target.log_start:
        producers = ProducerStateManager()
    else:
        producers = load_producers_at(target.directory, offset)
    fields = {"partition": str(target.name), "start": offset, "stop": target.log_end}
    log.warning("fetching offsets again, because the disk has lost some of them", extra=fields)
    try:
        _replace_tail(target, offset, producers)
    except (CorruptFile, DiskFull, OSError) as error:
        target.failed = f"cannot quarantine the segments from offset {offset} on: {error}"
        raise StorageFailed(target.failed) from error
    target._producers = producers
    target._outcomes = None
    target.log_end = offset
    target.high_watermark = min(target.high_watermark, offset)
    target._flush_state.rewind(offset)
    target._update_last_stable()
    target._reset_durable_end()
    target.last_stable = min(target.last_stable, target._stable)
    target._update_visible_offsets()


def _replace_tail(target: Log, offset: int, producers: ProducerStateManager) -> None:
    """Work from the newest segment back, so that a crash leaves a log that merely ends earlier."""
    context, segments = target._context, target._segments
    kept = [segment for segment in segments if segment.base < offset]
    write_inventory(context.disk, target.directory, zip(kept[:-1], (later.base for later in kept[1:]), strict=True))
    for segment in reversed(segments.since(len(kept))):
        context.indexes.forget(segment)
        segment.handle.drop()
        target._snapshots.forget(segment.base)
        for path in segment.files():
            if path_exists(path) and path.suffix in (Suffix.INDEX, Suffix.TIME_INDEX):
                context.disk.unlink(path)  # they can be rebuilt, and are large while they are preallocated
            elif path_exists(path):
                context.set_aside.move(target.name, path)
    context.disk.fsync_dir(target.directory)
    target._gaps.forget_found_from(offset)
    target._epoch_cache.cut_end(offset)
    target._epoch_cache.note(target.leader_epoch, offset)
    target._epoch_cache.save()
    fresh = new_segment(segments.active, offset, context.fds, context.disk, target.settings)
    target._snapshots.write(offset, producers)
    segments.replace_from(len(kept), fresh)
    if kept:
        kept[-1].view = None
        context.indexes.forget(kept[-1])  # its transaction index may have the aborts of the lost segment
    write_inventory(context.disk, target.directory, segments.ranges())
