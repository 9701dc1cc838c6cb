"""The tag of segment data, and its permission. The denials of AWS and Azure are imitated."""

from contextlib import closing
from dataclasses import replace
from uuid import uuid4

import pytest
from botocore.exceptions import ClientError

from kit.harnesses.doctor import doctor
from kit.servers import azurite, seaweedfs
from tierd.base.clock import SystemClock
from tierd.remote.crc import crc32c
from tierd.remote.errors import AccessRefused
from tierd.remote.stores.s3.client import RequestDefaults
from tierd.remote.stores.s3.store import S3Store

TAGGING = "--set=remote.segment.tag.enable=true"


def put(store, key):
    store.put(key, b"x", crc32c=crc32c(b"x"))


def put_in_parts(store, key):
    upload = store.begin_upload(key)
    upload.put_part(1, b"x", crc32c=crc32c(b"x"))
    upload.complete()


@pytest.fixture
def store(minio_server):
    options = replace(seaweedfs.options(minio_server.endpoint), tags_segments=True)
    with closing(S3Store(minio_server.bucket(f"tags-{uuid4().hex}"), options, clock=SystemClock())) as opened:
        yield opened


@pytest.mark.s3
@pytest.mark.parametrize(("write", "is_direct"), [(put, True), (put, False), (put_in_parts, False)])
def test_only_segment_data_is_tagged(store, write, is_direct):
    if not is_direct:
        store.client.meta.events.register("before-call.s3", lambda **_: None)
    for key in ("t/0.log", "t.log/0.indexes", "t/0.rsm-manifest", "tierd/archive.json"):
        write(store, key)
        expected = [{"Key": "tierd", "Value": "segment-data"}] if key == "t/0.log" else []
        assert store.client.get_object_tagging(Bucket=store.bucket, Key=key)["TagSet"] == expected


def assert_denial_names(store, permission):
    for write in (put, put_in_parts):
        with pytest.raises(AccessRefused, match=f"remote.segment.tag.enable also needs .*{permission}"):
            write(store, "0.log")


@pytest.mark.s3
def test_missing_s3_permission_is_named(store, minio_server, monkeypatch, capsys, tmp_path):
    add_defaults = RequestDefaults.__call__

    def deny_tags(self, params, model, **_):
        add_defaults(self, params, model)
        if "Tagging" in params:
            raise ClientError({"Error": {"Code": "AccessDenied", "Message": "Access Denied"}}, model.name)

    for name, value in minio_server.env.items():
        monkeypatch.setenv(name, value)
    words = ["--data", tmp_path / "data", "--remote", f"s3://{store.bucket}/tier/", TAGGING]
    words.append(f"--set=remote.s3.endpoint={minio_server.endpoint}")
    of_other_buckets = set(store.list_uploads("tier/tierd/probe-"))  # MinIO lists those too
    assert doctor(capsys, *words).problems == {}
    assert set(store.list_uploads("tier/tierd/probe-")) <= of_other_buckets
    monkeypatch.setattr(RequestDefaults, "__call__", deny_tags)
    assert doctor(capsys, *words).problems == {"s3:PutObjectTagging": "fail"}
    assert_denial_names(store, "s3:PutObjectTagging")


@pytest.mark.azure
def test_missing_azure_permission_is_named(azurite_server, monkeypatch, capsys, tmp_path):
    def deny_tags(exchange, reply):
        if is_denied and "x-ms-tags" in exchange.headers:
            reply.status, reply.headers["x-ms-error-code"] = 403, "AuthorizationPermissionMismatch"

    container = azurite_server.create_container()
    words = ("--data", tmp_path / "data", "--remote", f"az://{container}/tier/", TAGGING)
    with azurite.proxy_to(azurite_server, deny_tags) as url:
        monkeypatch.setenv("AZURE_STORAGE_CONNECTION_STRING", replace(azurite_server, url=url).connection_string)
        for is_denied in (False, True):
            assert doctor(capsys, *words).text("tags").startswith("fail" if is_denied else "pass")
        with closing(azurite.open_container(container, tags_segments=True)) as store:
            assert list(store.list("")) == []
            assert_denial_names(store, "Storage Blob Data Owner")
