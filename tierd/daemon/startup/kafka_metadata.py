"""Applies the group offsets, ACLs, quotas and topic settings archived from Kafka, in a recovery or a promotion."""

import logging
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace

from tierd.base.clock import format_utc
from tierd.base.errors import CorruptFile, RemoteUnavailable
from tierd.base.offset_ranges import subtract
from tierd.base.text import counted, list_some, printable
from tierd.broker.broker import Broker
from tierd.broker.disaster_recovery import restore_groups
from tierd.broker.partitions.manager import PartitionManager
from tierd.broker.partitions.registry import Registry, TopicRow
from tierd.broker.quotas.manager import decode_entity, encode_entity, validate_entity, validate_value
from tierd.broker.security.acl_binding import AclBinding
from tierd.broker.security.acl_handlers import AccessBackup
from tierd.config.cleanup_policy import SourcePolicy
from tierd.config.listeners import AccessSettings
from tierd.config.topic_changes import shortens_retention
from tierd.config.topic_definitions import to_texts
from tierd.config.topic_names import OFFSETS_TOPIC
from tierd.config.topic_precedence import TopicDefaults
from tierd.config.topic_settings import MAX_PARTITIONS, TopicSettings
from tierd.daemon.reporting import MetadataBackupClient
from tierd.daemon.startup.repair_reports import report_notes
from tierd.daemon.tierer import messages as m
from tierd.daemon.tierer.client import TiererClient
from tierd.mirror.saved_state import SavedState
from tierd.protocol.codes import PermissionType
from tierd.remote.format.acl_quota_files import QuotaRow
from tierd.remote.format.group_offsets import GroupFile, GroupOffset, encode_groups, parse_groups
from tierd.remote.format.kafka_snapshots import KafkaTopicFile, KafkaTopicSettings
from tierd.tiering.context.source_policies import index_policies
from tierd.tiering.interface.options import ContinuedLog
from tierd.tiering.snapshots.restore_policy import (
    AccessPlan,
    AccessTarget,
    ArchivedAccess,
    clamp_offset,
    explain_unsupported,
    merge_group_files,
    plan_access,
    split_settings,
)

log = logging.getLogger(__name__)

# --- Commits the bucket's group offsets during a recovery or a promotion. Event loop thread only.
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
    point = await tierer.call(m.choose_resume_point(tuple(_describe_logs(partitions))))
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
    await tierer.call(m.flush_metadata())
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


# --- Imports the ACLs and quotas that were archived from Kafka into the registry of the daemon that replaces it.
async def read_kafka_access(backups: MetadataBackupClient) -> ArchivedAccess:
    """Raise RemoteUnavailable."""
    try:
        return ArchivedAccess(file=await backups.newest_kafka_access())
    except CorruptFile as error:
        return ArchivedAccess(error=str(error))


def import_access(registry: Registry, archived: ArchivedAccess, settings: AccessSettings) -> list[str]:
    """Add the rows to those of the mirror's own listener, and return what the operator must know. Idempotent; blocking.

    Call this before the broker is built, which loads them. Raise DiskFull or OSError.
    """
    plan = plan_access(archived, AccessTarget(users={row[0] for row in registry.passwords()}))
    if plan.refusals:
        is_open = settings.authorizer and settings.allow_without_acl
        effect = "; topics without an ACL are open to every client" if is_open else ""
        return [f"Kafka's ACLs and quotas are not imported: {'; '.join(plan.refusals)}{effect}"]
    notes = [*_describe_enforcement(registry, plan, settings), *plan.warnings]
    quotas = [row for row in plan.quotas if _is_supported(row)]
    if others := [printable(f"{row[1]} of {row[0]}") for row in plan.quotas if not _is_supported(row)]:
        notes.append(f"tierd does not support these quotas of Kafka: {list_some(others)}")
    if acls := [*plan.deny, *plan.allow]:
        registry.change_acls(acls, ())
    if quotas:
        rows = [(encode_entity(decode_entity(entity)), key, value) for entity, key, value in quotas]
        registry.change_quotas(rows, ())
    if acls or quotas:
        notes.insert(0, f"imported {counted(len(acls), 'ACL')} and {counted(len(quotas), 'quota')} from Kafka")
    return [*notes, *(f"{line}; see `tierd users add`" for line in plan.describe_logins())]


