"""Restores ACLs, quotas and group offsets from the bucket if the local ones are missing or older."""

import asyncio
import json
import logging
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass
from typing import Any, Final

from tierd.base.clock import format_utc
from tierd.base.errors import ArchiveNotFound, CorruptFile, RemoteUnavailable, StartRefused
from tierd.base.ids import PartitionId
from tierd.base.text import counted, list_some, printable
from tierd.broker.broker import Broker
from tierd.broker.disaster_recovery import ResetResult, lower_group_offsets, merge_groups, reset_transactional_offsets
from tierd.broker.groups.offset_backup import OffsetBackup
from tierd.broker.groups.shard import CoordinatorNotAvailable
from tierd.broker.partitions.manager import PartitionManager
from tierd.broker.partitions.registry import Registry
from tierd.broker.security.acl_handlers import RESTORE_PENDING_KEY, AccessBackupStore
from tierd.config.listeners import AccessSettings
from tierd.config.topic_names import OFFSETS_TOPIC
from tierd.daemon import registry_state
from tierd.daemon.registry_state import last_epoch
from tierd.daemon.reporting import MetadataBackupClient
from tierd.daemon.startup.repair_reports import report_notes
from tierd.remote.format.acl_quota_files import AccessFile, AclRow, QuotaRow
from tierd.remote.format.views import ClaimState
from tierd.storage.log.log import Log
from tierd.tiering.interface.repairs import AccessBaseline, GroupBaseline, Repair, RepairKind, select_repairs

log = logging.getLogger(__name__)

# --- Restores ACLs and quotas from the bucket if the local database that stores them, the registry, is new or older.
# Losing them must never grant more access.
_EARLIER_RUN, _POSSIBLE_EARLIER_RUN, _RESTORED = "an earlier run", "perhaps an earlier run", ""
_REMEDY: Final = "start with allow.everyone.if.no.acl.found=false; it can be enabled again afterwards"


_BASELINE = "access.baseline"


@dataclass(frozen=True, slots=True)
class SavedAccess:
    """The ACLs and quotas before the changes that have not been compared with the bucket."""

    baseline: AccessBaseline
    acls: frozenset[AclRow] = frozenset()
    quotas: frozenset[QuotaRow] = frozenset()


def find_access_baseline(registry: Registry) -> SavedAccess:
    """Return the saved ACLs and quotas, or else the current ones. Call this before the run's epoch is recorded."""
    if registry.get(RESTORE_PENDING_KEY) or (epoch := registry_state.last_epoch(registry)) is None:
        return SavedAccess(AccessBaseline(epoch=None))
    if not (text := registry.get(_BASELINE)):
        baseline = AccessBaseline(epoch=epoch, revision=registry.access_revision())
        return SavedAccess(baseline, frozenset(registry.acls()), frozenset(registry.quotas()))
    saved = json.loads(text)
    baseline = AccessBaseline(epoch=saved["epoch"], revision=saved["revision"])
    return SavedAccess(baseline, frozenset(map(tuple, saved["acls"])), frozenset(map(tuple, saved["quotas"])))


def save_access_baseline(registry: Registry, saved: SavedAccess) -> None:
    """Call this before the run's epoch is recorded, unless the bucket is known to have nothing later."""
    if saved.baseline.epoch is not None:
        rows = {"acls": sorted(saved.acls), "quotas": sorted(saved.quotas)}
        text = json.dumps({"epoch": saved.baseline.epoch, "revision": saved.baseline.revision, **rows})
        registry.put(_BASELINE, text)


def release_access_baseline(registry: Registry) -> None:
    if registry.get(_BASELINE):
        registry.put(_BASELINE, "")


async def restore_later(registry: Registry, tier: AccessBackupStore, saved: SavedAccess) -> str | None:
    """Apply a backup that is later than *saved*. Describe that if it changes anything. Raise TierdError or OSError."""
    file = await tier.newest_access()
    if file is None or not await asyncio.to_thread(_merge_backup, registry, file, saved):
        return None
    return f"the registry had outdated ACLs or quotas: restored them from the bucket, as of {format_utc(file.taken_ms)}"


