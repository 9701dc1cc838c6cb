"""Resets a local log to the end of its uploaded segments, or restores its producer state and leader epochs from them,
before its first append (ENGINE.md, "Recovery")."""

import logging
from collections.abc import Iterable, Sequence
from contextlib import closing
from pathlib import Path
from typing import TYPE_CHECKING, Protocol

from tierd.base.files import path_exists
from tierd.base.ids import TopicPartition
from tierd.storage.format.batch_header import parse_header
from tierd.storage.format.file_names import Suffix, log_file
from tierd.storage.format.metadata_files import parse_epochs
from tierd.storage.format.snapshot_file import parse_snapshot
from tierd.storage.log.roll import new_segment
from tierd.storage.recovery.segment_recovery import SegmentRecovery
from tierd.storage.segment.log_reader import iter_batch_positions
from tierd.storage.segment.segment import Segment
from tierd.storage.state.leader_epoch_cache import LeaderEpochCache
from tierd.storage.state.producer_state import ProducerStateManager
from tierd.storage.state.quarantine import Quarantine
from tierd.storage.state.segment_inventory import write_inventory
from tierd.storage.view import ComparedSegment, LogSeed

if TYPE_CHECKING:
    from tierd.storage.log.log import Log

log = logging.getLogger(__name__)

_CREATED_WITH_SEGMENT = frozenset({Suffix.LOG, Suffix.INDEX, Suffix.TIME_INDEX, Suffix.SNAPSHOT})


class SeedFiles(Protocol):
    """The producer snapshot and leader epoch checkpoint of the last remote segment."""

    @property
    def snapshot(self) -> bytes: ...

    @property
    def leader_epochs(self) -> bytes: ...


def parse_remote_snapshot(snapshot: bytes, now_ms: int) -> ProducerStateManager:
    """Return the producer state in a snapshot from the bucket. Raises CorruptFile."""
    return ProducerStateManager.from_entries(parse_snapshot(snapshot, "snapshot in the bucket"), now_ms)


def load_seed(seed: SeedFiles, lineage: LeaderEpochCache, now_ms: int) -> ProducerStateManager:
    """Return the producer state in *seed*, and save its epochs in *lineage*. Raises CorruptFile, OSError.

    Call it before resetting the log. After a crash in between, startup drops the epochs beyond the old log end offset
    and repeats this step.
    """
    producers = parse_remote_snapshot(seed.snapshot, now_ms)
    if isinstance(seed, LogSeed):
        producers.recall(map(parse_header, seed.recent_headers))
    lineage.replace(parse_epochs(seed.leader_epochs, "leader epochs in the bucket"))
    lineage.save()
    return producers


def restore_from_seed(target: Log, seed: SeedFiles, at: int) -> None:
    """Restore lost producer state and leader epochs: *seed* covers the batches below *at*, and local ones are replayed.

    The snapshots are corrected too. Call it before `Log.begin`, in any thread, with exclusive use of the log. Raises
    CorruptFile, DiskFull, OSError.
    """
    context, segments, snapshots, lineage = target._context, target._segments, target._snapshots, target._epoch_cache
    now_ms = context.clock.now_ms()
    producers = parse_remote_snapshot(seed.snapshot, now_ms)
    older = parse_epochs(seed.leader_epochs, "leader epochs in the bucket")
    if lineage.precede(older):
        lineage.save()
    recovery = SegmentRecovery(target.name, context.disk, context.set_aside, producers, lineage, now_ms)
    kept = set()
    for i, segment in enumerate(segments):
        next_base = segments.next_base(i)
        if next_base is not None and next_base <= at:
            continue  # it has been uploaded together with its snapshot
        if segment.base >= at:
            snapshots.write_durably(segment.base, producers)
            kept.add(segment.base)
        recovery.replay(segment, at)
    snapshots.sweep(kept)
    target._producers = producers
    target._update_last_stable()
    target._update_visible_offsets()
    target.forgetful = False


def discard_erased(target: Log, erased_end: int) -> None:
    """Keep the records below *erased_end* out of the quarantine, before `Log.begin` moves the whole log there.

    The segment that has later records too is emptied, after those are copied. Raises DiskFull, OSError.
    """
    segment = target._segments.first
    if segment.base < erased_end and segment.size_bytes:
        quarantine_from(target._context.set_aside, target.name, segment.handle.path, segment.size_bytes, erased_end)
        with closing(target._context.disk.open(segment.handle.path)) as file:
            file.truncate(0)
            file.fsync()
        segment.size_bytes = 0


