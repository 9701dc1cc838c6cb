"""Reading one topic touches no other, and finds it under the name that a scan of the whole bucket gives it."""

import pytest

from kit.builders.plugin_bucket import PartitionBuilder, bucket_of
from kit.harnesses.records import T0_MS, open_reader, read_all
from tierd.base.errors import StartRefused, UsageError
from tierd.reader.inventory.archive_contents import ArchiveContents
from tierd.remote.format.kafka_snapshots import KafkaTopicFile, KafkaTopicSettings, encode_kafka_topics, put_snapshot
from tierd.remote.object_keys import KafkaSeries


def partition(topic, records, append_ms=1, **fields):
    log = PartitionBuilder(topic, append_ms={records: append_ms}, **fields)
    log.data(T0_MS, records)
    return log, [(0, records)]


def test_other_topics_are_not_requested(tmp_path):
    wanted, others = partition("t", 3), [partition(name, 1) for name in ("t-1", "t2", "u")]
    bucket = bucket_of([wanted, partition("t", 2, topic_id=wanted[0].topic_id, partition=2), *others])
    requested = []
    bucket.store.before = lambda _, key: requested.append(key)
    with open_reader(bucket, tmp_path) as archive:
        assert [view.log_end for view in archive.topic("t").partitions] == [3, 0, 2]
        assert len(read_all(archive, "t")[0]) == 5
        assert not [key for key in requested for log, _ in others if str(log.topic_id) in key]
        assert not {bucket.keys.prefix, bucket.keys.topics_folder, bucket.keys.partitions_folder} & set(requested)
        assert [len(read_all(archive, name)[0]) for name in ("u", "t", "t-1")] == [1, 5, 1]


def test_names_agree_with_a_full_scan(tmp_path):
    old, internal = partition("t", 1, append_ms=1), partition("__consumer_offsets", 3)
    bucket = bucket_of([old, partition("t", 2, append_ms=2), internal])
    with open_reader(bucket, tmp_path) as archive:
        expected = ArchiveContents(archive.inventory).live
    assert expected.keys() == {"t", f"t.{old[0].topic_id}", f"__consumer_offsets.{internal[0].topic_id}"}
    with open_reader(bucket, tmp_path) as archive:
        assert {name: archive.topic(name) for name in expected} == expected


@pytest.mark.parametrize("name", ["order", "orders/", "orders\x1b"])
def test_unknown_topic_gets_a_suggestion(tmp_path, name):
    bucket = bucket_of([partition("orders", 1)])
    with open_reader(bucket, tmp_path) as archive, pytest.raises(UsageError, match=r"did you mean orders\?"):
        archive.topic(name)


def test_empty_bucket_is_not_an_unknown_topic(tmp_path):
    with open_reader(bucket_of([]), tmp_path) as archive, pytest.raises(StartRefused, match="contains no archive"):
        archive.topic("t")


def test_topic_that_only_kafkas_settings_list_is_explained(tmp_path):
    bucket = bucket_of([partition("orders", 1)])
    described = KafkaTopicSettings(topic="order", topic_id=None, partitions=1, replication_factor=1, overrides={})
    raw = encode_kafka_topics(KafkaTopicFile(T0_MS, (described,)))
    put_snapshot(bucket.store, bucket.keys, KafkaSeries.TOPICS, 0, raw)
    with open_reader(bucket, tmp_path) as archive, pytest.raises(UsageError, match="has only its settings"):
        archive.topic("order")