def _is_supported(row: QuotaRow) -> bool:
    entity, key, value = row
    return validate_entity(decode_entity(entity)) is None and validate_value(key, value) is None


def _describe_enforcement(registry: Registry, plan: AccessPlan, settings: AccessSettings) -> Iterator[str]:
    """Yield the ways in which this broker allows more than Kafka's ACLs do."""
    if not (plan.allow or plan.deny):
        return
    if settings.authorizer and settings.allow_without_acl:
        yield "resources without an ACL are open to every client, because allow.everyone.if.no.acl.found is true"
    own = map(AclBinding.from_row, set(registry.acls()).difference(plan.allow))
    if grants := sorted(printable(str(acl)) for acl in own if acl.permission is PermissionType.ALLOW):
        yield f"the mirror's own ACLs, which Kafka did not have, still apply: {list_some(grants)}"


# --- Gives recovered or promoted topics the settings archived from Kafka, and logs those that are not applied.
def apply_kafka_settings(
    rows: Sequence[TopicRow], file: KafkaTopicFile | None, defaults: TopicDefaults, *, apply_retention: bool
) -> list[TopicRow]:
    if file is None:
        return list(rows)
    by_id, recovered = file.by_id(), {row.id for row in rows}
    for topic in file.topics:
        if topic.deleted_ms is None and topic.topic_id not in recovered:
            fields = {"topic": topic.topic, "partitions": topic.partitions, "settings": _format(topic.overrides or {})}
            log.warning("a Kafka topic is not recovered, because the bucket has no records of it", extra=fields)
    policies = index_policies(file.topics)

    def configure(row: TopicRow) -> TopicRow:
        if row.id not in by_id or _is_configured(row):
            return row
        row = apply_topic_settings(row, by_id[row.id], apply_retention)
        settings = defaults.resolve(row.name, row.config, adopted=row.adopted)
        policy = policies.get(row.id, SourcePolicy.UNKNOWN)
        return keep_limits(row, defaults.apply_source_policy(row.name, settings, policy), defaults)

    return [configure(row) for row in rows]


def keep_limits(row: TopicRow, before: TopicSettings, defaults: TopicDefaults) -> TopicRow:
    """Give the topic the total retention limits of *before* if own mode would delete more. Its own settings stay."""
    if not shortens_retention(before, defaults.resolve(row.name, row.config, adopted=row.adopted)):
        return row
    limits = {name: to_texts(before)[name] for name in ("retention.ms", "retention.bytes")}
    return replace(row, config={**limits, **row.config})


def _is_configured(row: TopicRow) -> bool:
    """Whether the topic file has settings from tierd, which are newer. Watch mode records only compaction."""
    return dict(row.config) not in ({}, {"cleanup.policy": "compact"})


def apply_topic_settings(
    row: TopicRow, settings: KafkaTopicSettings, apply_retention: bool, *, keeps_compaction: bool = False
) -> TopicRow:
    """Return *row* with Kafka's settings applied.

    With *keeps_compaction*, Kafka's cleanup policy applies even if *row* is not marked as compacted.
    """
    split = split_settings(settings, {"cleanup.policy": "compact"} if keeps_compaction else row.config)
    config = {**row.config, **split.applied, **(split.retention if apply_retention else {})}
    if settings.overrides is None:
        log.warning("Kafka's settings are unknown: tierd was not permitted to read them", extra={"topic": row.name})
    elif config:
        log.info("applying Kafka's topic settings", extra={"topic": row.name, "settings": _format(config)})
    if not apply_retention and (limits := {name: text for name, text in split.retention.items() if text != "-1"}):
        fields = {"topic": row.name, "settings": _format(limits)}
        log.warning("not applying Kafka's retention, which would delete records (see --apply-retention)", extra=fields)
    for name, text in split.unsupported.items():
        fields = {"topic": row.name, "setting": f"{name}={text}", "why": str(explain_unsupported(name, text))}
        log.warning("not applying a Kafka topic setting", extra=fields)
    return replace(row, config=config, partitions=max(row.partitions, min(settings.partitions, MAX_PARTITIONS)))


def _format(config: Mapping[str, str]) -> str:
    return " ".join(f"{name}={text}" for name, text in sorted(config.items())) or "defaults"
