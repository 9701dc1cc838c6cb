"""Commits the bucket's group offsets during a recovery or a promotion. Event loop thread only."""

import logging
from collections.abc import Iterator
from dataclasses import replace

from tierd.base.clock import format_utc
from tierd.base.errors import RemoteUnavailable
from tierd.base.offset_ranges import subtract
from tierd.base.text import list_some, printable
from tierd.broker.broker import Broker
from tierd.broker.disaster_recovery import restore_groups
from tierd.broker.partitions.manager import PartitionManager
from tierd.broker.security.acl_quota_backup import AccessBackup
from tierd.config.topic_names import OFFSETS_TOPIC
from tierd.daemon.metadata_backups import MetadataBackupClient
from tierd.daemon.startup.repair_reports import report_notes
from tierd.mirror.saved_state import SavedState
from tierd.remote.metadata.group_offset_files import GroupFile, GroupOffset, encode_groups, parse_groups
from tierd.tierer import messages as m
from tierd.tierer.client import TiererClient
from tierd.tiering.metadata.kafka_restore_policy import merge_group_files
from tierd.tiering.metadata.offset_clamping import clamp_offset
from tierd.tiering.model.kafka_resume import ContinuedLog

log = logging.getLogger(__name__)

_NOT_EXACT = (
    "the logs from Kafka do not all end at the same point in time, so results are not exact: applications may process "
    "records twice, even with transactions"
)


async def restore_archived_groups(broker: Broker, tierer: TiererClient, own: GroupFile | None) -> bool:
    """Commit the group offsets in *own* and those archived from Kafka. Raise TierdError or OSError.

    Call this before anything is appended to the logs, because even an ABORT marker would hide missing records.
    Return whether the logs continue those of Kafka.
    """
    partitions = broker.partitions
    point = await tierer.call(m.ChooseResumePoint(tuple(_describe_logs(partitions))))
    archived, notes = None, list(point.notes)
    if point.offsets is not None:
        archived = _adapt_kafka_offsets(parse_groups(point.offsets, "Kafka's group offsets"), partitions)
        if not point.is_cut:
            notes = [_NOT_EXACT, *notes, *_describe_gaps(partitions)]
        notes += _describe_needed_purges(archived, partitions)
    file = merge_group_files(own, archived)
    uses_kafka_offsets = own is None or _name_groups(file) != _name_groups(own)
    if uses_kafka_offsets:
        report_notes(partitions.repair_log, notes, partitions.clock.now_ms())
    if file is None:
        log.warning("the bucket has no consumer group offsets: consumers will use auto.offset.reset")
    else:
        await _commit_offsets(broker, file)
    return point.is_cut or archived is not None


async def _commit_offsets(broker: Broker, file: GroupFile) -> None:
    restored = await restore_groups(file, broker.components.coordinator, broker.partitions)
    fields = {"groups": restored.groups, "offsets": restored.offsets, "as_of": format_utc(file.taken_ms)}
    log.info("restored consumer group offsets from the bucket", extra=fields)
    if restored.clamped or restored.dropped:
        fields = {"lowered": restored.clamped, "dropped": restored.dropped}
        log.warning(
            "some group offsets were past the end of the bucket's logs or belonged to deleted topics", extra=fields
        )


async def publish_promotion(broker: Broker, tierer: TiererClient) -> None:
    """Write the topic files and ACLs, then the groups, whose backup marks Kafka's snapshots as outdated."""
    await tierer.call(m.FlushMetadata())
    for export in broker.components.exports:
        if isinstance(export, AccessBackup) and isinstance(error := await export.step(), RemoteUnavailable):
            raise error
    if broker.partitions.topic(OFFSETS_TOPIC) is None:
        await MetadataBackupClient(tierer).save_groups(encode_groups(broker.partitions.clock.now_ms(), ()))
    for export in broker.components.exports:
        await export.step()  # a failure is retried while tierd serves


def _name_groups(file: GroupFile | None) -> set[str]:
    return set() if file is None else {group.group for group in file.groups}


def _describe_logs(partitions: PartitionManager) -> Iterator[ContinuedLog]:
    truncated_at = SavedState(partitions.registry).truncated_at
    for partition in (partition for partition in partitions if not partition.internal):
        local, remote = partition.log, partition.remote
        stable_end = local.log_end if local.first_open is None else local.first_open[0]
        gaps = list(local.gaps)
        if remote is not None:
            gaps += [*remote.lost, *remote.accepted, *remote.never_uploaded]
        yield ContinuedLog(
            part=partition.id,
            start=local.log_start,
            end=local.log_end,
            intact_end=min(stable_end, truncated_at.get(str(partition.id), stable_end)),
            gaps=tuple(gaps),
        )


def _describe_gaps(partitions: PartitionManager) -> Iterator[str]:
    """A gap may be years old, so it does not move the groups back."""
    remotes = {str(partition): partition.remote for partition in partitions if partition.remote is not None}
    names = sorted(
        name for name, remote in remotes.items() if subtract((*remote.lost, *remote.never_uploaded), remote.purged)
    )
    if names:
        yield f"groups do not repeat the output that is lost in the gaps of {list_some(names)}; see `tierd gaps list`"


def _describe_needed_purges(file: GroupFile, partitions: PartitionManager) -> Iterator[str]:
    """Name the groups that continue before records which were purged without having been archived."""
    names = set[str]()
    for group in file.groups:
        for entry in group.offsets:
            partition = partitions.get(entry.topic, entry.partition)
            purged = () if partition is None or partition.remote is None else partition.remote.purged
            if any(entry.offset < stop for _, stop in purged):
                names.add(f"{printable(group.group)} in {partition}")
    if names:
        yield f"these groups will pass offsets that were purged before they were archived: {list_some(sorted(names))}"


def _adapt_kafka_offsets(file: GroupFile, partitions: PartitionManager) -> GroupFile:
    """Fit Kafka's offsets to the recovered logs. `restore_groups` then lowers and counts those beyond the log end."""

    def adapt(group: str, entry: GroupOffset) -> GroupOffset:
        if (partition := partitions.get(entry.topic, entry.partition)) is not None:
            # The epoch that this recovery has begun is empty, and Kafka's logs may have had one with the same number.
            starts = {e.epoch: e.start_offset for e in partition.log.epochs if e.start_offset < partition.log.log_end}
            entry, lowered, unverified = clamp_offset(group, entry, partition.log.log_start, entry.offset, starts)
            for finding in filter(None, (lowered, unverified)):
                log.warning("%s", finding)
        return replace(entry, expire_ms=None)

    groups = (replace(g, offsets=tuple(adapt(g.group, entry) for entry in g.offsets)) for g in file.groups)
    return replace(file, groups=tuple(groups))
