"""Finds the offsets at which Kafka's groups continue after a recovery, and describes that choice. Blocking."""

import logging
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import chain

from tierd.base.clock import format_utc
from tierd.base.ids import PartitionId, Uuid
from tierd.base.text import list_some, printable
from tierd.config.topic_names import is_repartition_topic_of
from tierd.reader.catalog.remote_segment import TopicState
from tierd.remote.format.claims import read_cut_record
from tierd.remote.format.group_offsets import (
    GroupFile,
    GroupInventory,
    GroupOffset,
    KafkaGroupFile,
    encode_groups,
    parse_kafka_groups,
)
from tierd.remote.format.kafka_snapshots import (
    KafkaTopicSettings,
    list_snapshots,
    read_kafka_topic_settings,
    read_snapshots,
)
from tierd.remote.format.node_reports import (
    NodeReport,
    find_latest_times,
    find_wal_points,
    read_nodes,
    ungroup_archived_ends,
)
from tierd.remote.object_keys import KafkaSeries
from tierd.remote.stores.factory import Bucket
from tierd.tiering.interface.options import ContinuedLog, ResumePoint
from tierd.tiering.snapshots.backups import has_promotion_backup

log = logging.getLogger(__name__)

_MAX_NAMES = 20


def choose_resume_point(
    bucket: Bucket, logs: Sequence[ContinuedLog], topics: Sequence[TopicState], retired: Collection[Uuid]
) -> ResumePoint:
    """Choose the archived Kafka offsets from which the groups resume: those of the cut, if the logs end at one.

    *topics* are the bucket's, of which a mirror has ended the *retired*. Raises NewerFormat, RemoteUnavailable.
    """
    store, keys = bucket.store, bucket.keys
    listed = list_snapshots(store, keys, KafkaSeries.GROUPS)
    if has_promotion_backup(bucket):
        return ResumePoint(offsets=None)
    if (cut := read_cut_record(store, keys)) is not None:
        return ResumePoint(offsets=cut.group_file, notes=cut.notes, is_cut=True)
    if not listed:
        return ResumePoint(offsets=None)
    snapshots = read_snapshots(store, listed, parse_kafka_groups)
    if (newest := next(snapshots, None)) is None:
        return ResumePoint(offsets=None, notes=("Kafka's group offsets are in the bucket, but are unreadable",))
    settings = read_kafka_topic_settings(store, keys)
    described = {} if settings is None else settings.by_id()
    live = {key: topic for key, topic in described.items() if topic.deleted_ms is None}
    reports = list(read_nodes(store, keys))
    left_out = {*retired, *_find_excluded(live, reports), *(t.topic_id for t in topics if t.deleted_ms is not None)}
    recovery_points = _find_recovery_points(reports, logs)
    evidence = OutputEvidence(
        logs={item.part: item for item in logs},
        ignored=frozenset(left_out | (described.keys() - live.keys())),
        successors=_find_successors(described, live),
        created_ms={topic.topic_id: topic.created_ms for topic in topics if topic.topic_id in live},
        recovery_points=recovery_points,
        stalled_ends=find_stalled_ends(reports, recovery_points, newest.offsets.taken_ms),
    )
    choice = choose_snapshot(chain([newest], snapshots), evidence)
    offsets = rewind_offsets(newest.offsets, choice.snapshot.offsets if choice.snapshot else None)
    names = {topic.topic_id: topic.topic for topic in topics} | {key: topic.topic for key, topic in described.items()}
    notes = list(describe_unsupported_groups(newest.inventory or GroupInventory()))
    notes += newest.inventory.describe_unarchived() if newest.inventory else ()
    if _log_rewound(newest.offsets, offsets):
        notes.append(_describe_rewind(choice, newest.offsets.taken_ms, names))
    if offsets.groups:
        notes += _describe_unchecked(choice, [names[key] for key in left_out & live.keys()])
    return ResumePoint(offsets=encode_groups(offsets.taken_ms, offsets.groups), notes=tuple(notes))


