"""What an erasure reports when the bucket denies a request."""

import pytest

from kit.fakes.clock import FakeClock
from kit.fakes.memory_store import MemoryStore
from tierd.base.ids import PartitionId, Uuid
from tierd.remote.crc import crc32c
from tierd.remote.errors import AccessRefused, RequestRefused
from tierd.remote.features.not_checked import VersionsUnreadable
from tierd.remote.features.server import identify_s3_server
from tierd.remote.features.versioning import ObjectVersion
from tierd.remote.object_keys import Keys, ObjectKind, SegmentName
from tierd.remote.store import DeleteOutcome
from tierd.remote.stores.factory import Bucket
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


class UnknownVersioning(MemoryStore):
    """Refuses GetBucketVersioning. It has one old version, unless it refuses their listing with `refusal`."""

    refusal = None

    def __init__(self):
        super().__init__(FakeClock())
        self.old = [KEYS.segment(SegmentName("t", ID, 0, 0, ID), ObjectKind.LOG)]

    def keeps_versions(self):
        raise RequestRefused("", "MethodNotAllowed", "no")

    def list_versions(self, prefix):
        if self.refusal == "NotImplemented":
            raise VersionsUnreadable(prefix, self.refusal)
        if self.refusal:
            raise RequestRefused(prefix, self.refusal, "no")
        for key in self.old:
            yield (ObjectVersion(key=key, version_id="1", size=1, modified_ms=0, marker=False, current=False),)

    def delete_versions(self, targets):
        self.old = [key for key in self.old if (key, "1") not in targets]
        return ()


def test_versions_are_erased_although_the_versioning_state_is_refused():
    store = UnknownVersioning()
    objects = TopicObjects(create_bucket(store), "t")
    assert (objects.erase(PART, 1, (), ()), objects.remainders, store.old) == ([], [], [])


@pytest.mark.parametrize(("refusal", "kinds"), [("NotImplemented", []), ("InvalidRequest", ["not_checked"])])
def test_only_a_server_without_version_listings_has_no_versions(refusal, kinds):
    store = UnknownVersioning()
    store.refusal = refusal
    objects = TopicObjects(create_bucket(store), "t")
    assert objects.erase(PART, 1, (), ()) == []
    assert [remainder.kind for remainder in objects.remainders] == kinds


def test_soft_delete_is_reported_for_google_cloud_storage_only():
    store = UnknownVersioning()
    for host, expected in (("storage.googleapis.com", [("backups", False, True)]), ("s3.example", [])):
        store.server_kind = identify_s3_server(host, {})
        remainders = TopicObjects(create_bucket(store), "t").remainders
        assert [(found.kind, found.failed, "soft delete" in found.detail) for found in remainders] == expected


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
