"""Disaster recovery: recreates topics and restores group offsets from the bucket after the disks were lost.

Topics are created empty, and `PartitionManager.begin` then advances them to their remote end offsets. Every step is
idempotent, so an interrupted startup can be repeated. Event loop thread only.
"""

import asyncio
import logging
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import NamedTuple

from tierd.base.ids import PartitionId
from tierd.broker.common.ports import partition_of
from tierd.broker.groups.coordinator import GroupCoordinator
from tierd.broker.groups.offset_backup import BackupMerge, RestoreCounts, TransactionalReset, lower_offsets, restore
from tierd.broker.partitions.data_dirs import NO_DIRECTORY
from tierd.broker.partitions.log_startup import flush_log
from tierd.broker.partitions.manager import PartitionManager, Topic
from tierd.broker.partitions.partition import Partition
from tierd.broker.partitions.registry import TopicRow
from tierd.broker.topics.internal_topic import InternalTopic
from tierd.config.topic_definitions import TopicConfigError
from tierd.config.topic_names import OFFSETS_TOPIC
from tierd.remote.format.group_offsets import GroupFile, GroupOffset, GroupOffsets

log = logging.getLogger(__name__)

_CREATE_BATCH = 64
"""Partitions created concurrently."""


async def restore_topics(partitions: PartitionManager, rows: Iterable[TopicRow]) -> None:
    """Create the topics of *rows* that do not exist locally. Raise DiskFull or OSError.

    If several have the same name, the newest is restored and the others stay untouched in the bucket.
    """
    for row in sorted(rows, key=lambda row: (row.name, -row.created_ms, row.id)):
        topic = partitions.topic(row.name)
        if topic is None:
            topic = await _restore_topic(partitions, _with_valid_config(partitions, row))
        if topic.id == row.id:
            mark_restored(topic.partitions.values())
        else:
            fields = {"topic": row.name, "topic_id": str(row.id), "taken": str(topic.id)}
            log.warning("not restoring a topic that a newer one has replaced; it stays in the bucket", extra=fields)


def mark_restored(partitions: Iterable[Partition]) -> None:
    """Mark the empty ones of *partitions* as restored, including those that an interrupted startup created."""
    for partition in partitions:
        partition.restored = not partition.log.log_end


def _with_valid_config(partitions: PartitionManager, row: TopicRow) -> TopicRow:
    """Return the topic *row* with its settings validated.

    If any setting is invalid, all are ignored, and the topic is marked as adopted (not created by tierd) so that
    retention deletes nothing.
    """
    try:
        return replace(row, config=partitions.defaults.check_stored(row.name, row.config, adopted=row.adopted))
    except TopicConfigError as error:
        log.error("ignoring invalid topic configuration", extra={"topic": row.name, "why": str(error)})
        return replace(row, config={}, adopted=True)


async def _restore_topic(partitions: PartitionManager, row: TopicRow) -> Topic:
    registry, numbers = partitions.registry, range(row.partitions)
    # Placements first: a startup that finds the topic then creates all its partitions, even if it is adopted.
    await asyncio.to_thread(registry.place, {PartitionId(row.id, number): NO_DIRECTORY for number in numbers})
    await asyncio.to_thread(registry.add, row)
    topic = partitions.add(row)
    await _create_logs(partitions, topic, numbers)
    fields = {"topic": row.name, "topic_id": str(row.id), "partitions": row.partitions}
    log.info("topic restored from the bucket", extra=fields)
    return topic


async def restore_partitions(partitions: PartitionManager, topic: Topic, count: int) -> bool:
    """Create the partitions that another owner has added to *topic*, which has *count* of them in the bucket.

    They would otherwise start at offset 0 if they were added again. An adopted topic may also lack partitions below its
    count; those are left to the broker that has them. Return whether any was created. Raise DiskFull or OSError.
    """
    count, present = max(count, topic.row.partitions), {*topic.partitions, *topic.offline}
    if not (numbers := [n for n in range(topic.row.partitions if topic.row.adopted else 0, count) if n not in present]):
        return False
    await asyncio.to_thread(partitions.registry.place, {PartitionId(topic.id, n): NO_DIRECTORY for n in numbers})
    await asyncio.to_thread(partitions.registry.set_partitions, topic.id, count)
    topic.row = replace(topic.row, partitions=count)
    await _create_logs(partitions, topic, numbers)
    for number in numbers:
        topic.partitions[number].restored = True
    log.warning("partitions restored from the bucket", extra={"topic": topic.name, "partitions": count})
    return True


