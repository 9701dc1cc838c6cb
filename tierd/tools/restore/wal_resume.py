"""Resumes a restore that has used the write-ahead log. Blocking.

Its converted segments are not final: by the next run they may be longer, or uploaded with other bounds. A transaction
that the first run aborted may have been committed. Each partition whose end has changed is therefore reopened.
"""

from collections.abc import Iterator
from pathlib import Path

from tierd.base.disk import Disk
from tierd.base.errors import StartRefused
from tierd.base.ids import PartitionId
from tierd.base.offset_ranges import intersect
from tierd.remote.store_factory import Bucket
from tierd.remote.wrappers.overlay import find_local_file
from tierd.tools.restore.journal import LogTail, RestoreJournal
from tierd.tools.restore.partition_directory import PartitionDirectory
from tierd.tools.restore.plan import PartitionRestorePlan, RestorePlan


def list_tails(bucket: Bucket, plan: RestorePlan) -> Iterator[LogTail]:
    for partition in plan.partitions:
        converted = (item.base for item in partition.prefixes if find_local_file(bucket.store, item.segment.log_key))
        stored_end = partition.prefixes[-1].stop if partition.prefixes else partition.log_start
        yield _describe_tail(partition, next(converted, stored_end))


def reopen_changed(disk: Disk, root: Path, plan: RestorePlan, journal: RestoreJournal) -> None:
    """Call this before the journal gets the new tails. Raise StartRefused, before any change, or OSError."""
    tails = {PartitionId(tail.source, tail.partition): tail for tail in journal.tails}
    ids = journal.ids
    changed = [
        (PartitionDirectory(root, partition, ids[partition.source.topic_id]), tail)
        for partition in plan.partitions
        if (tail := tails.get(partition.source)) is not None and tail != _describe_tail(partition, tail.start)
    ]
    for folder, tail in changed:
        if _has_lost_offsets(folder.plan, tail) or folder.has_unplanned_recovered_segments():
            raise StartRefused(
                f"cannot resume: the bucket no longer has all offsets of {folder.plan.name} that the interrupted run "
                f"found; keep {root}, which may have them, and restore to another directory"
            )
    for folder, tail in changed:
        folder.reopen(disk, tail.start)


def _has_lost_offsets(plan: PartitionRestorePlan, earlier: LogTail) -> bool:
    missing = [*plan.missing, (plan.log_end, earlier.stop)]
    return any(intersect(missing, *span) for span in earlier.segments)


def _describe_tail(plan: PartitionRestorePlan, start: int) -> LogTail:
    segments = tuple((item.base, item.stop) for item in plan.prefixes.after(start))
    return LogTail(
        source=plan.source.topic_id, partition=plan.source.partition, start=start, stop=plan.log_end, segments=segments
    )
