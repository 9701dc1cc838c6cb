"""Looks up the key of a selection in the key index, so that a plan can skip the ranges without it. Blocking."""

from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import islice

from tierd.archive.key_index.excluded_ranges import ExcludedRanges, join_ranges
from tierd.archive.key_index.format import IndexedRange
from tierd.archive.key_index.objects import IndexObject, group_index_objects, select_current
from tierd.archive.records.partition_log import PartitionLog
from tierd.archive.records.plan import may_match, plan_partition
from tierd.archive.records.selection import Selection
from tierd.base.errors import CorruptFile, TierdError
from tierd.base.offset_ranges import Span, uncovered
from tierd.base.shell_command import format_topic_command
from tierd.base.text import counted
from tierd.remote.errors import NotFound
from tierd.remote.status.views import ArchivedTopic
from tierd.remote.store_factory import Bucket

_NOTABLE_BYTES = 64 * 1024 * 1024
_OBJECTS_IN_FLIGHT = 32
_BYTES_IN_FLIGHT = 4 * 1024 * 1024
"""Of headers, which take 40 times as much memory once they are parsed."""


@dataclass(slots=True)
class _Answer:
    """What one object says."""

    without_key: list[IndexedRange] = field(default_factory=list)
    offsets: list[Span] = field(default_factory=list)
    error: TierdError | None = None


def look_up_key(
    bucket: Bucket, topic: ArchivedTopic, logs: list[PartitionLog], selection: Selection
) -> tuple[list[PartitionLog], list[str]]:
    """Return the logs with their excluded ranges, and notes for the user. An error only makes the read scan more."""
    if selection.key is None or selection.limit == 0 or not logs:
        return logs, []
    prefix = bucket.keys.index_prefix(
        topic.original_name, topic.topic_id, logs[0].partition if len(logs) == 1 else None
    )
    try:
        found, errors, scanned_bytes = _look_up(bucket, prefix, logs, selection, selection.key)
        if any(isinstance(error, NotFound) for error in errors):  # merged into another object since the listing
            found, errors, scanned_bytes = _look_up(bucket, prefix, logs, selection, selection.key)
    except TierdError as error:
        return logs, [f"cannot list the key index, so all segments are scanned: {error}"]
    if errors:
        return found, [_describe_unusable(topic, errors)]
    if scanned_bytes >= _NOTABLE_BYTES:
        advice = f"{format_topic_command('index', topic.name)} makes reads by key faster"
        return found, [f"scanning about {scanned_bytes >> 20} MiB that the key index does not cover; {advice}"]
    return found, []


def _describe_unusable(topic: ArchivedTopic, errors: Sequence[TierdError]) -> str:
    cause = str(error := errors[0])
    if isinstance(error, CorruptFile):
        command = format_topic_command("index", topic.name, {"--check": True})
        cause = f"{error.where} is corrupt ({error.reason}); {command} rebuilds such objects"
    objects = counted(len(errors), "unusable object")
    return f"the key index has {objects}, so the read is slower but still complete: {cause}"


def _look_up(
    bucket: Bucket, prefix: str, logs: Sequence[PartitionLog], selection: Selection, key: bytes
) -> tuple[list[PartitionLog], list[TierdError], int]:
    listed, plans = group_index_objects(bucket.keys, bucket.store.list(prefix)), []
    for log in logs:
        plan, current = plan_partition(log, selection), select_current(listed[log.partition], log.log_start)
        plans.append((plan, [item for item in current if item.name.first < plan.stop and plan.start <= item.name.last]))
    requests = [(item, plan.log) for plan, objects in plans for item in objects]
    largest_bytes = max([1, *(item.name.header_bytes for item, _ in requests)])
    window = min(max(_BYTES_IN_FLIGHT // largest_bytes, 1), _OBJECTS_IN_FLIGHT)
    found, errors, scanned_bytes, wanted = [], [], 0, partial(may_match, selection=selection)
    # Compaction may have removed the key's record of an earlier state, which only a read reports.
    reads_holes = selection.latest_per_key and (selection.until_ms is not None or selection.to_offset is not None)
    with bucket.transfers.group() as group:
        results = group.imap(lambda request: _query(bucket, *request, key, reads_holes), requests, window)
        for plan, objects in plans:
            answers = list(islice(results, len(objects)))
            ranges = (item for answer in answers for item in answer.without_key)
            found.append(replace(plan.log, excluded=ExcludedRanges(ranges, selection.horizon_ms)))
            errors += [answer.error for answer in answers if answer.error is not None]
            spans = uncovered([span for answer in answers for span in answer.offsets], plan.start, plan.stop)
            if offsets := sum(stop - start for start, stop in spans):
                size_bytes = plan.log.segments.estimate_bytes(plan.start, plan.stop, wanted)
                scanned_bytes += size_bytes * offsets // (plan.stop - plan.start)
    return found, errors, scanned_bytes


def _query(bucket: Bucket, source: IndexObject, log: PartitionLog, key: bytes, reads_holes: bool) -> _Answer:
    try:
        if (header := source.read_header(bucket)) is None:
            return _Answer()
        matches = source.find(bucket, header, key)
    except TierdError as error:
        return _Answer(error=error)
    others = (item for number, item in enumerate(header.ranges) if number not in matches)
    skipped = (item for item in others if not (item.has_holes and (reads_holes or _may_have_lost_records(item, log))))
    without_key = join_ranges(skipped)
    return _Answer(without_key, [(source.name.first, source.name.last + 1)])


def _may_have_lost_records(item: IndexedRange, log: PartitionLog) -> bool:
    """Return whether compaction may not explain the holes of a range. It is then read, so that they are reported."""
    return item.stop > log.compacted_below
