"""Reads what `resume_policy` needs from the bucket, and describes its choice. Blocking."""

import logging
from collections.abc import Collection, Iterator, Mapping, Sequence
from itertools import chain

from tierd.archive.catalog.topic_state import TopicState
from tierd.base.clock import format_utc
from tierd.base.ids import PartitionId, Uuid
from tierd.base.text import list_some, printable
from tierd.remote.metadata.cut_record import read_cut_record
from tierd.remote.metadata.group_offset_files import GroupFile, encode_groups
from tierd.remote.metadata.kafka_group_inventory import GroupInventory
from tierd.remote.metadata.kafka_group_offsets import parse_kafka_groups
from tierd.remote.metadata.kafka_snapshots import list_snapshots, read_snapshots
from tierd.remote.metadata.kafka_topic_settings import KafkaTopicSettings, read_kafka_topic_settings
from tierd.remote.metadata.node_reports import NodeReport, find_latest_times, read_nodes
from tierd.remote.metadata.wal_coverage import find_wal_points
from tierd.remote.object_keys import KafkaSeries
from tierd.remote.store_factory import Bucket
from tierd.tiering.metadata.group_and_acl_backups import has_promotion_backup
from tierd.tiering.metadata.resume_policy import (
    OutputEvidence,
    SnapshotChoice,
    choose_snapshot,
    find_stalled_ends,
    rewind_offsets,
)
from tierd.tiering.model.kafka_resume import ContinuedLog, ResumePoint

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
