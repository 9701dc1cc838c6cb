"""Describes the repairs of a startup, and prepares the deletions that it repeats on an outdated host."""

import logging
from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import replace

from tierd.base.clock import format_utc
from tierd.base.ids import PartitionId, Uuid
from tierd.base.text import counted, format_topic_command, list_some
from tierd.broker.partitions.log_startup import LogCorrection
from tierd.broker.partitions.manager import PartitionManager
from tierd.broker.partitions.partition import Partition
from tierd.broker.partitions.registry import Registry, TopicRow
from tierd.broker.partitions.repair_log import DELETED_TOPIC, RepairLog, RepairNote, ReportedLoss
from tierd.daemon.erase.journal import EraseJournal
from tierd.mirror.saved_state import SavedState
from tierd.storage.format.file_names import log_file
from tierd.storage.log.log import Log
from tierd.storage.log.remote_seed import quarantine_from
from tierd.storage.logdir.log_directory import LogDirectory
from tierd.storage.view import PartitionView
from tierd.tiering.erase.plan import ErasedPartition, Erasure
from tierd.tiering.interface.options import OpenReport
from tierd.tiering.interface.repairs import Repair, RepairKind, select_repairs

log = logging.getLogger(__name__)

# --- Describes the repairs of a startup for the log and for `tierd status`.
_MAX_NAMES = 3
_NOTES = {
    RepairKind.TAKE_SETTINGS: "the registry was outdated: restored the settings of {}",
    RepairKind.REWRITE_TOPIC_FILE: "rewrote the missing or outdated topic file of {}",
    RepairKind.DELETE_TOPIC: "this host was outdated: repeated the deletion of {}",
    RepairKind.RETIRE_TOPIC: "removed the local copy of an ended history of {}, which stays in the bucket",
    RepairKind.KEEP_RETIRED_RECORDS: (
        "found no intact remote copy of records in an ended history of {}: the disk's copy is in set-aside/"
    ),
    RepairKind.RESTORE_TOPIC: "this host was outdated: restored {} from the bucket",
    RepairKind.RESTORE_PARTITIONS: "this host was outdated: restored partitions of {} from the bucket",
    RepairKind.ADVANCE_LOG: "the disk was behind the bucket in {}: the uploaded records are read from there",
    RepairKind.DISCARD_LOG: (
        "the local log of {} may differ from the bucket's: moved what the bucket lacks to set-aside/. A group that "
        "had read it may skip records unless you reset it to the first divergent offset, which this startup has logged"
    ),
    RepairKind.REFETCH_OFFSETS: "the disk had lost records of {}: they are fetched again if the source has them",
    RepairKind.RAISE_LOG_START: "the data directory was outdated: repeated the deletion of records in {}",
    RepairKind.REPEAT_ERASURE: "the data directory was outdated: repeated the erasure of records in {}",
    RepairKind.REWRITE_HEAD: "rewrote the head of {}, which had offsets that tierd did not write",
    RepairKind.REWRITE_OBJECT: "rewrote the missing or corrupt object {}",
    RepairKind.LOWER_LOG_START: "restored the log start offset of {}, which was altered in its checkpoint",
    RepairKind.REPORT_LOST_DIRECTORY: (
        "the directory of {} was missing: its last records may be lost, and their offsets reused"
    ),
    RepairKind.REPORT_POWER_FAILURE: (
        "the host restarted without a clean shutdown of tierd, as after a power failure: the last records of {} may be "
        "lost, and their offsets reused, because of tierd.acks.durability=cache, or a missing or damaged commit journal"
    ),
    RepairKind.REPORT_ROLLBACK: (
        "this host was rolled back: the bucket shows a later run, so the last records of {} may be lost, and their "
        "offsets reused"
    ),
    RepairKind.REPORT_RECENT_STATE_LOST: "the disk has lost the latest changes in {}; only backed up offsets return",
    RepairKind.REPORT_GROUP_CHANGES_LOST: (
        "a missing or corrupt object of the write-ahead log may have had changes of {}, so consumer groups may "
        "process records twice, even with transactions"
    ),
}
"""A gap is reported by its log, and the restore of a backup by what it changes."""


