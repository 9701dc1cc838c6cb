"""Which folders of a bucket count as topics and partitions."""

from kit.fakes.clock import FakeClock
from kit.fakes.memory_store import MemoryStore
from tierd.base.ids import Uuid
from tierd.reader.listing.folders import PartitionKey, list_partitions, list_topics
from tierd.remote.crc import crc32c
from tierd.remote.object_keys import Keys
from tierd.remote.stores.factory import Bucket

KEYS, TOPIC_ID = Keys("p/"), Uuid(b"a" * 16)


def bucket_with(*folders: str) -> Bucket:
    store = MemoryStore(FakeClock())
    for folder in folders:
        store.put(f"{folder}object", b"", crc32c=crc32c(b""))
    return Bucket(store, KEYS, "memory:")


def test_name_does_not_select_longer_names_or_other_folders() -> None:
    bucket = bucket_with(
        KEYS.topic_folder("a", TOPIC_ID), KEYS.topic_folder("a-b", TOPIC_ID), "p/a-c/", KEYS.own_folder
    )
    assert sorted(list_topics(bucket)) == [("a", TOPIC_ID), ("a-b", TOPIC_ID)]
    assert list(list_topics(bucket, "a")) == [("a", TOPIC_ID)]


def test_only_a_number_as_in_object_keys_names_a_partition() -> None:
    bucket = bucket_with(
        *(f"{KEYS.topic_folder('a', TOPIC_ID)}{name}/" for name in ("0", "10", "07", "-1", "²", "old"))
    )
    assert list_partitions(bucket, "a", TOPIC_ID) == [PartitionKey("a", TOPIC_ID, number) for number in (0, 10)]
