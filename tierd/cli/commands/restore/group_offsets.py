"""Writes restored consumer group offsets as partitions of `__consumer_offsets`."""

from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import asdict
from pathlib import Path
from typing import Any

from tierd.base.clock import SystemClock
from tierd.base.disk import Disk
from tierd.base.ids import TopicPartition
from tierd.base.text import counted
from tierd.broker.common.coordinator_ports import OFFSETS_TOPIC
from tierd.broker.partitions.registry import TopicRow
from tierd.broker.topics.key_partitioner import partition_of
from tierd.config.model import Settings
from tierd.storage.format.batch import encode_batch
from tierd.storage.format.records import Record
from tierd.tools.restore.generated_partition import EPOCH, make_partition
from tierd.tools.restore.group_offsets import RestoredOffsets
from tierd.tools.restore.journal import RestoreJournal

_BATCH_RECORDS = 100


def offsets_topic(settings: Settings, journal: RestoreJournal) -> TopicRow:
    """Return the registry row of `__consumer_offsets`."""
    assert journal.groups_id is not None
    return TopicRow(
        id=journal.groups_id,
        name=OFFSETS_TOPIC,
        partitions=settings.offsets_topic_partitions,
        created_ms=SystemClock().now_ms(),
    )


def write_groups(
    disk: Disk, root: Path, topic: TopicRow, clamped: RestoredOffsets, *, legacy: bool
) -> Mapping[TopicPartition, int]:
    """Write the committed offsets into `__consumer_offsets` partitions, and return their log end offsets.

    Only partitions that hold a group are written. *legacy* selects the record version that Kafka before 3.5 can read.
    Raise DiskFull or OSError.
    """
    from tierd.broker.groups.offset_backup import to_commit  # slow to import
    from tierd.wire.offset_records import CommitKey, encode_commit, encode_commit_key

    records: dict[int, list[tuple[bytes, bytes]]] = defaultdict(list)
    times = {commit.commit_ms for group in clamped.groups for commit in group.offsets}
    for group in clamped.groups:
        for commit in group.offsets:
            key = encode_commit_key(CommitKey(group.group, commit.topic, commit.partition))
            value = encode_commit(to_commit(commit), legacy=legacy)
            records[partition_of(group.group, topic.partitions)].append((key, value))
    now_ms = max(times, default=0)
    ends = {}
    for number, rows in sorted(records.items()):
        name = TopicPartition(topic.name, number)
        ends[name] = make_partition(disk, root, name, topic.id, _batches(rows, now_ms))
    return ends


def _batches(rows: Sequence[tuple[bytes, bytes]], now_ms: int) -> list[bytes]:
    records = [Record(offset, now_ms, key, value) for offset, (key, value) in enumerate(rows)]
    starts = range(0, len(records), _BATCH_RECORDS)
    return [encode_batch(records[start : start + _BATCH_RECORDS], leader_epoch=EPOCH) for start in starts]


def groups_document(clamped: RestoredOffsets | None) -> dict[str, Any] | None:
    """Return the `groups` entry of the --json document."""
    if clamped is None:
        return None
    return {
        "taken_ms": clamped.taken_ms,
        "groups": len({group.group for group in clamped.groups}),
        "offsets": clamped.offsets,
        "set_back": len(clamped.lowered),
        "lowered": list(map(asdict, clamped.lowered)),
        "dropped": clamped.dropped,
        "reset_to_log_start": [
            {"group": group, **asdict(name)} for group, names in clamped.reset.items() for name in names
        ],
    }


def format_groups(clamped: RestoredOffsets) -> str:
    count = len({group.group for group in clamped.groups})
    lowered = f", {len(clamped.lowered)} lowered" if clamped.lowered else ""
    return f"{counted(clamped.offsets, 'offset')} of {counted(count, 'group')}{lowered}"
