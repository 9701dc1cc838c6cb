"""Builds buckets with heads and topic files, in which topics and records have been deleted."""

from dataclasses import replace

from kit.builders.plugin_bucket import EPOCH, PartitionBuilder, bucket_of
from kit.builders.remote_log import list_segments
from kit.harnesses.records import T0_MS
from tierd.reader.catalog.segment_loader import load_row, to_head_entry
from tierd.remote.format.heads import Head, update_head
from tierd.remote.format.topic_files import TopicFile, put_topic

HOUR_MS = 3_600_000
TENS = [(0, 10), (10, 20), (20, 30), (30, 40)]


def forty_records(topic="t", start_ms=T0_MS, **fields):
    """A partition with one record per batch and second."""
    log = PartitionBuilder(topic, **fields)
    for number in range(40):
        log.data(start_ms + 1000 * number)
    return log


class DeletionBucket:
    """A bucket in memory whose clock stands at T0_MS."""

    def __init__(self):
        self.bucket = bucket_of([])
        self.store, self.keys = self.bucket.store, self.bucket.keys

    def add(self, log, ranges=TENS, **head_fields):
        """Upload the segments, and write a head that lists them."""
        log.upload(self.store, *ranges)
        rows = (load_row(self.store, self.keys, found, {}) for found in self._segments(log))
        head = Head(
            topic=log.topic,
            topic_id=log.topic_id,
            partition=log.partition,
            epoch=EPOCH,
            incarnation=log.topic_id,
            updated_ms=T0_MS,
            copied_to=log.end,
            entries=tuple(map(to_head_entry, rows)),
        )
        self.change_head(log, lambda _: replace(head, **head_fields))
        return log

    def change_head(self, log, change):
        update_head(self.store, self.keys, change, topic=log.topic, topic_id=log.topic_id, partition=log.partition)

    def describe(self, log, **fields):
        """Write the topic file."""
        file = TopicFile(topic=log.topic, topic_id=log.topic_id, partitions=1, config={}, created_ms=1, epoch=EPOCH)
        put_topic(self.store, self.keys, replace(file, **fields))
        return log

    def delete_topic(self, log, **fields):
        tombstone = {"deleted_ms": T0_MS, "delete_due_ms": T0_MS + HOUR_MS, "deleted_offsets": {0: (0, log.end)}}
        return self.describe(log, **tombstone | fields)

    def remove_segments(self, log, *bases):
        """Delete the objects and then the head entries, as the delete delay ends."""
        found = [segment for segment in self._segments(log) if segment.name.base in bases]
        self.store.delete([info.key for segment in found for info in segment.objects.values()])
        self.change_head(log, lambda head: replace(head, entries=tuple(e for e in head.entries if e.base not in bases)))

    def head_key(self, log):
        return self.keys.head(log.topic, log.topic_id, log.partition)

    def _segments(self, log):
        return list_segments(self.store, self.keys, self.keys.partition_folder(log.topic, log.topic_id, log.partition))
