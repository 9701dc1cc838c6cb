"""Chooses the offsets at which Kafka's groups continue on logs that end at different times. Pure.

A snapshot's end offsets were read after its group offsets, so they cover all output of the input that the groups had
consumed. If every log has reached them, no group skips input whose output is missing. Kafka does not record which group
writes to which topic, so each partition counts for all groups.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace

from tierd.base.ids import PartitionId, Uuid
from tierd.config.topic_names import is_repartition_topic_of
from tierd.remote.metadata.coverage_report import ungroup_archived_ends
from tierd.remote.metadata.group_offset_files import GroupFile, GroupOffset
from tierd.remote.metadata.kafka_group_offsets import KafkaGroupFile
from tierd.remote.metadata.node_reports import NodeReport
from tierd.remote.metadata.wal_coverage import find_wal_points
from tierd.tiering.model.kafka_resume import ContinuedLog

_STALLED_AFTER_MS = 30_000
"""A mirror that follows a partition confirms its end more often than this."""


@dataclass(frozen=True, slots=True, kw_only=True)
class OutputEvidence:
    """What shows whether the logs have the records that Kafka had at some time."""

    logs: Mapping[PartitionId, ContinuedLog]
    ignored: frozenset[Uuid] = frozenset()
    """The topics that are absent on request: deleted, or excluded from the archive."""
    successors: Mapping[Uuid, Uuid] = field(default_factory=dict)
    """The current id of each topic that was fetched again."""
    created_ms: Mapping[Uuid, int] = field(default_factory=dict)
    """A later snapshot that omits one of these topics has failed to read it."""
    recovery_points: Mapping[PartitionId, int] = field(default_factory=dict)
    stalled_ends: Mapping[PartitionId, int] = field(default_factory=dict)
    """See `find_stalled_ends`."""


@dataclass(frozen=True, slots=True)
class SnapshotChoice:
    snapshot: KafkaGroupFile | None
    """None if output is missing for every snapshot. One without end offsets could not be checked."""
    behind: Sequence[PartitionId]
    """The partitions that rule out the newest snapshot. Empty if that is chosen."""


def find_stalled_ends(
    reports: Iterable[NodeReport], recovery_points: Mapping[PartitionId, int], newest_snapshot_ms: int
) -> dict[PartitionId, int]:
    """Return the archived end offsets of a mirror's partitions whose recovery points stood still while Kafka ran.

    A point normally waits only for an upload. If a later snapshot has an end offset that was already archived, the
    mirror had stopped instead, as after a truncation, and Kafka may have had other records at these offsets.
    """
    running_ms = max([newest_snapshot_ms, *recovery_points.values()])
    stalled: dict[PartitionId, int] = {}
    for report in (report for report in reports if report.mirror):
        ends = {part: end for part, (_, end) in ungroup_archived_ends(report.archived_ends or ()).items()}
        ends |= {part: max(point.end, ends.get(part, 0)) for part, point in find_wal_points([report.wal]).items()}
        expected_ms = min(running_ms, report.written_ms) - _STALLED_AFTER_MS
        stalled |= {part: end for part, end in ends.items() if recovery_points.get(part, expected_ms) < expected_ms}
    return stalled


def choose_snapshot(newest_first: Iterable[KafkaGroupFile], evidence: OutputEvidence) -> SnapshotChoice:
    """Return the newest snapshot whose output the logs have. Older ones are not consumed."""
    behind: list[PartitionId] = []
    later_ends: dict[PartitionId, int] = {}
    for snapshot in newest_first:
        if snapshot.end_offsets is None:
            return SnapshotChoice(snapshot, behind)
        ends = _list_ends(snapshot, evidence)
        later_ends.update((part, end) for part, end in ends.items() if end is not None)
        bounds = {part: later_ends.get(part) for part in ends}  # a later end offset limits an unknown one
        lacking = list(_find_lacking(snapshot.offsets, bounds, evidence))
        if not lacking:
            return SnapshotChoice(snapshot, behind)
        behind = behind or lacking
    return SnapshotChoice(None, behind)


def _list_ends(snapshot: KafkaGroupFile, evidence: OutputEvidence) -> dict[PartitionId, int | None]:
    """Return the end offset of each partition that existed at the time of *snapshot*, or None if it is unknown."""
    rows = {evidence.successors.get(key, key): row for key, row in (snapshot.end_offsets or {}).items()}
    existing = {key for key, time_ms in evidence.created_ms.items() if time_ms <= snapshot.offsets.taken_ms}
    unread = existing - rows.keys()
    ends = {PartitionId(key, number): end for key, row in rows.items() for number, end in enumerate(row)}
    ends |= {part: None for part in evidence.logs if part.topic_id in unread}
    return {part: end for part, end in ends.items() if part.topic_id not in evidence.ignored}


def _find_lacking(
    offsets: GroupFile, ends: Mapping[PartitionId, int | None], evidence: OutputEvidence
) -> Iterator[PartitionId]:
    consumed = _list_repartition_offsets(offsets)
    for part, end in ends.items():
        log = evidence.logs.get(part) or ContinuedLog(part=part, start=0, end=0, intact_end=0)
        has_later_point = evidence.recovery_points.get(part, -1) >= offsets.taken_ms
        is_archived = has_later_point and log.intact_end == log.end
        may_be_truncated = end is not None and end <= evidence.stalled_ends.get(part, -1) and not has_later_point
        if end is None or may_be_truncated:
            is_complete = is_archived
        elif part in consumed:
            is_complete = _has_range(log, consumed[part], end)
        else:
            # A log without records may not show where Kafka's ended.
            is_complete = end <= log.intact_end or (is_archived and log.start == log.end)
        if not is_complete:
            yield part


def _list_repartition_offsets(offsets: GroupFile) -> dict[PartitionId, int]:
    """Return how far each application has consumed its own repartition topics. It needs exactly the later records."""
    return {
        PartitionId(entry.topic_id, entry.partition): entry.offset
        for group in offsets.groups
        for entry in group.offsets
        if entry.topic_id is not None and is_repartition_topic_of(entry.topic, group.group)
    }


def _has_range(log: ContinuedLog, start: int, stop: int) -> bool:
    if start >= stop:
        return True
    has_gap = any(gap_start < stop and start < gap_stop for gap_start, gap_stop in log.gaps)
    return log.start <= start and stop <= log.intact_end and not has_gap


def rewind_offsets(newest: GroupFile, chosen: GroupFile | None) -> GroupFile:
    """Return the offsets of *newest*, each lowered to its value in *chosen*.

    One that *chosen* lacks becomes 0. Without any offset, `auto.offset.reset` could skip the input.
    """

    def identify(group: str, entry: GroupOffset) -> object:
        return group, entry.topic_id or entry.topic, entry.partition

    def rewind(group: str, entry: GroupOffset) -> GroupOffset:
        old = earlier.get(identify(group, entry))
        if old is None:
            return replace(entry, offset=0, leader_epoch=None, metadata="", log_epoch=None)
        return old if old.offset <= entry.offset else entry

    chosen = chosen or GroupFile(newest.taken_ms, ())
    earlier = {identify(group.group, entry): entry for group in chosen.groups for entry in group.offsets}
    groups = (replace(g, offsets=tuple(rewind(g.group, entry) for entry in g.offsets)) for g in newest.groups)
    return GroupFile(chosen.taken_ms, tuple(groups))
