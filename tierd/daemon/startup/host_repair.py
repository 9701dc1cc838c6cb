"""The daemon's part of the comparison at startup (`tiering.startup.comparison`): supplies its inputs, applies its
repairs, and keeps the records that the next startup compares. Event loop thread only, unless noted."""

import asyncio
import logging
from collections.abc import Callable, Iterable, Sequence
from dataclasses import replace
from functools import partial

from tierd.base.errors import DiskFull
from tierd.base.ids import PartitionId, Uuid
from tierd.broker.broker import Broker
from tierd.broker.partitions.log_startup import LogCorrection
from tierd.broker.partitions.manager import PartitionManager
from tierd.broker.partitions.registry import INHERITED, Registry, TopicRow
from tierd.broker.partitions.repair_log import RepairLog
from tierd.config.authorization import AccessSettings
from tierd.config.topic_names import OFFSETS_TOPIC
from tierd.daemon.metadata_backups import MetadataBackupClient
from tierd.daemon.startup import acl_recovery, discarded_transactions, group_recovery
from tierd.daemon.startup.log_bounds import LogBoundsRecord
from tierd.daemon.startup.repair_reports import report_notes, report_repairs
from tierd.mirror.saved_state import SavedState
from tierd.remote.status.views import ClaimState
from tierd.storage.logdir.log_directory import LogDirectory
from tierd.tiering.model.host_state import HostState, LogBounds
from tierd.tiering.model.options import OpenReport
from tierd.tiering.model.repairs import Repair, RepairKind, select_repairs
from tierd.tiering.startup.comparison import compare
from tierd.tiering.startup.witnesses import DataWitness, LocalLog, StartKind, StateWitness

log = logging.getLogger(__name__)

RECORD_INTERVAL_S = 5.0


class HostRepair:
    """Create it once the partitions are loaded, and before the run's epoch is recorded.

    Methods raise TierdError or OSError. Each step can be repeated after a crash.
    """

    def __init__(
        self, partitions: PartitionManager, bounds: LogBoundsRecord, local_epoch: int, *, has_groups: bool
    ) -> None:
        """*has_groups* is False if the bucket's group files are not compared."""
        self._partitions = partitions
        self._registry = partitions.registry
        self._bounds = bounds
        self._groups = group_recovery.find_baseline(partitions, local_epoch) if has_groups else None
        self._access = acl_recovery.find_baseline(self._registry)

    def describe_host(self, *, is_clean: bool) -> HostState:
        return HostState(
            recorded=self._bounds.find_beyond_logs(self._partitions),
            is_clean=is_clean,
            unidentified=tuple(topic.name for topic in self._partitions.topics() if topic.read_only),
            groups=self._groups,
            awaits_group_reset=bool(discarded_transactions.read_producers(self._registry)),
            access=self._access.baseline,
        )

    def compare_without_bucket(self) -> dict[PartitionId, LogCorrection]:
        """For a daemon that has no bucket: compare, report, and return the corrections."""
        partitions = self._partitions
        recorded = self._bounds.find_beyond_logs(partitions)
        logs = {
            one.id: LocalLog(one.name.topic, LogBounds(one.log.log_start, one.log.log_end), one.log.reserved_end)
            for one in partitions
            if one.id in recorded
        }
        start = StartKind(defaults=partitions.defaults)
        repairs = compare(DataWitness(logs=logs), StateWitness(recorded=recorded), None, start)
        report_repairs(partitions.repair_log, repairs, partitions.clock.now_ms())
        self._note_lost_transactions(repairs)
        return list_corrections(repairs)

    def record_findings(self, report: OpenReport, *, is_expected: bool) -> None:
        """Report the repairs unless a recovery has asked for them, and keep what a later startup must compare."""
        losses = select_repairs(report.repairs, RepairKind.REPORT_GROUP_CHANGES_LOST)
        reported = losses if is_expected else report.repairs
        report_repairs(self._partitions.repair_log, reported, self._partitions.clock.now_ms())
        self._note_lost_transactions(report.repairs)
        is_compared = report.claim.state is ClaimState.HELD
        if self._groups is not None and (not is_compared or select_repairs(report.repairs, RepairKind.RESTORE_GROUPS)):
            group_recovery.save_baseline(self._registry, self._groups)
        if select_repairs(report.repairs, RepairKind.RESET_TRANSACTIONAL_OFFSETS):
            discarded_transactions.record_producers(self._partitions, report.repairs)
        if not is_compared or select_repairs(report.repairs, RepairKind.RESTORE_ACCESS):
            acl_recovery.save_baseline(self._registry, self._access)

    def _note_lost_transactions(self, repairs: Iterable[Repair]) -> None:
        """Have the open transactions aborted that the coordinator no longer knows. Nothing else would end them."""
        lost = select_repairs(repairs, RepairKind.REPORT_RECENT_STATE_LOST)
        if any(repair.topic != OFFSETS_TOPIC for repair in lost):
            self._registry.put(INHERITED, "lost coordinator state")

    def report_later(self, repairs: Sequence[Repair]) -> None:
        """Report in the background what was repaired while the broker serves."""
        partitions = self._partitions

        async def report() -> None:
            async with partitions.changes.lock:
                now_ms = partitions.clock.now_ms()
                await partitions.changes.in_thread(report_repairs, partitions.repair_log, repairs, now_ms)

        partitions.changes.submit("recording repairs", report())

    async def restore_access(self, report: OpenReport, backups: MetadataBackupClient, settings: AccessSettings) -> None:
        if self._access.baseline.epoch is None:
            await acl_recovery.restore_pending(self._registry, backups, settings)
        elif select_repairs(report.repairs, RepairKind.RESTORE_ACCESS):
            note = await acl_recovery.restore_later(self._registry, backups, self._access)
            report_notes(self._partitions.repair_log, [note] if note else [], self._partitions.clock.now_ms())
        if report.claim.state is ClaimState.HELD:
            acl_recovery.release_baseline(self._registry)

    async def restore_groups(self, report: OpenReport, backups: MetadataBackupClient, broker: Broker) -> None:
        if repairs := select_repairs(report.repairs, RepairKind.RESTORE_GROUPS):
            await group_recovery.restore_later_groups(broker, backups, repairs)
        await discarded_transactions.reset_offsets(broker, backups)

    def record_bounds(self) -> None:
        """Call this once the logs have begun. A discarded log may now end below its recorded end."""
        _try_save(partial(self._bounds.save, self._bounds.capture(self._partitions)))


