"""The as-of store on MinIO, and the parts of S3's protocol that MinIO does not show."""

from uuid import uuid4
from xml.etree import ElementTree

import pytest

from kit.harnesses import daemon_ops
from kit.harnesses.bucket import in_s3
from tierd.base.clock import SystemClock
from tierd.base.errors import UsageError
from tierd.config.model import RemoteSettings
from tierd.remote.errors import NotFound, PreconditionFailed, RequestRefused
from tierd.remote.features.server import backend_of
from tierd.remote.stores.factory import open_bucket
from tierd.remote.stores.s3.direct_client import OperationCodec
from tierd.remote.stores.s3.responses import parse_versions
from tierd.storage.fs.posix_disk import PosixDisk

pytestmark = pytest.mark.s3


def set_versioning(bucket, status):
    store = bucket.bucket.store
    store.client.put_bucket_versioning(Bucket=store.bucket, VersioningConfiguration={"Status": status})


def mark_time():
    time_ms = SystemClock().now_ms()
    daemon_ops.until("the clock advances", lambda: SystemClock().now_ms() > time_ms + 1)
    return time_ms


def open_as_of(remote, time_ms):
    return open_bucket(remote.url, remote, PosixDisk(), SystemClock(), as_of_ms=time_ms)


@pytest.fixture
def bucket(minio_server):
    bucket = in_s3(minio_server, f"as-of-{uuid4()}")
    bucket.put(bucket.bucket.keys.archive, b"{}")
    return bucket


def test_deleted_overwritten_and_later_objects(bucket):
    plain = bucket.bucket.store
    bucket.put("tier/a/null.log", b"before versioning")
    set_versioning(bucket, "Enabled")
    for key in ("a/x.log", "b/a b+é", "c/deleted"):
        bucket.put(f"tier/{key}", b"0123456789")
    plain.delete(["tier/c/deleted"])
    expected, then = list(plain.list("tier/")), mark_time()
    for key in ("a/null.log", "a/x.log", "c/deleted", "d/later", *["b/a b+é"] * 20):
        bucket.put(f"tier/{key}", b"garbage")
    plain.delete(["tier/b/a b+é", "tier/tierd/archive.json"])

    with open_as_of(bucket.remote, then) as opened:
        store, etag = opened.store, expected[1].etag
        assert store.get("tier/a/x.log", 2, 5, if_match=etag) == b"234"
        assert store.pieces("tier/a/null.log", 0, 6, b"".join) == b"before"
        assert store.head("tier/b/a b+é") == store.get_with_info("tier/b/a b+é")[0]
        assert list(store.list("tier/")) == expected
        assert list(store.list("tier/a/", "tier/a/null.log")) == [expected[1]]
        assert list(store.list_folders("tier/")) == ["tier/a/", "tier/b/", "tier/tierd/"]
        with pytest.raises(PreconditionFailed):
            store.get("tier/a/x.log", if_match=plain.head("tier/a/x.log").etag)
        with pytest.raises(RequestRefused):
            store.get("tier/a/x.log", 10, 11)
        set_versioning(bucket, "Suspended")
        bucket.put("tier/a/null.log", b"replaced")
        for key in ("c/deleted", "d/later", "a/x", "a/null.log"):
            with pytest.raises(NotFound):
                store.get(f"tier/{key}")

    versions = list(plain.iter_versions("tier/"))
    for size in range(1, len(versions)):
        assert list(plain.iter_versions("tier/", first_page=size)) == versions


def test_buckets_without_versioning_are_refused(bucket, tmp_path):
    for remote in (bucket.remote, RemoteSettings(url=f"file:{tmp_path}"), RemoteSettings(url="az://container/")):
        with pytest.raises(UsageError, match="versioning"), open_as_of(remote, mark_time()) as opened:
            opened.store.get("tier/a")


def test_thaw_names_the_version(bucket, monkeypatch):
    def restore_object(**params):
        requested.append(params["VersionId"])
        return {}

    set_versioning(bucket, "Enabled")
    bucket.put("tier/a.log", b"cold")
    version_id, then, requested = bucket.bucket.store.head_object("tier/a.log")["VersionId"], mark_time(), []
    bucket.damage("tier/a.log", None)
    with open_as_of(bucket.remote, then) as opened:
        store = backend_of(opened.store)
        monkeypatch.setattr(store.version_reader.client, "restore_object", restore_object)  # MinIO has no Glacier
        store.thaw("tier/a.log", store.thawing("tier/a.log").storage_class, 1, "Bulk")
    assert requested == [version_id]


def test_order_of_the_response_decides_within_one_second(bucket):
    entries = (
        f"<{tag}><Key>k</Key><VersionId>{number}</VersionId><IsLatest>false</IsLatest><Size>1</Size>"
        f"<LastModified>2026-01-01T00:00:00.000Z</LastModified></{tag}>"
        for number, tag in enumerate(["DeleteMarker", "Version", "DeleteMarker", "Version"])
    )
    codec = OperationCodec(bucket.bucket.store.client.meta.service_model.operation_model("ListObjectVersions"))
    listing = "".join([*entries, "<IsTruncated>false</IsTruncated>"])
    page = codec.decode(200, {}, ElementTree.fromstring(f"<Result>{listing}</Result>"))
    assert [version.version_id for version in parse_versions(page)] == ["0", "1", "2", "3"]
