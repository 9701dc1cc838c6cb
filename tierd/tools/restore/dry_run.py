"""Predicts why a restore would fail. It downloads no segments, so it does not find corrupt ones."""

from collections.abc import Iterator
from contextlib import suppress
from dataclasses import replace

from tierd.base.errors import CorruptFile, DiskFull
from tierd.base.offset_ranges import uncovered
from tierd.remote.metadata.heads import HEAD
from tierd.remote.store_factory import Bucket
from tierd.storage.fs.posix_disk import PosixDisk
from tierd.tools.restore.cut.consistent.recovery_point import list_names
from tierd.tools.restore.listener import RestoreListener
from tierd.tools.restore.plan import PartitionRestorePlan
from tierd.tools.restore.restorer import (
    check_free_space,
    count_local_bytes,
)
from tierd.tools.restore.result import RestoreResult
from tierd.tools.restore.target import RestoreTarget


def predict_failures(
    bucket: Bucket, target: RestoreTarget, result: RestoreResult, listener: RestoreListener
) -> RestoreResult:
    """Return *result* with the failures that a dry run can foresee."""
    failures = [*result.predicted_failures, *predict_losses(bucket, result)]
    try:
        if not target.journal_file.exists():  # an interrupted restore needs less than its plan
            segments = (item.segment for part in result.plan.partitions for item in part.prefixes if item.is_whole)
            local_bytes = count_local_bytes(bucket, segments, target.data_dir)
            check_free_space(PosixDisk(), target.data_dir, result.plan.size_bytes - local_bytes)
    except DiskFull as error:
        listener.warn(f"WARNING: the restore would fail: {error}")
        failures.append("the disk has too little free space")
    return replace(result, predicted_failures=failures)


def predict_losses(bucket: Bucket, result: RestoreResult) -> Iterator[str]:
    """Yield the reasons for which the restore would exit with 1. Raises RemoteUnavailable."""
    if names := [part.name for part in result.plan.partitions if _has_unaccepted_loss(bucket, part)]:
        yield f"offsets are missing in {list_names(names)}"
    if result.is_incomplete:
        yield "objects of the archive are missing or unreadable"


def _has_unaccepted_loss(bucket: Bucket, part: PartitionRestorePlan) -> bool:
    if part.needed:  # the head has these among its accepted gaps
        return True
    if not part.missing:
        return False
    key = bucket.keys.head(part.source_topic, part.source.topic_id, part.name.partition)
    head = None
    with suppress(CorruptFile):  # the bucket scan has reported it
        head, _ = HEAD.now(bucket.store, key, None)
    accepted = [] if head is None else [(gap.start, gap.stop) for gap in (*head.gaps, *head.expired_gaps)]
    return any(uncovered(accepted, *span) for span in part.missing)
