"""Builds small archives for `tierd replay`, and reads what a target has received."""

import struct
from collections import defaultdict
from contextlib import closing
from pathlib import Path
from random import Random

from confluent_kafka import OFFSET_BEGINNING, Consumer, KafkaError, Producer, TopicCollection, TopicPartition
from confluent_kafka.admin import AdminClient, ConfigResource, NewTopic

from kit.builders.plugin_bucket import EPOCH, PartitionBuilder
from kit.harnesses.bucket import in_folder
from kit.harnesses.own_tierer import KEYS
from kit.harnesses.records import T0_MS, fill_randomly
from tierd.base.ids import Uuid
from tierd.remote.crc import crc32c
from tierd.remote.format.group_offsets import (
    GroupFile,
    GroupInventory,
    GroupOffset,
    GroupOffsets,
    KafkaGroupFile,
    encode_groups,
    encode_kafka_groups,
)
from tierd.remote.format.kafka_snapshots import AccessTable, KafkaAccessFile, ReadState, encode_kafka_access
from tierd.remote.format.topic_files import TopicFile, put_topic
from tierd.remote.object_keys import KafkaSeries, Series
from tierd.storage.format.batch import encode_batch
from tierd.storage.format.records import Record

WAIT_S = 60
PROGRESS_TOPIC = "tierd-replay-progress"


class SourceTopic:
    """A topic in a `file:` bucket, which others may share."""

    def __init__(self, folder: Path, partitions: int = 1, name: str = "t") -> None:
        folder.mkdir(parents=True, exist_ok=True)
        self.folder, self.name = folder, name
        self.store = in_folder(folder).bucket.store
        self.url = f"file:{folder}/{KEYS.prefix}"
        self.logs = [PartitionBuilder(name)]
        self.topic_id = self.logs[0].topic_id
        self.logs += [PartitionBuilder(name, number, self.topic_id) for number in range(1, partitions)]
        self.records = defaultdict(list)
        """The committed records by partition."""
        self._backups = 0

    def add(self, records, partition=0, *, upload=True):
        """Add a segment with one batch, and return its range."""
        log = self.logs[partition]
        base = log.end
        log.batches.append(encode_batch(records, leader_epoch=log.epoch))
        self.records[partition] += records
        if upload:
            log.upload(self.store, (base, log.end))
        return base, log.end

    def fill(self, count, partition=0, *, start_ms=T0_MS, value_bytes=0, upload=True):
        """Add a segment of numbered records, one per millisecond."""
        offsets = range(self.logs[partition].end, self.logs[partition].end + count)
        records = [Record(n, start_ms + n, b"k%d" % n, (b"%d-%d" % (partition, n)).ljust(value_bytes)) for n in offsets]
        return self.add(records, partition, upload=upload)

    def configure(self, config, created_ms=1):
        fields = {"topic_id": self.topic_id, "partitions": len(self.logs), "created_ms": created_ms, "epoch": EPOCH}
        put_topic(self.store, KEYS, TopicFile(topic=self.name, config=config, **fields))

    def commit(self, groups, *others):
        """Write a backup of group offsets, given as {group: {partition: offset}}, for this and the *others* topics."""
        rows = [
            GroupOffsets(
                group,
                tuple(
                    GroupOffset(topic.name, topic.topic_id, *item, None, "m", 1)
                    for topic in (self, *others)
                    for item in found.items()
                ),
            )
            for group, found in sorted(groups.items())
        ]
        self._backups += 1
        raw = encode_groups(self._backups, rows)
        self.store.put(KEYS.numbered(Series.GROUPS, EPOCH, self._backups), raw, crc32c=crc32c(raw))

    def archive_groups(self, *, streams, share, unarchived=(), share_ms=1):
        """Write a snapshot of Kafka's groups, each with an offset in partition 0."""

        def to_rows(groups, metadata, commit_ms=1):
            return tuple(
                GroupOffsets(group, (GroupOffset(self.name, self.topic_id, 0, offset, None, metadata, commit_ms),))
                for group, offset in groups.items()
            )

        inventory = GroupInventory(
            share_groups=to_rows(share, "", share_ms), streams_groups=frozenset(streams), unarchived=dict(unarchived)
        )
        file = KafkaGroupFile(GroupFile(1, to_rows(streams, "stream time")), inventory=inventory)
        self._put_snapshot(KafkaSeries.GROUPS, encode_kafka_groups(file))

    def archive_access(self, acls, quotas=(), users=()):
        rows = {"acls": acls, "quotas": quotas, "users": [(name, "SCRAM-SHA-512") for name in users]}
        tables = {name: AccessTable(ReadState.READ, tuple(found), 1) for name, found in rows.items()}
        self._put_snapshot(KafkaSeries.ACCESS, encode_kafka_access(KafkaAccessFile(taken_ms=1, **tables)))

    def _put_snapshot(self, series, raw):
        self._backups += 1
        self.store.put(KEYS.kafka_snapshot(series, self._backups), raw, crc32c=crc32c(raw))