async def _create_logs(partitions: PartitionManager, topic: Topic, numbers: Sequence[int]) -> None:
    registry = partitions.registry
    for at in range(0, len(numbers), _CREATE_BATCH):
        jobs = partitions.plan_creation(topic, numbers[at : at + _CREATE_BATCH])
        # No epoch is begun yet, because the bucket determines the first offset.
        logs = await asyncio.gather(*(asyncio.to_thread(replace(job, epoch=None).run) for job in jobs))
        await asyncio.to_thread(registry.place, partitions.placements_of(topic, logs))
        partitions.add_logs(topic, logs, None)


async def restore_groups(file: GroupFile, coordinator: GroupCoordinator, partitions: PartitionManager) -> RestoreCounts:
    """Durably commit the group offsets in *file*. Raise TierdError or OSError."""
    restored = await restore(file, coordinator, partial(_find_end_offset, partitions))
    await _flush_offsets_topic(partitions)
    return restored


async def merge_groups(
    file: GroupFile,
    coordinator: GroupCoordinator,
    offsets: InternalTopic,
    partitions: PartitionManager,
    shared_ends: Mapping[int, int] | None,
) -> set[str]:
    """Durably apply *file* to the outdated partitions of `__consumer_offsets`, and return the groups that change.

    *shared_ends* has the offset in each from which its records are later than *file*. It is None if the topic is
    missing. A partition that cannot be read stays unavailable, and is not backed up. Raise TierdError or OSError.
    """
    end_of = partial(_find_end_offset, partitions)
    if shared_ends is None and all(end_of(one) is None for group in file.groups for one in group.offsets):
        return set()
    by_index = _split_by_partition(file.groups, await offsets.ensure())
    topic = partitions.topic(OFFSETS_TOPIC)
    is_same_log = topic is not None and PartitionId(topic.id, 0) in file.log_ends
    merge = BackupMerge(coordinator, offsets, end_of, file.taken_ms, is_same_log)
    changed: set[str] = set()
    for index, shared_end in (dict.fromkeys(by_index, 0) if shared_ends is None else shared_ends).items():
        if await coordinator.try_load(index):
            changed |= await merge.apply(index, by_index.get(index, ()), shared_end)
    await _flush_offsets_topic(partitions)
    return changed


class ResetResult(NamedTuple):
    groups: set[str]
    unreadable: list[int]
    """The partitions of `__consumer_offsets` that could not be checked."""


async def reset_transactional_offsets(
    producer_ids: Collection[int],
    groups: Iterable[GroupOffsets],
    coordinator: GroupCoordinator,
    offsets: InternalTopic,
    partitions: PartitionManager,
) -> ResetResult:
    """Durably reset the groups of these producers to the offsets in *groups*. Raise TierdError or OSError."""
    result = ResetResult(set(), [])
    if not (count := offsets.count()):
        return result
    by_index = _split_by_partition(groups, count)
    reset = TransactionalReset(coordinator, offsets, partial(_find_end_offset, partitions), producer_ids)
    for index in range(count):
        if await coordinator.try_load(index):
            result.groups.update(await reset.apply(index, by_index.get(index, ())))
        else:
            result.unreadable.append(index)
    await _flush_offsets_topic(partitions)
    return result


async def lower_group_offsets(
    logs: Iterable[Partition], coordinator: GroupCoordinator, offsets: InternalTopic, partitions: PartitionManager
) -> set[str]:
    """Durably lower the offsets beyond the ends of *logs*, and return their groups. Raise TierdError or OSError."""
    ends = {(one.name.topic, one.name.partition): _end_offset(one) for one in logs}
    groups: set[str] = set()
    for index in range(offsets.count() or 0):
        if shard := await coordinator.try_load(index):
            groups |= lower_offsets(coordinator, shard, ends)
    await _flush_offsets_topic(partitions)
    return groups


def _split_by_partition(groups: Iterable[GroupOffsets], count: int) -> dict[int, list[GroupOffsets]]:
    by_index: dict[int, list[GroupOffsets]] = {}
    for group in groups:
        by_index.setdefault(partition_of(group.group, count), []).append(group)
    return by_index


def _find_end_offset(partitions: PartitionManager, offset: GroupOffset) -> int | None:
    """Return the end of the partition that *offset* belongs to, or None if it no longer exists."""
    topic = partitions.topic(offset.topic)
    if topic is None or offset.topic_id not in (None, topic.id):
        return None
    if offset.partition in topic.offline:  # its end is unknown
        return offset.offset
    found = topic.partitions.get(offset.partition)
    return None if found is None else _end_offset(found)


async def _flush_offsets_topic(partitions: PartitionManager) -> None:
    topic = partitions.topic(OFFSETS_TOPIC)
    for partition in topic.partitions.values() if topic is not None else ():
        await flush_log(partition)


def _end_offset(partition: Partition) -> int:
    """Return the log end offset, or the remote end offset if the partition has yet to advance to it."""
    return max(partition.log.log_end, partition.copied_to or 0)