def report_repairs(repair_log: RepairLog, repairs: Sequence[Repair], now_ms: int) -> None:
    """Log and durably record *repairs*. Call this first, because applying them removes the evidence."""
    notes = []
    for kind, text in _NOTES.items():
        if selected := select_repairs(repairs, kind):
            note = text.format(_list_names(selected))
            log.warning("%s", note, extra={"repair": kind.name.lower()})
            notes.append(RepairNote(now_ms, note))
    for repair in select_repairs(repairs, RepairKind.DISCARD_LOG):
        fields = {"partition": f"{repair.topic}-{repair.partition}", "offset": repair.start}
        log.warning("the bucket's records replace the local ones from the first divergent offset", extra=fields)
    losses = [_to_loss(repair, why) for repair in repairs if (why := _describe_loss(repair)) is not None]
    for loss in losses:
        log.error("%s", loss.why, extra={"partition": f"{loss.topic}-{loss.partition}"})
    repair_log.add(notes, losses)


def report_notes(repair_log: RepairLog, notes: Sequence[str], now_ms: int) -> None:
    for note in notes:
        log.warning("%s", note)
    repair_log.add([RepairNote(now_ms, note) for note in notes])


def report_missing_cut(partitions: PartitionManager, recovered: Iterable[Partition]) -> None:
    """Report that the *recovered* logs end at different times, if they have transactions."""
    if names := sorted(str(one) for one in recovered if not one.internal and one.log.has_transactions):
        note = (
            f"recovered {list_some(names)} to different times, because the write-ahead log was off or had left out "
            "partitions: the last transactions may be incomplete, and their groups may skip or repeat input"
        )
        report_notes(partitions.repair_log, [note], partitions.clock.now_ms())


def report_lost_host(partitions: PartitionManager, report: OpenReport) -> None:
    """Report to which time `--recover` has returned the logs of own mode, and which topics may have had more.

    The bucket cannot show whether there were later records. Even a host that had shut down with everything uploaded may
    have started again without the bucket, and accepted writes.
    """
    logs = [one for one in partitions if not one.internal]
    if not logs:
        return
    archived = [one for one in logs if one.tiered]
    note = "recovered from the bucket"
    if report.wal_end_ms is not None:
        note += f": the logs returned to {format_utc(report.wal_end_ms)}, the time of the last WAL object"
        archived = [one for one in archived if not one.log.settings.waits_for_bucket]
    elif archived:
        note += f": each log returned to the end of its last uploaded segment{_describe_ends(archived, report)}"
    if archived:
        note += (
            f". Later records of {_list_topics(archived)}, if there were any, are lost unless they were uploaded, and "
            "their offsets are assigned again"
        )
    if local := [one for one in logs if not one.tiered]:
        note += f". Any records of {_list_topics(local)} that were written without remote storage are lost"
    report_notes(partitions.repair_log, [note], partitions.clock.now_ms())


def _describe_ends(logs: Sequence[Partition], report: OpenReport) -> str:
    times_ms = [report.last_appends_ms[one.id] for one in logs if one.id in report.last_appends_ms]
    text = ""
    if times_ms:
        first, last = format_utc(min(times_ms)), format_utc(max(times_ms))
        text = f", at {first}" if first == last else f", between {first} and {last}"
    if without_segment := len(logs) - len(times_ms):
        text += f" ({counted(without_segment, 'partition')} had none)"
    return text


def _list_topics(logs: Iterable[Partition]) -> str:
    return list_some(sorted({one.name.topic for one in logs}), _MAX_NAMES)


def _list_names(repairs: Sequence[Repair]) -> str:
    unique = {f"{one.topic}" if one.partition is None else f"{one.topic}-{one.partition}" for one in repairs}
    names = sorted(unique, key=lambda name: (name.startswith("__"), name))  # the users' topics first
    shown = ", ".join(names[:_MAX_NAMES])
    return shown if len(names) <= _MAX_NAMES else f"{shown} and {counted(len(names) - _MAX_NAMES, 'other')}"