def topic_acl(name, user="app", *, allows=True):
    """Return the row of a literal Read ACL."""
    return 2, 3, name, f"User:{user}", "*", 3, 3 if allows else 2


class Target:
    """Clients of a cluster."""

    def __init__(self, address: str, properties=None) -> None:
        self.address = address
        self.properties = {"bootstrap.servers": address, "log_level": 0, **(properties or {})}
        self.admin = AdminClient(self.properties)

    def topics(self):
        return self.admin.list_topics(timeout=WAIT_S).topics

    def topic_id(self, topic):
        found = self.admin.describe_topics(TopicCollection([topic]))[topic].result(WAIT_S).topic_id
        return Uuid(struct.pack(">qq", found.get_most_significant_bits(), found.get_least_significant_bits()))

    def create(self, topic, partitions=1, config=None):
        self.admin.create_topics([NewTopic(topic, partitions, config=config or {})])[topic].result(WAIT_S)

    def delete(self, topic):
        self.admin.delete_topics([topic])[topic].result(WAIT_S)

    def settings(self, topic):
        resource = ConfigResource(ConfigResource.Type.TOPIC, topic)
        return {name: entry.value for name, entry in self.admin.describe_configs([resource])[resource].result().items()}

    def consumer(self, group="reader", **more):
        fast = {"fetch.wait.max.ms": 10, "enable.auto.commit": False, "enable.partition.eof": True}
        return closing(Consumer({**self.properties, "group.id": group, **fast, **more}))

    def read(self, topic, isolation="read_committed"):
        """Return the records by partition, up to the end."""
        found, pending = defaultdict(list), set(self.topics()[topic].partitions)
        with self.consumer(**{"isolation.level": isolation}) as consumer:
            consumer.list_topics(topic, WAIT_S)
            consumer.assign([TopicPartition(topic, number, OFFSET_BEGINNING) for number in pending])
            while pending:
                message = consumer.poll(WAIT_S)
                if message.error() is None:
                    fields = message.timestamp()[1], message.key(), message.value(), tuple(message.headers() or ())
                    found[message.partition()].append(Record(message.offset(), *fields))
                else:
                    assert message.error().code() == KafkaError._PARTITION_EOF, message.error()
                    pending.discard(message.partition())
        return dict(found)

    def produce(self, topic, value, key=None, partition=0):
        producer = Producer(self.properties)
        producer.produce(topic, value, key, partition)
        assert producer.flush(WAIT_S) == 0

    def delete_checkpoints(self, topic, *, from_offset):
        """Remove the checkpoints of *topic* that an unclean election at this offset of the progress topic would."""
        for record in self.read(PROGRESS_TOPIC)[0]:
            if record.offset >= from_offset and record.key.startswith(f"{topic}/".encode()):
                self.produce(PROGRESS_TOPIC, None, record.key)

    def find_progress_end(self):
        return self.read(PROGRESS_TOPIC)[0][-1].offset + 1

    def committed(self, group, topic):
        """Return the group's offsets by partition."""
        partitions = [TopicPartition(topic, number) for number in self.topics()[topic].partitions]
        with self.consumer(group) as consumer:
            consumer.list_topics(topic, WAIT_S)
            return {item.partition: item.offset for item in consumer.committed(partitions, WAIT_S) if item.offset >= 0}


def contents(records_by_partition):
    """Return the records without their offsets, and without empty partitions."""
    return {
        partition: [(record.timestamp_ms, record.key, record.value, record.headers) for record in records]
        for partition, records in records_by_partition.items()
        if records
    }


def unread(records_by_partition, offsets):
    """Return the contents that a group with these offsets would still read."""
    return contents(
        {
            number: [item for item in records_by_partition.get(number, ()) if item.offset >= at]
            for number, at in offsets.items()
        }
    )


def random_source(folder, partitions, batches):
    """Return a topic with every codec and with transactions."""
    source = SourceTopic(folder, partitions)
    for log in source.logs:
        _, committed, starts = fill_randomly(log, Random(log.partition), batches, header_name="é")
        middle = starts[len(starts) // 2]
        log.upload(source.store, (0, middle), (middle, log.end))
        source.records[log.partition] = committed
    return source