def _merge_backup(registry: Registry, file: AccessFile, saved: SavedAccess) -> bool:
    """Store the backup with the changes that clients have made since *saved*. Return whether any row differs."""
    acls, quotas = set(registry.acls()), set(registry.quotas())
    merged_acls = (set(file.acls) - (saved.acls - acls)) | (acls - saved.acls)
    changed_keys = {row[:2] for row in quotas ^ saved.quotas}
    merged_quotas = {row for row in file.quotas if row[:2] not in changed_keys} | (quotas - saved.quotas)
    registry.replace_access(merged_acls, merged_quotas, after_revision=file.revision)
    return merged_acls != acls or merged_quotas != quotas


def mark_pending(registry: Registry, *, was_used: bool) -> None:
    """Record that a new registry still needs the bucket's ACLs. *was_used*: an earlier run claimed the bucket."""
    registry.put(RESTORE_PENDING_KEY, _EARLIER_RUN if was_used else _POSSIBLE_EARLIER_RUN)


def refusal_reason(file: AccessFile | None, access: AccessSettings, *, was_used: bool) -> str | None:
    """Return why starting would admit clients that the lost ACLs denied, or None. *file* is the bucket's backup."""
    if file is None:
        if was_used and access.authorizer and access.allow_without_acl:
            return f"the ACLs of this archive are lost, so protected resources would be open to everyone: {_REMEDY}"
        return None
    if file.enforced and access.authorizer is None:
        return (
            "this archive was protected by ACLs, but these settings would allow every operation: start with "
            "authorizer.enable=true, or with false if that is meant"
        )
    return None


async def restore_pending(registry: Registry, tier: AccessBackupStore, access: AccessSettings) -> None:
    """Restore pending ACLs and quotas before clients connect. If the bucket is unreachable, they stay pending.

    Raise StartRefused, RemoteUnavailable or DiskFull.
    """
    pending = registry.get(RESTORE_PENDING_KEY)
    if not pending:
        return
    if tier.claim.state is not ClaimState.HELD:
        if access.authorizer and access.allow_without_acl:
            raise RemoteUnavailable(f"cannot load ACLs because the bucket is unreachable: wait for it, or {_REMEDY}")
        log.warning("ACLs and quotas were not loaded; restart when the bucket is reachable")
        return
    try:
        file = await tier.newest_access()
    except CorruptFile as error:
        raise ArchiveNotFound(f"cannot restore ACLs: {error}; remove that object to use the previous backup") from error
    if (reason := refusal_reason(file, access, was_used=pending == _EARLIER_RUN)) is not None:
        raise StartRefused(reason)
    await asyncio.to_thread(_apply_backup, registry, file)


def _apply_backup(registry: Registry, file: AccessFile | None) -> None:
    """Merge the backup into the registry. Quotas that were set locally in the meantime take precedence."""
    if file is not None:
        _merge_backup(registry, file, SavedAccess(AccessBaseline(epoch=None)))
        fields = {"rules": len(file.acls), "quotas": len(file.quotas), "as_of": format_utc(file.taken_ms)}
        log.info("restored ACLs and quotas from the bucket", extra=fields)
        if file.users and not registry.passwords():
            fields = {"users": file.users}
            log.warning(
                "passwords are not stored in the bucket: recreate the users with `tierd users add`", extra=fields
            )
    registry.put(RESTORE_PENDING_KEY, _RESTORED)


# --- Restores consumer group offsets from the bucket if `__consumer_offsets` is older than its newest backup.
_BASELINE_KEY = "groups.baseline"


