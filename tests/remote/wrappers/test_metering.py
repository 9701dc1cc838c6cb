"""Metering of bucket requests and bytes."""

from pathlib import Path

import pytest

from kit.fakes.clock import FakeClock
from tierd.base.ids import Uuid
from tierd.config.model import RemoteSettings
from tierd.remote.crc import crc32c
from tierd.remote.object_keys import Keys
from tierd.remote.stores.factory import open_store
from tierd.remote.wrappers.metering import NO_TOPIC, RequestUsage, UsageMeter, create_topic_resolver, price_class
from tierd.storage.fs.posix_disk import PosixDisk

ID = Uuid(bytes(range(16)))
KEYS = Keys("p/")


@pytest.mark.parametrize("topic", ["orders", "a-b.c_d"])
def test_keys_are_attributed_to_their_topic(topic: str) -> None:
    resolve = create_topic_resolver(KEYS)
    for key in (
        f"p/{topic}-{ID}/0/00000000000000000000-{ID}.log",
        f"p/{topic}-{ID}/",
        KEYS.head(topic, ID, 3),
        KEYS.topic_file(topic, ID),
    ):
        assert resolve(key) == topic, key
    for key in ("p/", KEYS.owner_folder, KEYS.owner(7), "p/foreign", f"p/{ID}/x", "elsewhere"):
        assert resolve(key) == NO_TOPIC, key


def test_file_store_calls_are_metered_as_s3_requests(tmp_path: Path) -> None:
    meter = UsageMeter(create_topic_resolver(Keys("")))
    store = open_store(f"file:{tmp_path}", RemoteSettings(), disk=PosixDisk(), clock=FakeClock(), meter=meter).store
    key = f"t-{ID}/0/x.log"
    store.put(key, b"12345", crc32c=crc32c(b"12345"))
    assert store.get(key, 1, 3) == b"23"
    store.get_with_info(key)
    store.head(key)
    part = bytes(5 * 1024 * 1024)
    upload = store.begin_upload(key + "2", part_bytes=len(part))
    upload.put_part(1, part, crc32c=crc32c(part))
    upload.complete()
    store.begin_upload(key + "3").abort()
    assert len(list(store.list(""))) == 2
    store.delete([key, key + "2"])
    assert {operation: used for (topic, operation), used in meter.totals.items() if topic == "t"} == {
        "PutObject": RequestUsage(1, 5, 0),
        "GetObject": RequestUsage(2, 0, 7),
        "HeadObject": RequestUsage(1),
        "CreateMultipartUpload": RequestUsage(2),
        "UploadPart": RequestUsage(1, len(part), 0),
        "CompleteMultipartUpload": RequestUsage(1),
        "AbortMultipartUpload": RequestUsage(1),
        "DeleteObjects": RequestUsage(1),
    }
    assert meter.totals[NO_TOPIC, "ListObjectsV2"] == RequestUsage(1)


def test_operations_map_to_price_classes() -> None:
    assert [price_class(name) for name in ("PutObject", "UploadPart", "ListObjectsV2", "CopyObject")] == ["write"] * 4
    assert [price_class(name) for name in ("GetObject", "HeadObject")] == ["read"] * 2
    assert [price_class(name) for name in ("DeleteObjects", "AbortMultipartUpload")] == ["delete"] * 2
