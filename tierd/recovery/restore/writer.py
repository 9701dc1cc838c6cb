"""Writes a planned restore to its target. Blocking.

The journal is written first and deleted last, so that repeating an interrupted command continues with the same topic
ids and end offsets.
"""

from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import closing
from dataclasses import replace
from itertools import batched
from pathlib import Path

from tierd.base.clock import SystemClock
from tierd.base.errors import StartRefused
from tierd.base.files import Disk, write_atomically
from tierd.base.ids import PartitionId, TopicPartition
from tierd.base.offset_ranges import intersect
from tierd.broker.common.ports import partition_of
from tierd.broker.partitions.registry import INHERITED, Registry, TopicRow
from tierd.broker.topics.manager import accept_cluster_factors
from tierd.config.model import Settings
from tierd.config.state_files import REGISTRY
from tierd.config.topic_names import OFFSETS_TOPIC
from tierd.reader.inventory.bucket_inventory import BucketInventory
from tierd.recovery.protection import record_encryption, record_protection
from tierd.recovery.restore.coordinator_logs import (
    EPOCH,
    SHARE_STATE_PARTITIONS,
    SHARE_STATE_TOPIC,
    CoordinatorRecord,
    RestoredOffsets,
    encode_group_records,
    encode_state_records,
    make_partition,
    remove_partitions,
)
from tierd.recovery.restore.journal import LogTail, RestoreJournal, save_journal
from tierd.recovery.restore.kafka_target import BootstrapTopic, format_commands, write_bootstrap
from tierd.recovery.restore.partition_directory import PartitionDirectory, RestoredPartition
from tierd.recovery.restore.plan import PartitionRestorePlan, RestorePlan
from tierd.recovery.restore.planner import select_group_offsets
from tierd.recovery.restore.restorer import Restorer
from tierd.recovery.restore.result import RestoreListener, RestoreResult
from tierd.recovery.restore.target import RestoreTarget
from tierd.recovery.restore.topic_settings import SettingsPlan
from tierd.remote.stores.factory import Bucket
from tierd.remote.wrappers.overlay import find_local_file
from tierd.storage.format.batch import encode_batch
from tierd.storage.format.records import Record
from tierd.storage.fs.directory_lock import DirectoryLock
from tierd.storage.fs.posix_disk import PosixDisk, make_directory
from tierd.tiering.snapshots.kafka_series import read_protection

ZOOKEEPER_COMMANDS = "zookeeper-commands.txt"


def write_restore(
    settings: Settings,
    inventory: BucketInventory,
    target: RestoreTarget,
    planned: RestoreResult,
    listener: RestoreListener,
) -> RestoreResult:
    """Return what was really restored. The journal stays if repeating the command can add missing segments."""
    disk = PosixDisk()
    to = target.data_dir
    plan = planned.plan
    job = planned.job
    groups = _GroupWriter(disk, to, settings, planned)
    make_directory(disk, to)
    make_directory(disk, target.state_dir)
    lock = DirectoryLock(to)
    try:
        if job.wal is not None or job.tails or (job.asked.is_for_kafka and not job.ends):
            reopen_changed(disk, to, plan, job)
            job = replace(job, tails=tuple(list_tails(inventory.bucket, plan)))
        save_journal(disk, target.journal_file, job)
        with listener.show_progress() as report:
            restorer = Restorer(
                inventory.bucket, disk, to, plan, job, None, report, groups.write, inventory.segment_cache
            )
            restored = restorer.run()
        if job.asked.is_for_kafka:
            _write_kafka_metadata(disk, target, planned, restored, groups.topics)
        else:
            register_topics(target.state_dir / REGISTRY, plan, planned.settings, job, groups.offsets_topic)
            _keep_protection(inventory.bucket, target.state_dir / REGISTRY)
        dropped = {partition.plan.name: partition.dropped for partition in restored}
        lost = {partition.plan.name: partition.lost for partition in restored}
        result = replace(
            planned, groups=groups.consumers, other_groups=groups.others, dropped=dropped, lost=lost, restored=restored
        )
        if not result.is_repeatable:
            disk.unlink(target.journal_file)
            disk.fsync_dir(target.state_dir)
        if job.asked.kafka and not any(target.state_dir.iterdir()):
            disk.rmdir(target.state_dir)
    finally:
        lock.release()
    return result


def _keep_protection(bucket: Bucket, registry_file: Path) -> None:
    """The daemon that serves the restored logs will not have this bucket, so record how their source was secured."""
    protection = read_protection(bucket, includes_owner=True, must_decide=True)
    with closing(Registry.open(registry_file)) as registry:
        record_protection(registry, protection)
        if bucket.ring.ids:
            record_encryption(registry)


