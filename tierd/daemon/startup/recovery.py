"""Recovery: the one procedure by which own and mirror mode come back from a loss. Event loop thread only.

A lost host, a lost disk, a rollback and a takeover differ only in which local logs are missing or outdated. The flags
of `tierd serve` decide whether a startup may proceed; they select no other procedure. Every startup compares the data
directories, the state directory and the bucket (`tiering/startup/comparison.py`), and applies the resulting repairs.
After a restart or a crash there are none, and no producer is fenced. `log_bounds.py` and `power_failure.py` cover the
last seconds, which the state directory and the bucket do not know.

The *cut* is the last instant of which the bucket has all partitions and group offsets. Lost logs return to it, but a
surviving log keeps its *tail*, the records after the cut. `tiering/startup/comparison.py` applies these rules:

- The logs outrank the transaction coordinator. Its state is not in the bucket, so it may be older or newer than any
  log. A recovery ends all transactions and fences their producers (`broker/transactions/recovery.py`).
- No surviving record is discarded to make partitions and groups agree. Transactions that committed in a tail are
  reported with their groups, until the operator acknowledges them (`kept_tails.py`).
- Running clients continue. An idempotent producer's first batch may skip the sequence numbers of lost batches, and the
  new leader epoch shows consumers where a log was cut. Groups that may be outdated lose their members, who join again.

`tiering/interface/repairs.py` gives each kind of repair its phase and its handler. The phases run in this order:

    COMPARISON    The tierer repairs the bucket, and uploads what only the write-ahead log has. The daemon records the
                  findings (`recovery_journal.py`), because the later phases remove their evidence.
    TOPICS        Deletions come first, since a restored topic may need the name of a deleted one.
    LOGS          Each log begins its leader epoch. Its end and its open transactions are known from here on.
    GROUPS        Offsets are fitted to the log ends. This precedes all markers, which would hide missing records.
    TRANSACTIONS  Markers end the open transactions, before the coordinator loads and could act on outdated state.
    REPORTS       The tails are read last, so that they include the commits that the previous phase has completed.

Clients connect after the last phase. Each step can be repeated, so the next startup continues an interrupted recovery.
If the bucket is unreachable, only the local state is compared at first. Partitions and groups that are known to be
outdated wait for it. Repairs that the bucket adds later make the daemon repeat its startup, unless the table allows
them while it serves.
"""

import asyncio
import logging
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field, replace
from itertools import filterfalse

from tierd.base.errors import TierdError
from tierd.base.files import Disk
from tierd.base.ids import PartitionId, Uuid
from tierd.broker.broker import Broker
from tierd.broker.disaster_recovery import mark_restored
from tierd.broker.partitions.manager import PartitionManager
from tierd.broker.transactions.ports import fence_earlier_ids
from tierd.config.model import Settings
from tierd.config.modes import mode_of
from tierd.config.state_files import ERASURES
from tierd.config.topic_names import OFFSETS_TOPIC
from tierd.daemon import registry_state
from tierd.daemon.erase.journal import EraseJournal
from tierd.daemon.reporting import MetadataBackupClient
from tierd.daemon.startup import metadata_recovery, power_failure
from tierd.daemon.startup.disaster_recovery import DisasterRecovery, create_missing_topics
from tierd.daemon.startup.kept_tails import describe_kept_tails, describe_unknown_outcomes, find_unconfirmed_commits
from tierd.daemon.startup.log_bounds import LogBoundsRecord, OfflineEnds, RuntimeEnds
from tierd.daemon.startup.power_failure import LostDirectoryFiles
from tierd.daemon.startup.promotion import Promotion
from tierd.daemon.startup.recovery_journal import RecoveryJournal
from tierd.daemon.startup.repair_reports import (
    journal_repeated_erasures,
    keep_orphaned_records,
    keep_retired_records,
    list_corrections,
    report_lost_host,
    report_missing_cut,
    report_notes,
    report_repairs,
)
from tierd.daemon.startup.settings_check import check_store
from tierd.daemon.tierer import messages as m
from tierd.daemon.tierer.client import TiererClient
from tierd.remote.format.notices import UnverifiedOffsets
from tierd.remote.format.views import Claim, ClaimState
from tierd.storage.fs.temporary_directories import remove_orphaned_files
from tierd.tiering.interface.options import OpenReport
from tierd.tiering.interface.repairs import HostState, Phase, Repair, RepairKind, apply_repairs, select_repairs
from tierd.tiering.startup.comparison import compare
from tierd.tiering.startup.witnesses import StartKind, StateWitness, describe_data

