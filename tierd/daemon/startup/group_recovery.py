"""Restores consumer group offsets from the bucket if `__consumer_offsets` is older than its newest backup."""

import asyncio
import json
import logging
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import asdict
from typing import Any

from tierd.base.clock import format_utc
from tierd.base.ids import PartitionId
from tierd.base.text import counted, list_some, printable
from tierd.broker.broker import Broker
from tierd.broker.disaster_recovery import lower_group_offsets, merge_groups
from tierd.broker.groups.errors import CoordinatorNotAvailable
from tierd.broker.groups.offset_backup import OffsetBackup
from tierd.broker.partitions.manager import PartitionManager
from tierd.broker.partitions.registry import Registry
from tierd.config.topic_names import OFFSETS_TOPIC
from tierd.daemon.metadata_backups import MetadataBackupClient
from tierd.daemon.registry_state import last_epoch
from tierd.daemon.startup.repair_reports import report_notes
from tierd.storage.log.log import Log
from tierd.tiering.model.host_state import GroupBaseline
from tierd.tiering.model.repairs import Repair, RepairKind, select_repairs

log = logging.getLogger(__name__)

_KEY = "groups.baseline"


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
    if not (text := registry.get(_KEY)):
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
    registry.put(_KEY, json.dumps({"runs": {epoch: asdict(saved) for epoch, saved in runs.items()}}))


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
    if not await asyncio.to_thread(registry.get, _KEY):
        return True
    for export in broker.components.exports:
        if isinstance(export, OffsetBackup) and await export.step() is not None:
            return False
    await asyncio.to_thread(registry.put, _KEY, "")
    return True