class _GroupWriter:
    """Writes the coordinators' topics. Afterwards, `consumers` and `others` have the offsets that were written."""

    def __init__(self, disk: Disk, data_dir: Path, settings: Settings, planned: RestoreResult) -> None:
        self._disk = disk
        self._data_dir = data_dir
        self._planned = planned
        self.consumers = planned.groups
        self.others = planned.other_groups
        has_groups = self.consumers is not None or bool(self.others.restored)
        job, now_ms = planned.job, SystemClock().now_ms()
        assert job.groups_id is not None
        assert job.share_state_id is not None
        count = settings.offsets_topic_partitions
        offsets = TopicRow(id=job.groups_id, name=OFFSETS_TOPIC, partitions=count, created_ms=now_ms)
        share_state = TopicRow(
            id=job.share_state_id, name=SHARE_STATE_TOPIC, partitions=SHARE_STATE_PARTITIONS, created_ms=now_ms
        )
        self._possible_topics = offsets, share_state
        self.offsets_topic = offsets if has_groups else None
        self._share_state_topic = share_state if self.others.restored else None

    @property
    def topics(self) -> list[TopicRow]:
        return [topic for topic in (self.offsets_topic, self._share_state_topic) if topic is not None]

    def write(self, restored: Sequence[RestoredPartition]) -> Mapping[TopicPartition, int]:
        """Return the log end offsets of the partitions that were written."""
        self._clamp_offsets(restored)
        for topic in self._possible_topics:  # An earlier run may have written groups that were deleted since.
            names = (TopicPartition(topic.name, number) for number in range(topic.partitions))
            remove_partitions(self._disk, self._data_dir, names, topic.id)
        ends: dict[TopicPartition, int] = {}
        if self.offsets_topic is not None:
            records = list(encode_commits(self.consumers, legacy=self._planned.job.asked.zookeeper_broker is not None))
            records += (record for share in self.others.restored for record in encode_group_records(share))
            ends |= write_coordinator_topic(self._disk, self._data_dir, self.offsets_topic, records)
        if self._share_state_topic is not None:
            records = [record for share in self.others.restored for record in encode_state_records(share)]
            ends |= write_coordinator_topic(self._disk, self._data_dir, self._share_state_topic, records)
        return ends

    def _clamp_offsets(self, restored: Sequence[RestoredPartition]) -> None:
        """A lost segment or an earlier run may have changed the range of a log since it was planned."""
        planned = self._planned
        actual = (
            replace(item.plan, log_start=item.log_start, log_end=item.log_end - item.markers) for item in restored
        )
        written = planned.plan.with_partitions(actual)
        self.consumers = select_group_offsets(planned.metadata.offsets, written, planned.job)
        shares = select_group_offsets(self.others.archived.share_offsets, written, planned.job)
        self.others = replace(self.others, shares=shares)


def _write_kafka_metadata(
    disk: Disk,
    target: RestoreTarget,
    planned: RestoreResult,
    restored: Sequence[RestoredPartition],
    coordinator_topics: Sequence[TopicRow],
) -> None:
    topics = kafka_topics(planned.plan, planned.settings, planned.job, coordinator_topics)
    producer_id = next_producer_id(restored, SystemClock().now_ms())
    broker_id = planned.job.asked.zookeeper_broker
    if broker_id is None:
        write_bootstrap(disk, target.data_dir, topics, producer_id, planned.access.plan)
    else:
        commands = format_commands(broker_id, topics, producer_id)
        write_atomically(disk, target.state_dir / ZOOKEEPER_COMMANDS, commands.encode())


# --- Writes restored group offsets as partitions of `__consumer_offsets` and `__share_group_state`.
_BATCH_RECORDS = 100


def encode_commits(clamped: RestoredOffsets | None, *, legacy: bool) -> Iterator[CoordinatorRecord]:
    """Encode restored offsets as records of `__consumer_offsets`.

    *legacy* selects the record version that Kafka before 3.5 can read.
    """
    from tierd.broker.groups.offset_backup import to_commit  # slow to import
    from tierd.protocol.offset_records import CommitKey, encode_commit, encode_commit_key

    for group in () if clamped is None else clamped.groups:
        for commit in group.offsets:
            key = encode_commit_key(CommitKey(group.group, commit.topic, commit.partition))
            yield CoordinatorRecord(group.group, key, encode_commit(to_commit(commit), legacy=legacy))


def write_coordinator_topic(
    disk: Disk, root: Path, topic: TopicRow, content: Iterable[CoordinatorRecord]
) -> dict[TopicPartition, int]:
    """Write the partitions that get a record, and return their log end offsets. Raise DiskFull or OSError."""
    records: dict[int, list[Record]] = defaultdict(list)
    for record in content:
        rows = records[partition_of(record.coordinator_key, topic.partitions)]
        rows.append(Record(len(rows), topic.created_ms, record.key, record.value))
    ends = {}
    for number, rows in sorted(records.items()):
        name = TopicPartition(topic.name, number)
        batches = [encode_batch(chunk, leader_epoch=EPOCH) for chunk in batched(rows, _BATCH_RECORDS, strict=False)]
        ends[name] = make_partition(disk, root, name, topic.id, batches)
    return ends


