"""Brings up to date the missing ranges that an earlier run of an export or a replay has passed. Blocking.

Such a range may have been accepted since, or filled by a watch mode node.
"""

from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence

from tierd.archive.records.events import MissingCause, MissingRecords
from tierd.archive.records.partition_log import PartitionLog
from tierd.archive.records.plan import ReadPlan
from tierd.archive.records.reader import RecordReader

_FILLED = "the gap has been filled since; only a new target can include its records"


def reassess_skipped(
    reader: RecordReader, plans: Iterable[ReadPlan], skipped: Sequence[MissingRecords]
) -> Iterator[MissingRecords]:
    """Yield *skipped* with the current state of the partitions in *plans*. Raises RemoteUnavailable."""
    logs = {plan.log.partition: plan.log for plan in plans}
    unknown: dict[int, list[int]] = defaultdict(list)
    for item in skipped:
        if item.cause is MissingCause.TRANSACTION_UNKNOWN and item.partition in logs:
            unknown[item.partition].append(max(item.start, logs[item.partition].log_start))
    gaps = {number: reader.find_cutting_gaps(logs[number], offsets) for number, offsets in unknown.items()}
    for item in skipped:
        yield from _reassess(item, logs.get(item.partition), gaps.get(item.partition, {}))


def _reassess(
    skipped: MissingRecords, log: PartitionLog | None, cutting_gaps: Mapping[int, int | None]
) -> Iterator[MissingRecords]:
    if log is None or skipped.stop is None:
        yield skipped
        return
    start = max(skipped.start, log.log_start)
    gap_start = cutting_gaps.get(start) if skipped.cause is MissingCause.TRANSACTION_UNKNOWN else None
    if not skipped.is_accepted:
        yield from log.report_missing(skipped.start, skipped.stop, skipped.cause, skipped.detail, gap_start)
    elif skipped.stop <= log.log_start or log.corrupt_head is not None:
        yield skipped
    else:
        yield from log.report_missing(start, skipped.stop, skipped.cause, _FILLED, gap_start)
