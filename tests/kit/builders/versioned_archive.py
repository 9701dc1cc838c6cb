"""An archive in a versioned memory store that changes as a daemon's does, without records or a daemon."""

import random
from dataclasses import replace

from kit.fakes.clock import FakeClock
from kit.fakes.versioned_memory_store import VersionedMemoryStore
from tierd.base.ids import PartitionId, Uuid
from tierd.remote.crc import crc32c
from tierd.remote.format.claims import Archive, ClaimHolder, OwnerClaim, create_archive, put_claim
from tierd.remote.format.head_pages import HeadEntry
from tierd.remote.format.heads import Head, list_replaced_pages, update_head
from tierd.remote.format.node_reports import COVERAGE, CoverageReport, NodeReport, group_recovery_points, put_node
from tierd.remote.format.topic_files import TopicFile, put_topic
from tierd.remote.object_keys import CommitFileKey, KafkaSeries, Keys, ObjectKind, SegmentName, Series
from tierd.remote.stores.factory import Bucket
from tierd.tiering.snapshots.backups import BackupFile, select_obsolete
from tierd.tiering.sweep.old_versions import iter_old_versions, purge_versions, update_purge_record
from tierd.tiering.sweep.orphans import AgeGuard, KnownPartition

HOUR_MS, DAY_MS = 3_600_000, 86_400_000
KEYS = Keys("p/")
TOPIC_ID = Uuid(b"t" * 16)
PART = PartitionId(TOPIC_ID, 0)
HEAD_KEY = KEYS.head("t", TOPIC_ID, 0)


def _ignore(raw, why):
    """Let a corrupt object be replaced."""


class VersionedArchive:
    """One partition. Heads and documents come from the real writers."""

    def __init__(self, seed=0):
        self.rng, self.clock = random.Random(seed), FakeClock()
        self.store = VersionedMemoryStore(self.clock, resolution_ms=1000)
        self.bucket = Bucket(self.store, KEYS, "s3://b/p/")
        self.head = Head(topic="t", topic_id=TOPIC_ID, partition=0, epoch=0, incarnation=TOPIC_ID, updated_ms=0)
        self.snapshots, self.commit_files = [], []
        holder = ClaimHolder(directory_id="d", machine_id="m", inode=1)
        create_archive(self.store, KEYS, Archive(archive_id=TOPIC_ID, created_ms=0))
        put_claim(self.store, KEYS, OwnerClaim(epoch=0, incarnation=TOPIC_ID, holder=holder, host="h", claimed_ms=0))
        self.write_topic()
        self.append()

    def put(self, key, raw=None, metadata=None):
        raw = raw or self.rng.randbytes(8)
        self.store.put(key, raw, crc32c=crc32c(raw), metadata=metadata)

    def segment_keys(self, entry):
        return [KEYS.segment(SegmentName("t", TOPIC_ID, 0, entry.base, entry.segment_id), kind) for kind in ObjectKind]

    def snapshot_keys(self, file):
        return [KEYS.numbered(Series.GROUPS, 0, file.sequence), KEYS.kafka_snapshot(KafkaSeries.TOPICS, file.sequence)]

    def upload(self, base):
        entry = HeadEntry(
            base=base, next_base=base + 10, segment_id=Uuid(self.rng.randbytes(16)), size_bytes=8, index_sizes=()
        )
        for key in self.segment_keys(entry):
            self.put(key)
        return entry

    def write_head(self, **fields):
        self.clock.advance(1000)
        old, new = self.head, replace(self.head, updated_ms=self.clock.now_ms(), **fields)
        self.head = update_head(
            self.store, KEYS, lambda _: new, topic="t", topic_id=TOPIC_ID, partition=0, on_rotten=_ignore
        ).head
        self.store.delete(list_replaced_pages(KEYS, old.pages, self.head))

    def append(self):
        entry = self.upload(self.head.end_offset)
        self.write_head(entries=(*self.head.entries, entry), copied_to=entry.next_base)

    def expire(self, *, is_erasure=False):
        first, *rest = self.head.entries
        if rest:
            self.store.delete(self.segment_keys(first))  # without a delete delay, the head follows
            erased_to = first.next_base if is_erasure else self.head.erased_to
            self.write_head(entries=tuple(rest), log_start=first.next_base, erased_to=erased_to)

    def erase(self):
        self.expire(is_erasure=True)

    def upload_again(self):
        old = self.rng.choice(self.head.entries)
        self.write_head(entries=tuple(self.upload(old.base) if entry == old else entry for entry in self.head.entries))
        self.store.delete(self.segment_keys(old))

    def write_topic(self, **fields):
        config = {"retention.ms": str(self.clock.now_ms())}
        file = TopicFile(topic="t", topic_id=TOPIC_ID, partitions=1, config=config, created_ms=0, epoch=0, **fields)
        put_topic(self.store, KEYS, file, _ignore)

    def write_reports(self):
        now_ms = self.clock.now_ms()
        idle = {"waiting_segments": 0, "waiting_bytes": 0, "oldest_waiting_ms": None, "only_here_bytes": 0}
        put_node(self.store, KEYS, NodeReport(node=1, host="h", tierd="", written_ms=now_ms, partitions=1, **idle))
        points = group_recovery_points({PART: ("t", now_ms)})
        COVERAGE.put(self.store, KEYS.coverage, CoverageReport(recovery_points=points))

    def write_snapshots(self):
        now_ms = self.clock.now_ms()
        self.snapshots.append(BackupFile(0, self.snapshots[-1].sequence + 1 if self.snapshots else 0, now_ms))
        for key in self.snapshot_keys(self.snapshots[-1]):
            self.put(key)
        for file in select_obsolete(self.snapshots, now_ms):
            self.snapshots.remove(file)
            self.store.delete(self.snapshot_keys(file))

    def write_commit_file(self):
        files, now_ms = self.commit_files, self.clock.now_ms()
        sequence = files[-1].sequence + 1 if files else 0
        files.append(CommitFileKey(1, sequence, now_ms, sequence % 3 == 0))
        self.put(KEYS.commit_file(files[-1]))
        while any(file.is_checkpoint and now_ms - file.time_ms > 2 * DAY_MS for file in files[1:]):
            self.store.delete([KEYS.commit_file(files.pop(0))])

    def purge(self):
        """Return the record. The catalog takes every segment for expired, so that only the evidence protects them."""
        record = update_purge_record(self.bucket, self.store, AgeGuard(self.clock.now_ms(), DAY_MS), dry=False)
        partitions = {PART: KnownPartition(log_start=2**62)}
        purge_versions(
            self.store, list(iter_old_versions(self.store, KEYS, lambda _: partitions, record, lambda _: True))
        )
        return record

    def find_versions_at(self, time_ms):
        """Return the id of each object's version at that time, except for the purge record."""
        listed = [version for version in self.store.iter_versions("") if version.modified_ms <= time_ms]
        newest = {version.key: version for version in reversed(listed) if version.key != KEYS.purge_record}
        return {key: version.version_id for key, version in newest.items() if not version.marker}