# --- The topics and the next producer id that a new Kafka cluster needs for the restored directories.
_COORDINATOR_CONFIG = {"compression.type": "producer", "segment.bytes": "104857600"}
_INTERNAL_CONFIGS = {
    OFFSETS_TOPIC: {"cleanup.policy": "compact", **_COORDINATOR_CONFIG},
    SHARE_STATE_TOPIC: {
        "cleanup.policy": "delete",
        "retention.ms": "-1",
        "retention.bytes": "-1",
        **_COORDINATOR_CONFIG,
    },
}
"""The settings that Kafka's coordinators need for their topics."""


def kafka_topics(
    plan: RestorePlan, settings: SettingsPlan, journal: RestoreJournal, internal: Iterable[TopicRow]
) -> list[BootstrapTopic]:
    """Return the topics that Kafka must know, with the *internal* ones of its coordinators."""
    topics = [
        BootstrapTopic(
            name=planned.topic.name,
            topic_id=journal.new_id(planned.topic.topic_id),
            config=settings.topics[planned.topic.name].applied,
            leader_epochs=[part.epochs[-1].epoch + 1 if part.epochs else 0 for part in planned.partitions],
        )
        for planned in plan.topics
    ]
    for row in internal:
        config, epochs = _INTERNAL_CONFIGS[row.name], [EPOCH + 1] * row.partitions
        topics.append(BootstrapTopic(name=row.name, topic_id=row.id, config=config, leader_epochs=epochs))
    return topics


def next_producer_id(restored: Iterable[RestoredPartition], now_ms: int) -> int:
    """Return an id above all that the source cluster has assigned. A new producer with the id of an old one would be
    fenced, or its first batch would be dropped as a duplicate.

    The snapshots lack the producers that have expired or were never archived. The current time is above those too,
    even if the source was itself restored, because no cluster assigns a thousand ids per second for long.
    """
    return max([now_ms, *(item.largest_producer_id + 1 for item in restored if item.largest_producer_id is not None)])


# --- Adds restored topics to the registry, so that tierd can start on the restored directory.
def register_topics(
    path: Path, plan: RestorePlan, settings: SettingsPlan, journal: RestoreJournal, groups: TopicRow | None
) -> None:
    """Add the ids and settings of the restored topics to the registry, with `__consumer_offsets` (*groups*) if given.

    A bucket that tierd did not write has no topic settings. Its topics are marked as adopted, so that nothing expires
    until an operator configures retention.
    """
    with closing(Registry.open(path)) as registry:
        registered = {row.name for row in registry.topics()}
        for topic in (planned.topic for planned in plan.topics if planned.topic.name not in registered):
            registry.add(
                TopicRow(
                    id=journal.new_id(topic.topic_id),
                    name=topic.name,
                    partitions=len(topic.partitions),
                    created_ms=topic.created_ms,
                    config=dict(settings.topics[topic.name].applied),
                    adopted=not plan.is_written_by_tierd,
                )
            )
        if groups is not None and groups.name not in registered:
            registry.add(groups)
        if any(topic.source is not None for topic in settings.topics.values()):
            accept_cluster_factors(registry)
        registry.put(INHERITED, "restore")


# --- Resumes a restore whose logs do not end with uploaded segments as they are. Blocking.
# Segments from the WAL are not final: by the next run they may be longer, or uploaded with other bounds. A transaction
# that the first run aborted may have been committed. Each partition whose end has changed is therefore reopened.
def list_tails(bucket: Bucket, plan: RestorePlan) -> Iterator[LogTail]:
    for partition in plan.partitions:
        converted = (item.base for item in partition.prefixes if find_local_file(bucket.store, item.segment.log_key))
        stored_end = partition.prefixes[-1].stop if partition.prefixes else partition.log_start
        yield _describe_tail(partition, next(converted, stored_end))


def reopen_changed(disk: Disk, root: Path, plan: RestorePlan, journal: RestoreJournal) -> None:
    """Call this before the journal gets the new tails. Raise StartRefused, before any change, or OSError."""
    tails = {PartitionId(tail.source, tail.partition): tail for tail in journal.tails}
    ids = journal.ids
    changed = [
        (PartitionDirectory(root, partition, ids[partition.source.topic_id]), tail)
        for partition in plan.partitions
        if (tail := tails.get(partition.source)) is not None and tail != _describe_tail(partition, tail.start)
    ]
    for folder, tail in changed:
        if _has_lost_offsets(folder.plan, tail) or folder.has_unplanned_recovered_segments():
            raise StartRefused(
                f"cannot resume: the bucket no longer has all offsets of {folder.plan.name} that the interrupted run "
                f"found; keep {root}, which may have them, and restore to another directory"
            )
    for folder, tail in changed:
        folder.reopen(disk, tail.start)


def _has_lost_offsets(plan: PartitionRestorePlan, earlier: LogTail) -> bool:
    missing = [*plan.missing, (plan.log_end, earlier.stop)]
    return any(intersect(missing, *span) for span in earlier.segments)


def _describe_tail(plan: PartitionRestorePlan, start: int) -> LogTail:
    segments = tuple((item.base, item.stop) for item in plan.prefixes.after(start))
    return LogTail(
        source=plan.source.topic_id, partition=plan.source.partition, start=start, stop=plan.log_end, segments=segments
    )