def _find_recovery_points(reports: Sequence[NodeReport], logs: Sequence[ContinuedLog]) -> dict[PartitionId, int]:
    times = find_latest_times(point for report in reports for point in report.recovery_points or ())
    logged = find_wal_points(report.wal for report in reports)
    for item in logs:
        if (point := logged.get(item.part)) is not None and point.end <= item.end:
            times[item.part] = max(point.time_ms, times.get(item.part, 0))
    return times


def _find_excluded(topics: Mapping[Uuid, KafkaTopicSettings], reports: Sequence[NodeReport]) -> Iterator[Uuid]:
    """Yield the topics that every instance is configured to leave out."""
    selections = [report.selection for report in reports if report.selection is not None]
    for key, topic in topics.items():
        reasons = [item.explain_exclusion(topic.topic, is_compacted=topic.is_compacted) for item in selections]
        if reasons and all(reasons):
            yield key


def _find_successors(
    described: Mapping[Uuid, KafkaTopicSettings], live: Mapping[Uuid, KafkaTopicSettings]
) -> dict[Uuid, Uuid]:
    current = {topic.kafka_topic_id: key for key, topic in live.items() if topic.kafka_topic_id is not None}
    return {key: current[topic.kafka_topic_id] for key, topic in described.items() if topic.kafka_topic_id in current}


def _log_rewound(newest: GroupFile, rewound: GroupFile) -> bool:
    """Log the newest value of each lowered offset, so that an operator can return to it. Return whether any is."""
    is_rewound = False
    for group, lowered in zip(newest.groups, rewound.groups, strict=True):
        for old, new in zip(group.offsets, lowered.offsets, strict=True):
            if new.offset < old.offset:
                is_rewound = True
                fields = {"group": group.group, "partition": f"{old.topic}-{old.partition}", "newest": old.offset}
                log.warning("a group continues before its newest archived offset", extra=fields)
    return is_rewound


def _describe_rewind(choice: SnapshotChoice, newest_ms: int, names: Mapping[Uuid, str]) -> str:
    """The advice is safe only for an operator who knows all affected partitions, so they are logged in full."""
    partitions = sorted(f"{names.get(part.topic_id, part.topic_id)}-{part.partition}" for part in choice.behind)
    for partition in partitions:
        log.warning("output is missing for the newest archived group offsets", extra={"partition": partition})
    behind = _list_names(partitions)
    where = "ALL groups restart at the log start offset"
    if choice.snapshot is not None:
        where = f"groups continue from their offsets of {format_utc(choice.snapshot.offsets.taken_ms)}"
    return (
        f"{where}, not from those of {format_utc(newest_ms)}, because later output is missing or aborted in {behind}; "
        "the log lists all such partitions and the newest offsets, to which you can reset a group that writes to none"
    )


def _describe_unchecked(choice: SnapshotChoice, left_out: Collection[str]) -> Iterator[str]:
    snapshot = choice.snapshot
    if snapshot is not None and snapshot.end_offsets is None and snapshot.imported is None:
        yield "groups may skip input whose output is missing: an earlier release archived them without end offsets"
    if left_out:
        yield f"groups do not repeat their output to topics that are no longer archived: {_list_names(left_out)}"


def describe_unsupported_groups(inventory: GroupInventory) -> Iterator[str]:
    """Name the archived groups whose protocol tierd's broker does not have."""
    if names := {group.group for group in inventory.share_groups}:
        yield f"share groups are not recovered, because tierd's broker does not support them: {_list_names(names)}"
    if inventory.streams_groups:
        yield (
            "these Streams applications keep their offsets, but need group.protocol=classic on tierd's broker: "
            f"{_list_names(inventory.streams_groups)}"
        )


def _list_names(names: Collection[str]) -> str:
    return list_some(sorted(map(printable, names)), _MAX_NAMES)


# --- Chooses the offsets at which Kafka's groups continue on logs that end at different times. Pure.
# A snapshot's end offsets were read after its group offsets, so they cover all output of the input that the groups had
# consumed. If every log has reached them, no group skips input whose output is missing. Kafka does not record which
# group writes to which topic, so each partition counts for all groups.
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