log = logging.getLogger(__name__)

RECORD_INTERVAL_S = 5.0
_SUSPECTED_LOSSES = (
    RepairKind.CONTINUE_AFTER_LOSS,
    RepairKind.REPORT_LOST_DIRECTORY,
    RepairKind.REPORT_POWER_FAILURE,
    RepairKind.REPORT_ROLLBACK,
    RepairKind.REPORT_KEPT_TAIL,
)


def _suspects_loss(repair: Repair) -> bool:
    """Return whether *repair* doubts where a log has ended. After a cut, that is known."""
    return repair.kind in _SUSPECTED_LOSSES and repair.partition is not None


@dataclass(kw_only=True)
class Recovery:
    """The daemon's part of one startup, with the `RepairHandlers`. Methods raise TierdError or OSError.

    Create it once the partitions are loaded. Pass `describe_host` to the comparison, and its report to `run`.
    """

    settings: Settings
    disk: Disk
    partitions: PartitionManager
    bounds: LogBoundsRecord
    journal: RecoveryJournal
    tierer: TiererClient | None
    lost_host: DisasterRecovery | None
    promotion: Promotion | None
    is_cut: bool = False
    """Whether the logs are those of a Kafka cluster that end at its cut, whose notes describe the result."""
    delete_topic: Callable[[Uuid], None]
    broker: Broker = field(init=False)
    """Set by `run`, once the logs have begun."""
    _report: OpenReport = field(init=False)
    _transactional_ids: dict[int, str] = field(init=False, default_factory=dict)
    """The ids that the coordinator had, by producer id."""

    def __post_init__(self) -> None:
        self._registry = self.partitions.registry
        self._started_ms = self.partitions.clock.now_ms()
        self.local_epoch = max((partition.log.leader_epoch for partition in self.partitions), default=-1)
        self._is_mirror = mode_of(self.settings).mirrors_cluster
        self._is_replacement = self.lost_host is not None or self.promotion is not None
        compares_groups = not (self._is_mirror or self._is_replacement)
        self._groups = metadata_recovery.find_baseline(self.partitions, self.local_epoch) if compares_groups else None
        self._access = metadata_recovery.find_access_baseline(self._registry)
        self._lost_directories = LostDirectoryFiles(self.disk, self.partitions)
        self.journal.add_missing(self._lost_directories.missing)
        self._lost_directories.add_missing(self.journal.missing)
        self._last_epoch = max(self.local_epoch, registry_state.last_epoch(self._registry) or 0)
        first = self.partitions.directories[0]
        holder_id, _ = registry_state.stored_holder(self._registry) or (first.directory_id, 0)
        self._runtime_ends = RuntimeEnds(self.settings.state_dir, holder_id, first.cluster_id)
        self._is_rolled_back = False
        self._exact_ends = {} if self._is_mirror or self._is_replacement else self._read_runtime_ends()
        self.bounds.add_ends(self._exact_ends, self.partitions)

    def _read_runtime_ends(self) -> dict[PartitionId, int]:
        """Return the final ends of the last run that the disks know.

        A later run shows a rollback, but no gap: the bucket may have been put back too, as for a test.
        """
        if (run := self._runtime_ends.read()) is None:
            return {}
        if run.epoch > self._last_epoch:
            self._is_rolled_back = True
            self.journal.require_fencing()
        return run.ends if run.epoch == self._last_epoch else {}

    async def run(self, report: OpenReport, build_broker: Callable[[], Broker]) -> None:
        """Apply the repairs of *report*. Afterwards, `broker` may be started."""
        if self.is_cut:
            report = replace(report, repairs=tuple(filterfalse(_suspects_loss, report.repairs)))
        self._report = report
        self._record_findings()
        await apply_repairs(Phase.TOPICS, report.repairs, self)
        await apply_repairs(Phase.LOGS, report.repairs, self)
        self.broker = build_broker()
        await apply_repairs(Phase.GROUPS, report.repairs, self)
        await apply_repairs(Phase.TRANSACTIONS, report.repairs, self)
        await apply_repairs(Phase.REPORTS, report.repairs, self)
        await self._record_completion()

    # --- the comparison -----------------------------------------------------------------------------------------------
    def describe_host(self, *, is_clean: bool) -> HostState:
        partitions = self.partitions
        return HostState(
            recorded=self.bounds.find_beyond_logs(partitions),
            closed_epoch=self.bounds.closed_epoch,
            exact_ends=tuple(self._exact_ends.keys() - {one.id for one in partitions if one.log.log_end}),
            is_clean=is_clean,
            unidentified=tuple(topic.name for topic in partitions.topics() if topic.read_only),
            missing=tuple(part for part in self.journal.missing if partitions.offline_partitions.get(part) is None),
            stable_ends={one.id: one.log.decided_end for one in partitions if one.log.has_transactions},
            unflushed=power_failure.list_affected_logs(partitions),
            has_inherited_logs=self._is_replacement or self.journal.must_fence,
            has_unreported_loss=bool(self.journal.lost),
            groups=self._groups,
            earlier_groups=metadata_recovery.load_baselines(self._registry),
            awaits_group_reset=bool(metadata_recovery.read_producers(self._registry)),
            access=self._access.baseline,
        )

    def compare_without_bucket(self, host: HostState) -> OpenReport:
        """Return what the tierer would report, for a daemon that has no bucket."""
        data = describe_data((partition.view() for partition in self.partitions), host, self.local_epoch)
        state = StateWitness(recorded=host.recorded, closed_epoch=host.closed_epoch)
        repairs = compare(data, state, None, StartKind(defaults=self.partitions.defaults))
        epoch = registry_state.take_local_epoch(self._registry, self.local_epoch, has_lost_logs=bool(repairs))
        claim = Claim(state=ClaimState.HELD, epoch=epoch)
        return OpenReport(claim=claim, remotes={}, topics=(), repairs=tuple(repairs))

    @property
    def _is_compared(self) -> bool:
        """Whether the repairs are complete. They are not if the bucket was unreachable."""
        return self._report.claim.state is ClaimState.HELD

    def _record_findings(self) -> None:
        """Report the repairs, and store what a later startup could not find out again."""
        repairs = self._report.repairs
        self.journal.add_repairs(repairs, self.partitions)
        is_requested = self.lost_host is not None
        reported = select_repairs(repairs, RepairKind.REPORT_GROUP_CHANGES_LOST) if is_requested else repairs
        if self.is_cut:  # it has removed local logs, and added displaced topics
            reported = [
                item for item in reported if item.kind not in (RepairKind.ADVANCE_LOG, RepairKind.RESTORE_TOPIC)
            ]
        report_repairs(self.partitions.repair_log, reported, self.partitions.clock.now_ms())
        power_failure.clear(self._registry)
        kinds = {repair.kind for repair in repairs}
        if self._is_compared and RepairKind.FENCE_PRODUCERS not in kinds:
            self.bounds.was_final = self.bounds.closed_epoch == self._last_epoch
        if self._groups is not None and (RepairKind.RESTORE_GROUPS in kinds or not self._is_compared):
            baseline = replace(self._groups, is_claimed=self._is_compared)
            metadata_recovery.save_baseline(self._registry, self._report.claim.epoch, baseline)
        if self._groups is not None and not self._is_compared:
            self.journal.add_outdated_shards(self._list_outdated_shards())
        if RepairKind.RESTORE_ACCESS in kinds or not self._is_compared:
            metadata_recovery.save_access_baseline(self._registry, self._access)
        if RepairKind.RESET_TRANSACTIONAL_OFFSETS in kinds:
            metadata_recovery.record_producers(self.partitions, repairs)
        if RepairKind.REPEAT_ERASURE in kinds:
            journal_repeated_erasures(EraseJournal(self.settings.state_dir / ERASURES, self.disk), repairs)

    def _list_outdated_shards(self) -> Iterable[int]:
        """Return partitions of `__consumer_offsets`. An old snapshot may not even have that topic."""
        if not self._is_rolled_back:
            return metadata_recovery.list_outdated_partitions(
                self.partitions, self._report.repairs, self.journal.missing
            )
        topic = self.partitions.topic(OFFSETS_TOPIC)
        return range(self.settings.offsets_topic_partitions if topic is None else topic.row.partitions)

    # --- topics -------------------------------------------------------------------------------------------------------
    async def delete_topics(self, repairs: Sequence[Repair]) -> None:
        keep_orphaned_records(self.partitions, repairs, self.delete_topic)
        await self.partitions.changes.drain()  # the tierer has requested the other deletions, and the later settings

    async def restore_registry(self, repairs: Sequence[Repair]) -> None:
        if self.tierer is None:
            return
        self._record_run()
        backups = MetadataBackupClient(self.tierer)
        if self._access.baseline.epoch is None:
            await metadata_recovery.restore_pending(self._registry, backups, self.settings.access)
        elif repairs:
            note = await metadata_recovery.restore_later(self._registry, backups, self._access)
            report_notes(self.partitions.repair_log, [note] if note else [], self.partitions.clock.now_ms())
        if self._is_compared:
            metadata_recovery.release_access_baseline(self._registry)

    def _record_run(self) -> None:
        """Record this run's epoch. A registry that has missed earlier runs first makes up for them."""
        report = self._report
        last_epoch = registry_state.last_epoch(self._registry)
        was_claimed = report.claimed_ms is not None
        is_replaced = last_epoch is None and (was_claimed or not self._is_compared)
        is_outdated = last_epoch is not None and last_epoch < self.local_epoch
        if is_replaced or is_outdated:
            self._fence_earlier_ids()
        if is_replaced:
            metadata_recovery.mark_pending(self._registry, was_used=was_claimed)
        registry_state.record_epoch(self._registry, report.claim.epoch)
        if self._is_compared:
            registry_state.record_archive_id(self._registry, report.archive_id)

    async def create_topics(self, repairs: Sequence[Repair]) -> None:
        keep_retired_records(self.partitions, repairs)
        if self.tierer is None:
            return
        if self.lost_host is not None:
            await self.lost_host.create_topics(self.partitions, self._report, self.tierer)
            await self.lost_host.configure_access(self.partitions, self.tierer, self.settings.access)
        await create_missing_topics(self.partitions, repairs, self.tierer)
        self._lost_directories.add_missing(self.journal.missing)
        if self.promotion is not None:
            await self.promotion.configure_topics(self.partitions, self.tierer)
            await self.promotion.configure_access(self.partitions, self.tierer, self.settings.access)
        if self.is_cut:  # it has removed the local logs
            mark_restored(self.partitions)
        await check_store(self.partitions, self.tierer)

    # --- logs ---------------------------------------------------------------------------------------------------------
    async def begin_logs(self, repairs: Sequence[Repair]) -> None:
        report = self._report
        self.partitions.may_be_rolled_back = not (self._is_compared or self._is_mirror or self._exact_ends)
        await self.partitions.begin(
            report.claim.epoch,
            report.remotes,
            self.tierer,
            waiting=report.waiting,
            diverged=report.diverged,
            corrections=list_corrections(repairs, self.journal.recovered_ends),
        )
        self.journal.update_recovered_ends(self.partitions)

    async def report_lost_directories(self, repairs: Sequence[Repair]) -> None:
        self._lost_directories.record_ends(repair.part for repair in repairs)
        await self._record_unverified(self._lost_directories.list_unverified())
        self.journal.clear_missing(self.partitions)

    # --- groups -------------------------------------------------------------------------------------------------------
    async def restore_groups(self, repairs: Sequence[Repair]) -> None:
        if self.tierer is not None:
            await self._restore_groups_from_bucket(repairs, self.tierer)
        may_any_log_be_outdated = Repair(RepairKind.CONTINUE_AFTER_LOSS) in self._report.repairs
        if may_any_log_be_outdated:
            await metadata_recovery.remove_members(self.broker)
        if self._is_compared:
            may_all_be_lost = may_any_log_be_outdated and not self._is_mirror
            lost = [one.id for one in self.partitions] if may_all_be_lost else self.journal.lost
            await metadata_recovery.lower_offsets_to_log_ends(self.broker, lost)

    async def _restore_groups_from_bucket(self, repairs: Sequence[Repair], tierer: TiererClient) -> None:
        backups = MetadataBackupClient(tierer)
        if outdated := select_repairs(repairs, RepairKind.RESTORE_GROUPS):
            self.journal.add_groups(await metadata_recovery.restore_later_groups(self.broker, backups, outdated))
        await metadata_recovery.reset_offsets(self.broker, backups)
        if self.promotion is not None:
            await self.promotion.restore_groups(self.broker, tierer)
        if self.lost_host is not None:
            await self.lost_host.restore_groups(self.broker, tierer)
            if not (self.lost_host.is_mirror or self.is_cut):  # a mirror fetches the later records again
                report_lost_host(self.partitions, self._report)
            self.lost_host.complete(self.partitions)

    # --- transactions -------------------------------------------------------------------------------------------------
    async def end_transactions(self, repairs: Sequence[Repair]) -> None:
        if self._is_mirror:  # it fetches the source's markers
            return
        transactions = self.broker.components.transaction_recovery
        unfenced: Iterable[int] = self.journal.unfenced
        if repairs:
            self._fence_earlier_ids()
            unfenced = transactions.list_state_partitions()
        result = await transactions.remove_transactional_ids(unfenced, self._list_replaced_logs())
        self._transactional_ids = result.transactional_ids
        if repairs:
            await self._complete_unconfirmed_commits()
            with_unknown_end = {end.part for end in self._lost_directories.list_unverified()}
            await self._record_unverified(describe_unknown_outcomes(self.partitions, self.journal, with_unknown_end))
        await transactions.abort_orphaned()
        self.journal.record_fenced(result.unavailable)

    async def _complete_unconfirmed_commits(self) -> None:
        """Each becomes a tail, because its group may have returned to the cut."""
        report = self._report
        if report.last_cut is None or report.diverged:
            return
        tails = select_repairs(report.repairs, RepairKind.REPORT_KEPT_TAIL)
        commits = await find_unconfirmed_commits(self.partitions, self.journal.lost, tails, report.last_cut)
        for partition, producer in commits:
            self.journal.add_tails([(partition.id, (partition.log.log_end, partition.log.log_end))])
            await self.broker.components.transaction_recovery.end_open(partition, producer, commit=True)

    def _fence_earlier_ids(self) -> None:
        last_start_ms = max(self._started_ms, self._report.claimed_ms or 0)
        fence_earlier_ids(self._registry, last_start_ms, self._report.claim.epoch, self.partitions.largest_producer_id)

    def _list_replaced_logs(self) -> set[PartitionId]:
        """Return the lost logs whose records no longer count: the bucket has supplied their state, or is going to."""
        restored = select_repairs(self._report.repairs, RepairKind.RESTORE_GROUPS)
        with_restored_groups = {repair.part for repair in restored if repair.partition is not None}
        return self.journal.lost & (with_restored_groups | self.partitions.waiting)

    # --- reports ------------------------------------------------------------------------------------------------------
    async def report_kept_tails(self, repairs: Sequence[Repair]) -> None:
        """The journal has the *repairs*, and the tails from the times when a disk went offline."""
        has_one_history = self._report.has_cut and not self._report.diverged
        names = self._transactional_ids
        tails = await describe_kept_tails(self.broker, self.journal, names, has_one_history=has_one_history)
        await self._record_unverified(tails)
        lost = self.journal.lost
        if self._is_compared and not self._is_mirror and not self._is_in_cut(lost):
            report_missing_cut(self.partitions, [one for one in self.partitions if one.restored or one.id in lost])

    def _is_in_cut(self, lost: set[PartitionId]) -> bool:
        """Return whether the bucket has a cut that includes the *lost* logs, or all logs of a lost host."""
        report = self._report
        if self.is_cut:
            return True
        if self.lost_host is not None:
            return report.has_cut and not report.backlogged and not report.had_offline_logs
        return report.has_cut and lost.isdisjoint(report.backlogged)

    async def _record_unverified(self, ranges: Sequence[UnverifiedOffsets]) -> None:
        if ranges and self.tierer is not None:
            await self.tierer.call_while_responsive(m.record_unverified(tuple(ranges)))

    async def _store_findings(self) -> bool:
        """Return whether the bucket has all reports."""
        is_stored = self.tierer is None or await self.tierer.call_while_responsive(m.store_findings())
        if is_stored:
            self._lost_directories.clear()
        return is_stored

    async def _record_completion(self) -> None:
        await self._store_findings()
        self.bounds.try_save(self.bounds.capture(self.partitions))  # a discarded log may end below its recorded end
        if self._is_compared:
            self.journal.clear_loss(self.partitions)
        metadata_recovery.withhold_groups(self.broker, self.journal.outdated_shards)
        if self.promotion is not None:
            await self.promotion.complete(self.broker)
        if not self._is_mirror:
            self._begin_runtime_ends()
            if (wal := self.broker.components.wal) is not None:
                wal.listeners.append(OfflineEnds(self.bounds, self.partitions))
        self._report = replace(self._report, remotes={}, topics=(), repairs=(), last_cut=None)  # frees their memory

    def _begin_runtime_ends(self) -> None:
        """Offline logs and those that have not begun keep the ends of the last run."""
        partitions = self.partitions
        ends = {part: end for part, end in self._exact_ends.items() if partitions.exists(part)}
        ends |= {one.id: one.log.log_end for one in partitions if one.id not in partitions.waiting}
        self._runtime_ends.begin(partitions.epoch, ends)
        self.broker.housekeeping.on_append = self._runtime_ends.update

    # --- while the daemon serves --------------------------------------------------------------------------------------
    def report_later(self, repairs: Sequence[Repair]) -> None:
        """Report in the background what the tierer has repaired after a pending claim."""
        partitions = self.partitions

        async def report() -> None:
            async with partitions.changes.lock:
                now_ms = partitions.clock.now_ms()
                await partitions.changes.in_thread(report_repairs, partitions.repair_log, repairs, now_ms)

        partitions.changes.submit("recording repairs", report())

    def record_tails(self) -> None:
        """Call this when a disk fails. Later cuts continue without it, so they do not show what it may lose."""
        tracker = self.broker.components.marker_tracker
        try:
            self.journal.add_tails(() if tracker is None else tracker.list_tails())
        except (TierdError, OSError) as error:
            log.error("cannot record the transactions that the failed disk may have lost: %s", error)

    async def maintain_records(self) -> None:
        """Keep the recorded log bounds current, and finish what needs the claim. Cancel it to stop."""
        await asyncio.to_thread(remove_orphaned_files, self.partitions.clock.now_ms())
        is_finished = False
        while True:
            await asyncio.sleep(RECORD_INTERVAL_S)
            if (current := await self.bounds.capture_yielding(self.partitions)) != self.bounds.bounds:
                self._runtime_ends.follow_partitions(self.partitions)
                await asyncio.to_thread(self.bounds.try_save, current)
            is_held = self.tierer is not None and self.tierer.claim.state is ClaimState.HELD
            if is_held and not is_finished:
                is_finished = await self._try_finish()

    async def record_shutdown(self) -> None:
        """Call this after the broker and the tierer have stopped."""
        self._runtime_ends.follow_partitions(self.partitions)
        await self.bounds.save_final(self.partitions)

    async def _try_finish(self) -> bool:
        """Delete the records that were kept until the bucket has this run's state. Return False to be called again."""
        try:
            await metadata_recovery.lower_offsets_to_log_ends(self.broker, self.journal.lost)
            self.journal.clear_loss(self.partitions)
            metadata_recovery.withhold_groups(self.broker, frozenset())
            await asyncio.to_thread(metadata_recovery.release_access_baseline, self._registry)
            is_reported = not self._lost_directories.list_unverified() or await self._store_findings()
            return await metadata_recovery.release_baseline(self.broker) and is_reported
        except (TierdError, OSError) as error:
            log.warning("cannot record that the startup is complete, will retry: %s", error)
            return False