def list_corrections(repairs: Iterable[Repair]) -> dict[PartitionId, LogCorrection]:
    """Return how *repairs* change the logs. A log that is behind the bucket needs no correction to follow it."""
    changes: dict[RepairKind, Callable[[LogCorrection, Repair], LogCorrection]] = {
        RepairKind.RAISE_LOG_START: lambda old, repair: replace(old, start=repair.stop),
        RepairKind.REPEAT_ERASURE: lambda old, repair: replace(old, erased_end=repair.start),
        RepairKind.SKIP_OFFSETS: lambda old, repair: replace(old, assigned_end=repair.stop),
        RepairKind.REFETCH_OFFSETS: lambda old, repair: replace(old, fetched_end=repair.stop),
    }
    corrections: dict[PartitionId, LogCorrection] = {}
    for repair in repairs:
        if (change := changes.get(repair.kind)) is not None:
            corrections[repair.part] = change(corrections.get(repair.part, LogCorrection()), repair)
    return corrections


def delete_replaced_topics(
    registry: Registry,
    directories: Sequence[LogDirectory],
    find_deletion: Callable[[str, Uuid], int | None],
    is_retired: Callable[[str, Uuid], bool],
    now_ms: int,
) -> None:
    """Where a name has several ids in the registry and the directories, mark those with a tombstone as deleted, and
    remove those that a mirror has retired.

    *find_deletion* returns the time in a topic's tombstone. Blocking; any thread.
    """
    rows = {row.id: row for row in registry.topics()}
    deleted = {row.id for row in registry.deleted()}
    ids = {row.name: {row.id} for row in rows.values()}
    for directory in directories:
        for name, local_log in directory.logs.items():
            ids.setdefault(name.topic, set()).add(local_log.topic_id)
    repairs = []
    for topic, candidates in ids.items():
        for topic_id in sorted(candidates - deleted) if len(candidates - deleted) > 1 else ():
            if (deleted_ms := find_deletion(topic, topic_id)) is None:
                if topic_id in SavedState(registry).retired - rows.keys() or is_retired(topic, topic_id):
                    _remove_retired(registry, directories, topic_id)
                    repairs.append(Repair(RepairKind.RETIRE_TOPIC, topic, topic_id))
                continue
            if topic_id in rows:
                registry.mark_deleted(topic_id, deleted_ms)
            else:
                registry.add(TopicRow(id=topic_id, name=topic, partitions=1, created_ms=0, deleted_ms=deleted_ms))
            repairs.append(Repair(RepairKind.DELETE_TOPIC, f"an earlier topic {topic}", topic_id))
    report_repairs(RepairLog(registry), repairs, now_ms)


def _remove_retired(registry: Registry, directories: Sequence[LogDirectory], topic_id: Uuid) -> None:
    for directory in directories:
        for name in [name for name, local_log in directory.logs.items() if local_log.topic_id == topic_id]:
            directory.remove(name)
    registry.remove(topic_id)


async def maintain_records(broker: Broker, bounds: LogBoundsRecord) -> None:
    """Keep the recorded log bounds current, and release the baselines once the claim is held. Cancel it to stop."""
    has_baselines = broker.tier is not None
    while True:
        await asyncio.sleep(RECORD_INTERVAL_S)
        if (current := bounds.capture(broker.partitions)) != bounds.bounds:
            await asyncio.to_thread(_try_save, partial(bounds.save, current))
        if has_baselines and broker.tier is not None and broker.tier.claim.state is ClaimState.HELD:
            try:
                await asyncio.to_thread(acl_recovery.release_baseline, broker.partitions.registry)
                has_baselines = not await group_recovery.release_baseline(broker)
            except (DiskFull, OSError) as error:
                log.warning("cannot record that the bucket has the consumer groups, will retry: %s", error)


async def save_final_bounds(partitions: PartitionManager, bounds: LogBoundsRecord) -> None:
    """Call this after the broker and the tierer have stopped."""
    offline = [part for part, _ in partitions.offline_partitions]
    save = partial(bounds.save_final, bounds.capture(partitions), offline, partitions.epoch)
    await asyncio.to_thread(_try_save, save)


def _try_save(save: Callable[[], None]) -> None:
    """A full state disk must not stop the daemon. The record then stays behind, which raises no alarm."""
    try:
        save()
    except (DiskFull, OSError) as error:
        log.debug("cannot record the log end offsets in the registry: %s", error)