def find_baseline(partitions: PartitionManager, local_epoch: int) -> GroupBaseline:
    """Return the state of the logs before this run changes them."""
    topic = partitions.topic(OFFSETS_TOPIC)
    logs = {} if topic is None else {number: partition.log for number, partition in topic.partitions.items()}
    ends = {number: local_log.log_end for number, local_log in logs.items()}
    epochs = {number: local_log.leader_epoch for number, local_log in logs.items()}
    damaged = {number for number, local_log in logs.items() if _is_damaged(local_log)}
    return GroupBaseline(epoch=local_epoch, ends=ends, epochs=epochs, damaged=tuple(sorted(damaged)))


def _is_damaged(local_log: Log) -> bool:
    was_missing = local_log.leader_epoch < 0 and not local_log.log_end
    return was_missing or local_log.log_start > 0 or bool(local_log.gaps)


def load_baselines(registry: Registry) -> dict[int, GroupBaseline]:
    """Return the saved baselines by the epoch of their run. Release 0.3.0 saved one for all runs since a backup."""
    if not (text := registry.get(_BASELINE_KEY)):
        return {}
    saved = json.loads(text)
    runs = saved.get("runs") or {last_epoch(registry) or 0: saved}
    return {int(epoch): _parse_baseline(fields) for epoch, fields in runs.items()}


def _parse_baseline(fields: Mapping[str, Any]) -> GroupBaseline:
    return GroupBaseline(
        epoch=fields["epoch"],
        ends={int(number): end for number, end in fields["ends"].items()},
        epochs={int(number): epoch for number, epoch in fields.get("epochs", {}).items()},
        damaged=tuple(fields["damaged"]),
        is_claimed=fields.get("is_claimed", False),
    )


def save_baseline(registry: Registry, run_epoch: int, baseline: GroupBaseline) -> None:
    """Call this before the first commit, unless the bucket is known to have nothing later."""
    runs = {run_epoch: baseline} | load_baselines(registry)
    registry.put(_BASELINE_KEY, json.dumps({"runs": {epoch: asdict(saved) for epoch, saved in runs.items()}}))


def list_outdated_partitions(
    partitions: PartitionManager, repairs: Iterable[Repair], missing: Iterable[PartitionId]
) -> set[int]:
    """Return the partitions of `__consumer_offsets` that have certainly lost commits."""
    if (topic := partitions.topic(OFFSETS_TOPIC)) is None:
        return set()
    shortened = (repair.part for repair in select_repairs(repairs, RepairKind.REPORT_RECENT_STATE_LOST))
    return {part.partition for part in (*shortened, *missing) if part.topic_id == topic.id}


def withhold_groups(broker: Broker, outdated: frozenset[int]) -> None:
    """Make the groups in these partitions of `__consumer_offsets` unavailable to clients, and all others available."""
    broker.components.coordinator.outdated_partitions = outdated
    if outdated:
        log.warning(
            "consumer groups are unavailable until the bucket is reachable, because it may have later offsets",
            extra={"topic": OFFSETS_TOPIC, "partitions": len(outdated)},
        )


async def restore_later_groups(broker: Broker, backups: MetadataBackupClient, repairs: Sequence[Repair]) -> set[str]:
    """Apply the RESTORE_GROUPS *repairs*, and return the groups that change. Raise TierdError or OSError."""
    if (file := await backups.newest_groups()) is None:
        return set()
    shared_ends = {repair.partition: repair.start for repair in repairs if repair.partition is not None}
    parts, partitions = broker.components, broker.partitions
    changed = await merge_groups(file, parts.coordinator, parts.offsets, partitions, shared_ends or None)
    if changed:
        note = (
            f"the disk had outdated offsets of {counted(len(changed), 'consumer group')}: restored them from the "
            f"bucket, as of {format_utc(file.taken_ms)}"
        )
        report_notes(partitions.repair_log, [note], partitions.clock.now_ms())
    return changed


async def lower_offsets_to_log_ends(broker: Broker, lost: Iterable[PartitionId]) -> None:
    """Keep the groups from skipping the next records of the *lost* logs. Raise TierdError or OSError."""
    parts, partitions = broker.components, broker.partitions
    logs = [partition for partition in filter(None, map(partitions.by_id, lost)) if not partition.internal]
    if logs and (groups := await lower_group_offsets(logs, parts.coordinator, parts.offsets, partitions)):
        names = printable(list_some(sorted(groups)))
        note = f"these groups had read records that are lost, and continue at the end of the log: {names}"
        report_notes(partitions.repair_log, [note], partitions.clock.now_ms())


