"""Prepares the deletions that a startup repeats on an outdated host. Blocking. Raises DiskFull or OSError."""

from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence

from tierd.base.ids import Uuid
from tierd.broker.partitions.manager import PartitionManager
from tierd.broker.partitions.registry import Registry, TopicRow
from tierd.broker.partitions.repair_log import RepairLog
from tierd.daemon.erase_journal import EraseJournal
from tierd.daemon.startup.repair_reports import report_repairs
from tierd.mirror.saved_state import SavedState
from tierd.storage.format.file_names import log_file
from tierd.storage.log.log import Log
from tierd.storage.log.remote_seed import quarantine_from
from tierd.storage.logdir.log_directory import LogDirectory
from tierd.storage.view import PartitionView
from tierd.tiering.model.erasure import ErasedPartition, Erasure
from tierd.tiering.model.repairs import Repair, RepairKind, select_repairs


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
