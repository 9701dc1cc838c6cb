"""Predicts why a restore would fail. It downloads no segments, so it does not find corrupt ones."""

from collections.abc import Iterator
from contextlib import suppress
from dataclasses import replace
from itertools import chain

from tierd.archive.records.events import UNREADABLE
from tierd.archive.segments.open_transactions import read_aborted
from tierd.archive.segments.stoppable_group import stoppable_group
from tierd.archive.segments.transaction_history import TransactionOutcome, outcome_of
from tierd.archive.verify.findings import Finding
from tierd.archive.verify.missing_offsets import check_record_count
from tierd.base.errors import DiskFull
from tierd.base.files import path_exists
from tierd.base.ids import TopicPartition
from tierd.base.offset_ranges import Span
from tierd.base.text import printable
from tierd.remote.store_factory import Bucket
from tierd.storage.fs.posix_disk import PosixDisk
from tierd.tools.restore.cut.consistent.recovery_point import list_names
from tierd.tools.restore.listener import RestoreListener
from tierd.tools.restore.lost_ranges import LostRange, list_lost_ranges
from tierd.tools.restore.plan import PartitionRestorePlan, RestorePlan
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
    failures = [*result.predicted_failures, *predict_losses(result)]
    try:
        if not path_exists(target.journal_file):  # an interrupted restore needs less than its plan
            segments = (item.segment for part in result.plan.partitions for item in part.prefixes if item.is_whole)
            local_bytes = 0 if result.job.wal is None else count_local_bytes(bucket, segments, target.data_dir)
            check_free_space(PosixDisk(), target.data_dir, result.plan.size_bytes - local_bytes)
    except DiskFull as error:
        listener.warn(f"WARNING: the restore would fail: {error}")
        failures.append("the disk has too little free space")
        result = replace(result, predicted_error=result.predicted_error or error)
    return replace(result, predicted_failures=failures)


def predict_losses(result: RestoreResult) -> Iterator[str]:
    """Yield the reasons for which the restore would exit with 1."""
    if names := [name for name, ranges in result.lost.items() if not all(lost.accepted for lost in ranges)]:
        yield f"offsets are missing in {list_names(names)}"
    if result.is_incomplete:
        yield "objects of the archive are missing or unreadable"
    if result.is_cut_in_doubt:
        yield "the cut is not guaranteed"
    if result.inexact_groups:
        yield f"these groups are not exact: {list_names(list(map(printable, result.inexact_groups)))}"


def predict_lost_ranges(
    bucket: Bucket, plan: RestorePlan, *, reads_indexes: bool
) -> dict[TopicPartition, tuple[LostRange, ...]]:
    """Return the losses that the metadata of each partition shows. Raises RemoteUnavailable."""

    def predict(part: PartitionRestorePlan) -> tuple[TopicPartition, tuple[LostRange, ...]]:
        unknown = _find_unknown(stoppable, part) if reads_indexes else ()
        return part.name, list_lost_ranges(
            part, holes=part.holes, findings=_check_counts(part), unknown=unknown, errors={}
        )

    with stoppable_group(bucket) as (stoppable, group):
        return dict(group.imap(predict, plan.partitions))


def _check_counts(part: PartitionRestorePlan) -> Iterator[Finding]:
    """Yield what the record counts show. A prefix has at most the records of its whole segment."""
    emptied = [(part.emptied, 0)] if part.emptied is not None and part.is_emptied_incomplete else []
    for prefix, records in chain(part.list_incomplete(), emptied):
        yield from check_record_count((prefix.base, prefix.stop), records, part.evidence, prefix.segment.segment_id)


def _find_unknown(bucket: Bucket, part: PartitionRestorePlan) -> Iterator[Span]:
    """Yield the last record of each transaction that an index lists without an outcome."""
    if not (part.holes or part.may_lack_records):  # no marker is missing
        return
    segments = (prefix.segment for _, prefix in part.prefixes.select(lambda block: block.has_transaction_index))
    for segment in (segment for segment in segments if segment.layout.transaction is not None):
        with suppress(*UNREADABLE):  # a dry run does not check objects
            for entry in read_aborted(bucket, segment):
                is_restored = part.log_start <= entry.marker_offset < part.log_end
                if is_restored and outcome_of(entry) is TransactionOutcome.UNKNOWN:
                    yield entry.marker_offset, entry.marker_offset + 1