async def remove_members(broker: Broker) -> None:
    """Empty all groups. With outdated members, a rebalance would wait a session timeout for those that have left."""
    parts = broker.components
    for index in range(parts.offsets.count() or 0):
        with suppress(CoordinatorNotAvailable):  # `tierd status` reports it
            shard = await parts.coordinator.load(index)
            parts.consumer_groups.remove_all_members(shard)
            parts.coordinator.remove_all_members(shard)


async def release_baseline(broker: Broker) -> bool:
    """Once the claim is held, back up the groups and delete the saved baselines. Return False if that must be retried.

    Until then, the newest backup may still look later than the logs that it was restored to.
    """
    registry = broker.partitions.registry
    if not await asyncio.to_thread(registry.get, _BASELINE_KEY):
        return True
    for export in broker.components.exports:
        if isinstance(export, OffsetBackup) and await export.step() is not None:
            return False
    await asyncio.to_thread(registry.put, _BASELINE_KEY, "")
    return True


# --- Resets the group offsets of transactions whose records a startup discards, so that no input is skipped.
# The producers are recorded before their logs are discarded, because a later startup would find no divergence. Their
# groups are reset before clients connect. Functions raise TierdError or OSError.
_REVERT_KEY = "groups.revert"


def read_producers(registry: Registry) -> set[int]:
    """Return the ids of the producers whose groups are not reset yet."""
    return set(json.loads(registry.get(_REVERT_KEY) or "[]"))


def record_producers(partitions: PartitionManager, repairs: Iterable[Repair]) -> None:
    """Call this before the DISCARD_LOG *repairs* are applied. Blocking."""
    producer_ids = read_producers(partitions.registry)
    for repair in select_repairs(repairs, RepairKind.DISCARD_LOG):
        if (partition := partitions.by_id(repair.part)) is not None:
            producer_ids |= _list_transactional_producers(partition.log, repair.start)
    if producer_ids:
        partitions.registry.put(_REVERT_KEY, json.dumps(sorted(producer_ids)))


def _list_transactional_producers(local_log: Log, start: int) -> set[int]:
    """The batches are read because the producer state expires."""
    try:
        return {header.producer_id for header, _ in local_log.batches(start) if header.transactional}
    except CorruptFile, OSError:
        return {producer.producer_id for producer in local_log.producers}


async def reset_offsets(broker: Broker, backups: MetadataBackupClient) -> None:
    """Reset the groups of the recorded producers. Without the bucket, this fails, and so does the startup."""
    parts, partitions = broker.components, broker.partitions
    if not (producer_ids := read_producers(partitions.registry)):
        return
    file = await backups.newest_groups()
    groups = () if file is None else file.groups
    result = await reset_transactional_offsets(producer_ids, groups, parts.coordinator, parts.offsets, partitions)
    report_notes(partitions.repair_log, list(_describe(result)), partitions.clock.now_ms())
    partitions.registry.put(_REVERT_KEY, "")


def _describe(result: ResetResult) -> Iterator[str]:
    if result.groups:
        names = printable(list_some(sorted(result.groups)))
        yield (
            f"transactions of these groups had records in a discarded log: {names}. They resume at the bucket's "
            "offsets, or by auto.offset.reset where it has none, and may repeat results in other partitions. "
            "Without the write-ahead log, those offsets can already include the input of discarded records; then "
            "rewind the groups, or they skip that input"
        )
    if result.unreadable:
        names = list_some([f"{OFFSETS_TOPIC}-{index}" for index in result.unreadable])
        yield (
            f"cannot check whether the groups in {names} have committed offsets for discarded records. If they use "
            "transactions, reset their offsets, or they may skip input"
        )
