"""Writes a planned restore to its target. Blocking.

The journal is written first and deleted last, so that repeating an interrupted command continues with the same topic
ids and end offsets.
"""

from collections.abc import Mapping, Sequence
from contextlib import closing
from dataclasses import replace
from pathlib import Path

from tierd.archive.inventory.bucket_inventory import BucketInventory
from tierd.base.clock import SystemClock
from tierd.base.disk import Disk, write_atomically
from tierd.base.ids import TopicPartition
from tierd.broker.partitions.registry import Registry, TopicRow
from tierd.config.model import Settings
from tierd.config.state_files import REGISTRY
from tierd.daemon.offline.restore.coordinator_topics import (
    encode_commits,
    offsets_topic,
    remove_coordinator_topic,
    share_state_topic,
    write_coordinator_topic,
)
from tierd.daemon.offline.restore.kafka_topics import kafka_topics, next_producer_id
from tierd.daemon.offline.restore.topic_registry import register_topics
from tierd.daemon.protection import record_encryption, record_protection
from tierd.remote.store_factory import Bucket
from tierd.storage.fs.directory_lock import DirectoryLock
from tierd.storage.fs.posix_disk import PosixDisk, make_directory
from tierd.tiering.metadata.archived_protection import read_protection
from tierd.tools.restore.formatted_directory import write_bootstrap
from tierd.tools.restore.journal import save_journal
from tierd.tools.restore.listener import RestoreListener
from tierd.tools.restore.partition_directory import RestoredPartition
from tierd.tools.restore.planner import select_group_offsets
from tierd.tools.restore.restorer import (
    Restorer,
)
from tierd.tools.restore.result import RestoreResult
from tierd.tools.restore.share_group_records import encode_group_records, encode_state_records
from tierd.tools.restore.target import RestoreTarget
from tierd.tools.restore.wal_resume import list_tails, reopen_changed
from tierd.tools.restore.zookeeper_commands import format_commands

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
        if job.wal is not None or job.tails:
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
        offsets = offsets_topic(settings, planned.job)
        share_state = share_state_topic(planned.job)
        self._possible_topics = offsets, share_state
        self.offsets_topic = offsets if has_groups else None
        self._share_state_topic = share_state if self.others.restored else None

    @property
    def topics(self) -> list[TopicRow]:
        return [topic for topic in (self.offsets_topic, self._share_state_topic) if topic is not None]

    def write(self, restored: Sequence[RestoredPartition]) -> Mapping[TopicPartition, int]:
        """Return the log end offsets of the partitions that were written."""
        self._clamp_offsets(restored)
        for topic in self._possible_topics:
            remove_coordinator_topic(self._disk, self._data_dir, topic)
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