def quarantine_from(quarantine: Quarantine, name: TopicPartition, path: Path, size_bytes: int, offset: int) -> None:
    """Copy the batches of a segment from *offset* on. Erasures go by the copy's name, its first offset."""
    with path.open("rb") as file:
        batches = iter_batch_positions(file.fileno(), 0, size_bytes, str(path))
        first = next(((position, base) for position, base, last, _ in batches if last >= offset), None)
    if first is not None:
        quarantine.cut(name, path, first[0], size_bytes, name=log_file(first[1]))


def quarantine_segments(target: Log, *, newest_first: bool = False, compared: Iterable[ComparedSegment] = ()) -> None:
    """Remove all segment files, working from one end so that a crash leaves no hole. Idempotent.

    Of the *compared* segments, only what the bucket lacks is quarantined. The others move there whole, unless empty.
    """
    context, name, segments = target._context, target.name, target._segments
    comparisons = {(item.base, item.size_bytes): item for item in compared}
    write_inventory(context.disk, segments.active.directory, ())
    for segment in reversed(list(segments)) if newest_first else segments:
        context.indexes.forget(segment)
        segment.handle.drop()
        comparison = comparisons.get((segment.base, segment.size_bytes))
        deletable = _keep_lacking_batches(context.set_aside, name, segment, comparison)
        for path in segment.files():
            if not path_exists(path):
                continue
            if path.suffix in deletable:
                context.disk.unlink(path)
            else:
                context.set_aside.move(name, path)
            target._snapshots.forget(segment.base)


def _keep_lacking_batches(
    quarantine: Quarantine, name: TopicPartition, segment: Segment, comparison: ComparedSegment | None
) -> frozenset[Suffix]:
    """Quarantine the part of *segment* that the bucket lacks, if any. Return which of its files can then be deleted."""
    path = segment.handle.path
    if not path_exists(path):
        return frozenset()
    if not segment.size_bytes:
        return frozenset() if quarantine.holds(path) else _CREATED_WITH_SEGMENT
    if comparison is None or comparison.lacking_bytes == (0, segment.size_bytes):
        return frozenset()
    if comparison.lacking_bytes is not None:
        quarantine.copy(name, path, *comparison.lacking_bytes, log_file(comparison.lacking_offset))
    return frozenset(Suffix)


def reset_log(
    target: Log, offset: int, seed: SeedFiles | None, *, over: bool, compared: Sequence[ComparedSegment] = ()
) -> None:
    """Durably restart the log, empty, at *offset*. See `Log.begin` for the other arguments."""
    starts_after_end = offset == target.log_start > target.log_end  # Kafka deletes all segments then
    log.log(
        logging.WARNING if target.log_end else logging.DEBUG,  # an empty log loses nothing, and a recovery has many
        "the log start offset is above the log end offset; resetting the local log to it"
        if starts_after_end and not over and seed is None
        else "resetting the local log to the remote end offset",
        extra={"partition": target._where, "end": target.log_end, "to": offset},
    )
    target._checkpoint_log_start()
    target.end_mirroring()  # the stored outcomes do not cover the seed's transactions
    if over:  # Keep the diverged epochs until no segment is left, so that a restart detects the divergence.
        quarantine_segments(target, newest_first=True, compared=compared)
        target.high_watermark = target.last_stable = target.log_start
    if seed is not None:
        target._producers = load_seed(seed, target._epoch_cache, target._context.clock.now_ms())
    _reset_to_empty_segment(target, offset, compared)
    target.log_end = target.loaded_end = target.local_start = offset
    target._update_last_stable()
    target.durability.restart(offset)
    target._update_visible_offsets()


def _reset_to_empty_segment(target: Log, offset: int, compared: Iterable[ComparedSegment]) -> None:
    """Remove all segments with `quarantine_segments`, and durably create one empty segment at *offset*."""
    context, segments, snapshots = target._context, target._segments, target._snapshots
    quarantine_segments(target, compared=compared)
    snapshots.sweep(set())
    fresh = new_segment(segments.active, offset, context.fds, context.disk, target.settings)
    snapshots.write(offset, target._producers)
    context.disk.fsync_file(snapshots.path(offset))
    context.disk.fsync_dir(fresh.directory)
    segments.restart(fresh)
