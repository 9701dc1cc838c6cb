"""Resets a local log to the end of its uploaded segments, or restores its producer state and leader epochs from them,
before its first append (ENGINE.md, "Recovery")."""

from collections.abc import Iterable
from pathlib import Path
from typing import Protocol

from tierd.base.files import path_exists
from tierd.base.ids import TopicPartition
from tierd.config.topic_settings import TopicSettings
from tierd.storage.format.batch_header import parse_header
from tierd.storage.format.file_names import Suffix, log_file
from tierd.storage.format.metadata_files import parse_epochs
from tierd.storage.format.snapshot_file import parse_snapshot
from tierd.storage.log.roll import new_segment
from tierd.storage.recovery.segment_recovery import SegmentRecovery
from tierd.storage.segment.log_reader import iter_batch_positions
from tierd.storage.segment.segment import Segment
from tierd.storage.segment.segment_list import SegmentList
from tierd.storage.state.leader_epoch_cache import LeaderEpochCache
from tierd.storage.state.producer_state import ProducerSnapshots, ProducerStateManager
from tierd.storage.state.quarantine import LogContext, Quarantine
from tierd.storage.state.segment_inventory import write_inventory
from tierd.storage.view import ComparedSegment, LogSeed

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


def replay_from_seed(
    context: LogContext,
    name: TopicPartition,
    segments: SegmentList,
    snapshots: ProducerSnapshots,
    lineage: LeaderEpochCache,
    seed: SeedFiles,
    at: int,
) -> ProducerStateManager:
    """Return the producer state at the log end: *seed* covers the batches below *at*, and local ones are replayed.
    Snapshots and leader epochs are corrected too. Safe in any thread. Raises CorruptFile, DiskFull, OSError."""
    now_ms = context.clock.now_ms()
    producers = parse_remote_snapshot(seed.snapshot, now_ms)
    older = parse_epochs(seed.leader_epochs, "leader epochs in the bucket")
    if lineage.precede(older):
        lineage.save()
    recovery = SegmentRecovery(name, context.disk, context.set_aside, producers, lineage, now_ms)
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
    return producers


def quarantine_from(quarantine: Quarantine, name: TopicPartition, path: Path, size_bytes: int, offset: int) -> None:
    """Copy the batches of a segment from *offset* on. Erasures go by the copy's name, its first offset."""
    with path.open("rb") as file:
        batches = iter_batch_positions(file.fileno(), 0, size_bytes, str(path))
        first = next(((position, base) for position, base, last, _ in batches if last >= offset), None)
    if first is not None:
        quarantine.cut(name, path, first[0], size_bytes, name=log_file(first[1]))


def quarantine_segments(
    context: LogContext,
    name: TopicPartition,
    segments: SegmentList,
    snapshots: ProducerSnapshots,
    *,
    newest_first: bool = False,
    compared: Iterable[ComparedSegment] = (),
) -> None:
    """Remove all segment files, working from one end so that a crash leaves no hole. Idempotent.

    Of the *compared* segments, only what the bucket lacks is quarantined. The others move there whole, unless empty.
    """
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
            snapshots.forget(segment.base)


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


def reset_to_empty_segment(
    context: LogContext,
    name: TopicPartition,
    segments: SegmentList,
    snapshots: ProducerSnapshots,
    producers: ProducerStateManager,
    offset: int,
    settings: TopicSettings,
    compared: Iterable[ComparedSegment] = (),
) -> None:
    """Remove all segments with `quarantine_segments`, and durably create one empty segment at *offset*."""
    quarantine_segments(context, name, segments, snapshots, compared=compared)
    snapshots.sweep(set())
    fresh = new_segment(segments.active, offset, context.fds, context.disk, settings)
    snapshots.write(offset, producers)
    context.disk.fsync_file(snapshots.path(offset))
    context.disk.fsync_dir(fresh.directory)
    segments.restart(fresh)
