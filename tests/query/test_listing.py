"""The listing of an archive needs no segment downloads, and marks what it has estimated."""

from dataclasses import replace

import pytest

from kit.builders.deletions import HOUR_MS, DeletionBucket, forty_records
from kit.builders.plugin_bucket import PartitionBuilder, bucket_of
from kit.builders.small_partitions import RequestLog
from kit.harnesses.records import T0_MS, open_reader, read_all
from tierd.query.listing import OffsetGap, TimeRange, find_time_range
from tierd.query.records.selection import Selection
from tierd.reader.inventory.deleted_records import Deadline
from tierd.remote.crc import crc32c
from tierd.remote.errors import AccessRefused, ObjectArchived
from tierd.remote.format.head_pages import PageTotals
from tierd.remote.format.heads import Gap
from tierd.remote.format.kafka_snapshots import KafkaTopicFile, KafkaTopicSettings, encode_kafka_topics
from tierd.remote.object_keys import KafkaSeries


@pytest.fixture
def built():
    return DeletionBucket()


@pytest.fixture
def listed(built, tmp_path):
    def listed(name=None, **options):
        with open_reader(built.bucket, tmp_path, **options) as archive:
            return archive.listing(name).topics

    return listed


def test_one_small_request_per_partition(built, listed):
    built.describe(built.add(forty_records()), partitions=2)
    requests = RequestLog(built.store)
    (topic,) = listed()
    assert [key[-4:] for key in requests.gets.elements() if "/tierd/" not in key] == [".log"]
    assert [(part.start, part.stop, part.segments) for part in topic.partitions] == [(0, 40, 4), (0, 0, 0)]
    assert (topic.min_timestamp_ms, topic.max_timestamp_ms) == (T0_MS, T0_MS + 39_000)
    assert not topic.is_min_timestamp_exact
    assert topic.size_bytes == len(forty_records().log())


def test_objects_in_glacier_are_listed(built, listed, caplog):
    def refuse(operation, key):
        if key.endswith((".log", ".indexes")):
            raise ObjectArchived(key, "InvalidObjectState", "in Glacier")

    built.add(forty_records())
    built.store.before = refuse
    assert (listed()[0].min_timestamp_ms, caplog.text) == (T0_MS + 9000, "")


def test_recorded_timestamps_are_exact_unless_the_segment_has_deleted_records(built, tmp_path):
    built.add(forty_records())
    with open_reader(built.bucket, tmp_path) as archive:
        rows = [read.row for read in archive.read("t", Selection()).plans[0].reads]
    segments = [replace(row.remote, smallest_timestamp_ms=T0_MS - row.remote.base) for row in rows]
    requests = RequestLog(built.store)
    totals = [PageTotals.of(segments)]
    assert find_time_range(built.bucket, totals, segments[0], 0) == TimeRange(T0_MS - 30, T0_MS + 39_000, True)
    assert not find_time_range(built.bucket, totals, segments[0], 1).is_min_exact
    assert not requests.gets


def test_gaps_and_corrupt_metadata_are_shown(built, listed):
    log = built.add(forty_records(), gaps=(Gap(start=10, stop=15, reason="test"),), lost=((32, 34),))
    built.remove_segments(log, 10)
    key = built.keys.topic_file("t", log.topic_id)
    built.store.put(key, b"{", crc32c=crc32c(b"{"))
    (topic,) = listed("t")
    assert topic.partitions[0].gaps == (OffsetGap(10, 15, True), OffsetGap(15, 20, False), OffsetGap(32, 34, False))
    assert topic.unreadable == (key,)


def test_deleted_topics_are_listed_while_they_are_recoverable(built, listed):
    old, gone = built.delete_topic(built.add(forty_records())), built.delete_topic(built.add(forty_records("u")))
    built.remove_segments(gone, 0, 10, 20, 30)
    built.add(forty_records(), log_start=15)
    assert listed() == listed("t")
    live, deleted = listed()
    assert (deleted.name, deleted.deleted_ms, deleted.deadline) == (
        f"t.{old.topic_id}",
        T0_MS,
        Deadline(T0_MS + HOUR_MS),
    )
    (part,) = live.partitions
    assert (live.name, live.deleted_ms, part.start, part.deleted.start, part.deleted.stop) == ("t", None, 15, 0, 15)
    assert listed(include_deleted=True)[0].partitions[0].start == 0


def test_topic_that_kafka_has_deleted_is_marked_and_readable(built, tmp_path):
    log = built.add(forty_records(), node=1)
    entry = KafkaTopicSettings(
        topic="t", topic_id=log.topic_id, partitions=1, replication_factor=1, overrides={}, deleted_ms=T0_MS
    )
    raw = encode_kafka_topics(KafkaTopicFile(T0_MS, (entry,)))
    built.store.put(built.keys.kafka_snapshot(KafkaSeries.TOPICS, 1), raw, crc32c=crc32c(raw))
    with open_reader(built.bucket, tmp_path) as archive:
        (topic,) = archive.listing().topics
        assert (topic.kafka_deleted_ms, topic.deleted_ms, topic.deadline) == (T0_MS, None, None)
        assert len(read_all(archive, "t")[0]) == 40


def test_read_after_a_listing_knows_the_open_transactions(built, tmp_path):
    log = forty_records()
    log.data(T0_MS, producer=(1, 0))
    built.add(log, [(0, 41)])
    with open_reader(built.bucket, tmp_path) as archive:
        archive.listing()
        assert archive.topic("t").partitions[0].last_stable == 40


def test_reader_needs_no_access_to_the_reports(tmp_path):
    log = PartitionBuilder("t")
    log.data(5000)
    bucket = bucket_of([(log, [(0, 1)])])

    def deny_reports(operation, key):
        if key in (bucket.keys.coverage, bucket.keys.nodes_folder):
            error = AccessRefused("AccessDenied")
            error.denied = True
            raise error

    bucket.store.before = deny_reports
    with open_reader(bucket, tmp_path) as archive:
        assert [note.kind for note in archive.listing().not_covered] == ["archive_end"]
