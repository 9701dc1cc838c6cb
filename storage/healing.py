"""What the bucket gives back to a log whose own files have lost it (ENGINE.md, "Recovery"). Before the log begins."""

from pathlib import Path
from typing import Protocol

from tierd.base.ids import TopicPartition
from tierd.config.topic import TopicSettings
from tierd.storage.context import LogContext
from tierd.storage.epochs import parse_epochs
from tierd.storage.lineage import Lineage
from tierd.storage.names import Suffix
from tierd.storage.producers import Producers
from tierd.storage.recovery import Recovery
from tierd.storage.roll import new_segment
from tierd.storage.segments import Segments
from tierd.storage.snapshot import parse_snapshot
from tierd.storage.snapshots import Snapshots

_MADE_EMPTY = frozenset({Suffix.LOG, Suffix.INDEX, Suffix.TIME_INDEX})


class SeedFiles(Protocol):
    """Files of the bucket's last segment, with which a log goes on above it."""

    @property
    def snapshot(self) -> bytes: ...

    @property
    def leader_epochs(self) -> bytes: ...


def memory_of(seed: SeedFiles, lineage: Lineage, now_ms: int) -> Producers:
    """The producers at the end of the bucket's copy; *lineage* becomes what it was there. Raises CorruptFile, OSError.

    Comes before the log restarts there: a start after a crash in between drops what lies beyond the old end, and comes
    here again.
    """
    producers = Producers.from_entries(parse_snapshot(seed.snapshot, "snapshot in the bucket"), now_ms)
    lineage.replace(parse_epochs(seed.leader_epochs, "leader epochs in the bucket"))
    lineage.save()
    return producers


def recall(
    context: LogContext,
    name: TopicPartition,
    segments: Segments,
    snapshots: Snapshots,
    lineage: Lineage,
    seed: SeedFiles,
    at: int,
) -> Producers:
    """The producers as they are at the log end, from *seed*, which tells of all batches below *at*, and a replay of
    the local ones from there on; snapshots and epochs are put right. Any thread. Raises CorruptFile, DiskFull, OSError.
    """
    now_ms = context.clock.now_ms()
    producers = Producers.from_entries(parse_snapshot(seed.snapshot, "snapshot in the bucket"), now_ms)
    older = parse_epochs(seed.leader_epochs, "leader epochs in the bucket")
    if lineage.precede(older):
        lineage.save()
    recovery = Recovery(name, context.disk, context.set_aside, producers, lineage, now_ms)
    kept = set()
    for i, segment in enumerate(segments):
        next_base = segments.next_base(i)
        if next_base is not None and next_base <= at:
            continue  # it is in the bucket, with a snapshot of its own
        if segment.base >= at:
            snapshots.write(segment.base, producers)
            kept.add(segment.base)
        recovery.replay(segment, at)
    snapshots.sweep(kept)
    return producers


def set_aside(
    context: LogContext, name: TopicPartition, segments: Segments, snapshots: Snapshots, *, newest_first: bool = False
) -> None:
    """Move every file that is still there away, oldest first or newest first: a crash in between must not leave a
    hole among what is there. Repeating it is fine. A log without a record, as a start makes it, just goes, with its
    indexes: nothing is in it."""
    for segment in reversed(list(segments)) if newest_first else segments:
        context.indexes.forget(segment)
        segment.handle.drop()
        blank = not segment.size_bytes and _is_blank(context, segment.handle.path)
        for path in segment.files():
            if not path.exists():
                continue
            if blank and path.suffix in _MADE_EMPTY:
                context.disk.unlink(path)
            else:
                context.set_aside.move(name, path)
            snapshots.forget(segment.base)


def _is_blank(context: LogContext, path: Path) -> bool:
    return path.exists() and not context.set_aside.holds(path)


def restart_empty(
    context: LogContext,
    name: TopicPartition,
    segments: Segments,
    snapshots: Snapshots,
    producers: Producers,
    offset: int,
    settings: TopicSettings,
) -> None:
    """Go on with one empty segment at *offset*, durable when this returns. The old ones are set aside first."""
    set_aside(context, name, segments, snapshots)
    snapshots.sweep(set())
    fresh = new_segment(segments.active, offset, context.fds, context.disk, settings)
    snapshots.write(offset, producers)
    context.disk.fsync_file(snapshots.path(offset))
    context.disk.fsync_dir(fresh.directory)
    segments.restart(fresh)
