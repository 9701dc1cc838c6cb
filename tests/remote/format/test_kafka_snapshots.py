"""The formats and readers of Kafka's archived group offsets and topic settings."""

import pytest
import zstandard

from kit.fakes.clock import FakeClock
from kit.fakes.memory_store import MemoryStore
from tierd.base.errors import CorruptFile
from tierd.base.ids import Uuid
from tierd.remote.format.documents import NewerFormat
from tierd.remote.format.group_offsets import (
    GroupFile,
    GroupOffset,
    GroupOffsets,
    KafkaGroupFile,
    LogPosition,
    encode_kafka_groups,
    parse_kafka_groups,
    read_kafka_group_offsets,
)
from tierd.remote.format.kafka_snapshots import (
    KafkaTopicFile,
    KafkaTopicSettings,
    encode_kafka_topics,
    parse_kafka_topics,
    put_snapshot,
)
from tierd.remote.object_keys import KafkaSeries, KafkaSnapshotKey, Keys

KEYS, ID = Keys("p/"), Uuid(b"i" * 16)
GROUPS = b"""{"version":1,"taken_ms":9,"imported":[[4,1,70]]}
{"group":"g","offsets":[["t","aWlpaWlpaWlpaWlpaWlpaQ",0,5,2,"m",8]]}
{"offsets":1}
"""
TOPICS = b"""{"version":1,"taken_ms":9}
{"topic":"t","topic_id":"aWlpaWlpaWlpaWlpaWlpaQ","kafka_topic_id":null,"partitions":2,"replication_factor":3,\
"overrides":{"a":"1"},"inherited":{"b":"2"},"deleted_ms":null}
{"topics":1}
"""
TOPIC = KafkaTopicSettings(
    topic="t", topic_id=ID, partitions=2, replication_factor=3, overrides={"a": "1"}, inherited={"b": "2"}
)
OFFSETS = GroupFile(9, (GroupOffsets("g", (GroupOffset("t", ID, 0, 5, 2, "m", 8),)),))
FORMATS = [
    (GROUPS, KafkaGroupFile(OFFSETS, {4: LogPosition(1, 70)}), encode_kafka_groups, parse_kafka_groups),
    (TOPICS, KafkaTopicFile(9, (TOPIC,)), encode_kafka_topics, parse_kafka_topics),
]


@pytest.mark.parametrize(("text", "value", "encode", "parse"), FORMATS, ids=["groups", "topics"])
def test_format_matches_recorded_bytes_and_rejects_damage(text, value, encode, parse):
    assert zstandard.ZstdDecompressor().stream_reader(encode(value)).read() == text
    assert parse(zstandard.compress(text), "key") == value
    first, second, last = text.splitlines(keepends=True)
    for damaged in (b"", first + second, first + last, text + last, text.replace(b'"aWlp', b'"!')):
        with pytest.raises(CorruptFile):
            parse(zstandard.compress(damaged), "key")
    with pytest.raises(NewerFormat):
        parse(zstandard.compress(text.replace(b'"version":1', b'"version":2')), "key")


def test_keys_are_parsed():
    assert KEYS.kafka_snapshot(KafkaSeries.TOPICS, 7) == "p/tierd/kafka/topics/0000000007.zst"
    assert KEYS.parse("p/tierd/kafka/groups/0000000007.zst") == KafkaSnapshotKey(KafkaSeries.GROUPS, 7)
    assert KEYS.parse("p/tierd/kafka/groups/7.zst") is KEYS.parse("p/tierd/kafka/other/0000000007.zst") is None


@pytest.mark.parametrize(("until_ms", "taken_ms"), [(None, 40), (39, 30), (30, 30), (15, 20)])
def test_offsets_are_read_as_of_a_time_but_not_from_an_incomplete_import(until_ms, taken_ms):
    store = MemoryStore(FakeClock())
    assert read_kafka_group_offsets(store, KEYS) is None
    for sequence, (time_ms, imported) in enumerate([(10, {}), (20, {}), (30, None), (40, None)]):
        raw = encode_kafka_groups(KafkaGroupFile(GroupFile(time_ms, ()), imported))
        put_snapshot(store, KEYS, KafkaSeries.GROUPS, sequence, raw)
    put_snapshot(store, KEYS, KafkaSeries.GROUPS, 4, b"corrupt")
    assert read_kafka_group_offsets(store, KEYS, until_ms).taken_ms == taken_ms


def test_offsets_that_a_snapshot_lacks_come_from_the_next_one_that_has_them():
    def group(name, offset, *partitions):
        return GroupOffsets(name, tuple(GroupOffset("t", ID, number, offset, 2, "", 8) for number in partitions))

    store = MemoryStore(FakeClock())
    snapshots = {
        10: (group("deleted", 1, 0),),
        20: (group("old", 2, 0),),
        30: (group("new", 3, 0), group("old", 3, 0, 1)),
        40: (group("new", 4, 0), group("old", 4, 0, 1)),
    }
    for sequence, snapshot in enumerate(snapshots.items()):
        put_snapshot(
            store, KEYS, KafkaSeries.GROUPS, sequence, encode_kafka_groups(KafkaGroupFile(GroupFile(*snapshot)))
        )
    found = read_kafka_group_offsets(store, KEYS, 25)
    offsets = [(item.group, entry.partition, entry.offset) for item in found.groups for entry in item.offsets]
    assert (found.taken_ms, sorted(offsets)) == (20, [("new", 0, 3), ("old", 0, 2), ("old", 1, 3)])