def _describe_loss(repair: Repair) -> str | None:
    offsets = f"offsets {repair.start} to {repair.stop - 1}"
    if repair.kind is RepairKind.REPORT_REUSED_OFFSETS:
        return (
            f"{offsets} were assigned twice, because an outdated host started without the bucket; local records "
            "that differ from the bucket's are in set-aside/"
        )
    if repair.kind is RepairKind.REPORT_HIDDEN_TOPIC and repair.state is not None:
        return (
            f"{offsets} are assigned again, because an outdated host created the topic without the bucket; read the "
            f"earlier records with {format_topic_command('cat', f'{repair.topic}.{repair.state.topic_id}')}"
        )
    if repair.kind is RepairKind.KEEP_ORPHANED_RECORDS:
        return (
            f"{offsets} were written to a topic that had been deleted, because an outdated host started without the "
            "bucket; they are in set-aside/"
        )
    if repair.kind is RepairKind.REPORT_GROUPS_LOST:
        return f"{offsets} are lost and have no backup, so consumer groups have lost committed offsets"
    return None


def _to_loss(repair: Repair, why: str) -> ReportedLoss:
    assert repair.topic is not None
    topic_id = DELETED_TOPIC if repair.kind is RepairKind.KEEP_ORPHANED_RECORDS else str(repair.topic_id)
    return ReportedLoss(repair.topic, topic_id, repair.part.partition, repair.start, repair.stop, why)


# --- Converts the repairs of logs into the corrections with which the logs begin. No I/O.
def list_corrections(
    repairs: Iterable[Repair], recovered_ends: Mapping[PartitionId, int]
) -> dict[PartitionId, LogCorrection]:
    """Return how *repairs* change the logs. A log that is behind the bucket needs no correction to follow it."""
    changes: dict[RepairKind, Callable[[LogCorrection, Repair], LogCorrection]] = {
        RepairKind.RAISE_LOG_START: lambda old, repair: replace(old, start=repair.stop),
        RepairKind.REPEAT_ERASURE: lambda old, repair: replace(old, erased_end=repair.start),
        RepairKind.SKIP_OFFSETS: lambda old, repair: replace(old, assigned_end=repair.stop),
        RepairKind.REFETCH_OFFSETS: lambda old, repair: replace(old, fetched_end=repair.stop),
    }
    corrections = {part: LogCorrection(recovered_end=end) for part, end in recovered_ends.items()}
    for repair in repairs:
        if (change := changes.get(repair.kind)) is not None:
            corrections[repair.part] = change(corrections.get(repair.part, LogCorrection()), repair)
    return corrections


# --- Prepares the deletions that a startup repeats on an outdated host. Blocking. Raises DiskFull or OSError.
def keep_orphaned_records(
    partitions: PartitionManager, repairs: Iterable[Repair], delete_topic: Callable[[Uuid], None]
) -> None:
    """Quarantine the records that were appended to topics after their deletion, and then delete those topics."""
    topic_ids = set()
    for repair in repairs:
        if repair.kind is RepairKind.KEEP_ORPHANED_RECORDS and (partition := partitions.by_id(repair.part)):
            _quarantine_from(partitions, partition.log, repair.start)
            topic_ids.add(repair.part.topic_id)
    for topic_id in sorted(topic_ids):
        delete_topic(topic_id)


def keep_retired_records(partitions: PartitionManager, repairs: Iterable[Repair]) -> None:
    """Quarantine the records of retired topics that the bucket lacks. Call this before those topics are removed."""
    for repair in select_repairs(repairs, RepairKind.KEEP_RETIRED_RECORDS):
        if (partition := partitions.by_id(repair.part)) is not None:
            _quarantine_from(partitions, partition.log, repair.start)


def _quarantine_from(partitions: PartitionManager, local_log: Log, offset: int) -> None:
    directory = partitions.data_dirs.of(local_log).directory
    assert directory is not None
    quarantine_batches(directory, local_log, offset)


