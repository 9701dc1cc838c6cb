"""Writes restored group offsets as partitions of `__consumer_offsets` and `__share_group_state`."""

from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path

from tierd.base.clock import SystemClock
from tierd.base.disk import Disk
from tierd.base.ids import TopicPartition
from tierd.broker.common.key_partitioner import partition_of
from tierd.broker.partitions.registry import TopicRow
from tierd.config.model import Settings
from tierd.config.topic_names import OFFSETS_TOPIC
from tierd.storage.format.batch import encode_batch
from tierd.storage.format.records import Record
from tierd.tools.restore.generated_partition import EPOCH, make_partition, remove_partitions
from tierd.tools.restore.group_offsets import RestoredOffsets
from tierd.tools.restore.journal import RestoreJournal
from tierd.tools.restore.share_group_records import SHARE_STATE_PARTITIONS, SHARE_STATE_TOPIC, CoordinatorRecord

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


def share_state_topic(journal: RestoreJournal) -> TopicRow:
    assert journal.share_state_id is not None
    return TopicRow(
        id=journal.share_state_id,
        name=SHARE_STATE_TOPIC,
        partitions=SHARE_STATE_PARTITIONS,
        created_ms=SystemClock().now_ms(),
    )


def encode_commits(clamped: RestoredOffsets | None, *, legacy: bool) -> Iterator[CoordinatorRecord]:
    """Encode restored offsets as records of `__consumer_offsets`.

    *legacy* selects the record version that Kafka before 3.5 can read.
    """
    from tierd.broker.groups.offset_restore import to_commit  # slow to import
    from tierd.wire.offset_records import CommitKey, encode_commit, encode_commit_key

    for group in () if clamped is None else clamped.groups:
        for commit in group.offsets:
            key = encode_commit_key(CommitKey(group.group, commit.topic, commit.partition))
            yield CoordinatorRecord(group.group, key, encode_commit(to_commit(commit), legacy=legacy))


def remove_coordinator_topic(disk: Disk, root: Path, topic: TopicRow) -> None:
    """Remove the partitions of an earlier run, which may have groups that were deleted since. Raise OSError."""
    names = (TopicPartition(topic.name, number) for number in range(topic.partitions))
    remove_partitions(disk, root, names, topic.id)


def write_coordinator_topic(
    disk: Disk, root: Path, topic: TopicRow, content: Iterable[CoordinatorRecord]
) -> dict[TopicPartition, int]:
    """Write the partitions that get a record, and return their log end offsets. Raise DiskFull or OSError."""
    records: dict[int, list[tuple[bytes, bytes]]] = defaultdict(list)
    for record in content:
        records[partition_of(record.coordinator_key, topic.partitions)].append((record.key, record.value))
    ends = {}
    for number, rows in sorted(records.items()):
        name = TopicPartition(topic.name, number)
        ends[name] = make_partition(disk, root, name, topic.id, _batches(rows, topic.created_ms))
    return ends


def _batches(rows: Sequence[tuple[bytes, bytes]], now_ms: int) -> list[bytes]:
    records = [Record(offset, now_ms, key, value) for offset, (key, value) in enumerate(rows)]
    starts = range(0, len(records), _BATCH_RECORDS)
    return [encode_batch(records[start : start + _BATCH_RECORDS], leader_epoch=EPOCH) for start in starts]
