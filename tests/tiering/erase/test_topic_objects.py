"""What an erasure reports when the bucket denies a request."""

from kit.fakes.clock import FakeClock
from tierd.base.ids import PartitionId, Uuid
from tierd.remote.crc import crc32c
from tierd.remote.errors import AccessRefused, RequestRefused
from tierd.remote.memory_store import MemoryStore
from tierd.remote.object_keys import Keys, ObjectKind, SegmentName
from tierd.remote.store import DeleteOutcome
from tierd.remote.store_factory import Bucket
from tierd.tiering.erase.topic_objects import TopicObjects, find_partitions

ID, KEYS = Uuid(b"i" * 16), Keys("p/")
PART = PartitionId(ID, 0)


def create_bucket(store):
    for topic, partition in (("t", 0), ("t-1", 1)):
        store.put(KEYS.segment(SegmentName(topic, ID, partition, 0, ID), ObjectKind.LOG), b"x", crc32c=crc32c(b"x"))
    return Bucket(store, KEYS, "memory:")


def test_topic_with_a_longer_name_is_not_found():
    assert find_partitions(create_bucket(MemoryStore(FakeClock())), "t") == {PART}


def test_denied_and_ignored_deletes_are_failures():
    for refusal, reason in (("AccessDenied", "AccessDenied"), (None, "still listed")):

        class Store(MemoryStore):
            def delete(self, keys, refusal=refusal):
                return tuple(DeleteOutcome(key, refusal) for key in keys)

        (remainder,) = TopicObjects(create_bucket(Store(FakeClock())), "t").erase(PART, 1, (), ())
        assert (remainder.kind, remainder.failed, reason in remainder.detail) == ("delete_refused", True, True)


def test_versions_that_cannot_be_listed_are_a_failure():
    class Store(MemoryStore):
        def keeps_versions(self):
            return True

        def list_versions(self, prefix):
            yield from ()
            raise RequestRefused(prefix, "NotImplemented", "no")

        def delete_versions(self, targets):
            return ()

    objects = TopicObjects(create_bucket(Store(FakeClock())), "t")
    assert objects.erase(PART, 1, (), ()) == []
    assert [(remainder.kind, remainder.failed) for remainder in objects.remainders] == [("not_checked", True)]


def test_denied_abort_of_an_upload_does_not_keep_the_objects():
    class Store(MemoryStore):
        def abort_upload(self, key, upload_id):
            error = AccessRefused("AccessDenied")
            error.denied = True
            raise error

    bucket = create_bucket(Store(FakeClock()))
    bucket.store.begin_upload(KEYS.segment(SegmentName("t", ID, 0, 5, ID), ObjectKind.LOG))
    (remainder,) = TopicObjects(bucket, "t").erase(PART, 9, (), ())
    assert (remainder.kind, remainder.failed, "AccessDenied" in remainder.detail) == ("delete_refused", True, True)
    assert list(bucket.store.list(KEYS.topic_folder("t", ID))) == []


def test_refusal_names_a_bounded_number_of_objects():
    class Store(MemoryStore):
        def delete(self, keys):
            return tuple(DeleteOutcome(key, "AccessDenied") for key in keys)

    bucket = create_bucket(Store(FakeClock()))
    for base in range(1, 9):
        bucket.store.put(KEYS.segment(SegmentName("t", ID, 0, base, ID), ObjectKind.LOG), b"x", crc32c=crc32c(b"x"))
    (remainder,) = TopicObjects(bucket, "t").erase(PART, 9, (), ())
    assert f"{5:020}-{ID}.log and 3 more objects" in remainder.detail
    assert remainder.segments == 9