def quarantine_batches(directory: LogDirectory, local_log: Log, offset: int) -> None:
    """Copy the batches from *offset* on. Earlier ones may have been deleted on request, or erased."""
    for segment in filter(None, (*local_log.closed(), local_log.active_view())):
        if segment.next_base > offset:
            path = local_log.directory / log_file(segment.base)
            quarantine_from(directory.set_aside, local_log.name, path, segment.size_bytes, offset)


def journal_repeated_erasures(journal: EraseJournal, repairs: Iterable[Repair]) -> None:
    """Have the daemon complete the erasures whose records are back, unless the journal still has them."""
    pending = {erasure.topic for erasure in journal.pending}
    by_topic: dict[tuple[str, Uuid], list[ErasedPartition]] = defaultdict(list)
    for repair in repairs:
        if repair.kind is RepairKind.REPEAT_ERASURE and repair.topic is not None and repair.topic not in pending:
            part = repair.part
            erased = ErasedPartition(topic_id=part.topic_id, partition=part.partition, stop=repair.stop)
            by_topic[repair.topic, part.topic_id].append(erased)
    erasures = [
        Erasure(topic=topic, topic_id=topic_id, before_ms=None, requested_ms=0, partitions=tuple(partitions))
        for (topic, topic_id), partitions in by_topic.items()
    ]
    if erasures:
        journal.add(*erasures)


def delete_replaced_topics(
    registry: Registry,
    directories: Sequence[LogDirectory],
    find_deletion: Callable[[str, Uuid], int | None],
    is_retired: Callable[[str, Uuid], bool],
    find_sole_copies: Callable[[Sequence[PartitionView]], Sequence[Repair]],
    now_ms: int,
) -> None:
    """Where a name has several ids in the registry and the directories, mark those with a tombstone as deleted, and
    remove those that a mirror has retired.

    *find_deletion* returns the time in a topic's tombstone. *find_sole_copies* returns what to quarantine of a retired
    topic's logs. Blocking; any thread.
    """
    rows = {row.id: row for row in registry.topics()}
    deleted = {row.id for row in registry.deleted()}
    ids = {row.name: {row.id} for row in rows.values()}
    for directory in directories:
        for name, local_log in directory.logs.items():
            ids.setdefault(name.topic, set()).add(local_log.topic_id)
    repairs: list[Repair] = []
    for topic, candidates in ids.items():
        for topic_id in sorted(candidates - deleted) if len(candidates - deleted) > 1 else ():
            if (deleted_ms := find_deletion(topic, topic_id)) is None:
                if topic_id in SavedState(registry).retired - rows.keys() or is_retired(topic, topic_id):
                    repairs += _remove_retired(registry, directories, topic_id, find_sole_copies)
                    repairs.append(Repair(RepairKind.RETIRE_TOPIC, topic, topic_id))
                continue
            if topic_id in rows:
                registry.mark_deleted(topic_id, deleted_ms)
            else:
                registry.add(TopicRow(id=topic_id, name=topic, partitions=1, created_ms=0, deleted_ms=deleted_ms))
            repairs.append(Repair(RepairKind.DELETE_TOPIC, f"an earlier topic {topic}", topic_id))
    report_repairs(RepairLog(registry), repairs, now_ms)


def _remove_retired(
    registry: Registry,
    directories: Sequence[LogDirectory],
    topic_id: Uuid,
    find_sole_copies: Callable[[Sequence[PartitionView]], Sequence[Repair]],
) -> list[Repair]:
    """Remove the topic and its logs. Return the repairs that have quarantined records."""
    kept: list[Repair] = []
    for directory in directories:
        logs = {name.partition: found for name, found in directory.logs.items() if found.topic_id == topic_id}
        if not logs:
            continue
        for repair in find_sole_copies([local_log.view() for local_log in logs.values()]):
            quarantine_batches(directory, logs[repair.part.partition], repair.start)
            kept.append(repair)
        for local_log in logs.values():
            directory.remove(local_log.name)
    registry.remove(topic_id)
    return kept
