"""Parsing bucket URLs and creating their stores."""

from pathlib import Path

import pytest

from kit.fakes.clock import FakeClock
from tierd.base.errors import UsageError
from tierd.config.bucket import S3
from tierd.config.model import RemoteSettings
from tierd.config.urls import BucketLocation
from tierd.remote.stores.factory import advise_on_empty_location, open_store, parse_location
from tierd.remote.stores.file.store import FileStore
from tierd.remote.stores.s3.store import S3Store
from tierd.storage.fs.posix_disk import PosixDisk


@pytest.mark.parametrize(
    ("url", "location"),
    [
        ("s3://bucket", BucketLocation("s3", "bucket", "")),
        ("s3://bucket/", BucketLocation("s3", "bucket", "")),
        ("s3://bucket/tier/", BucketLocation("s3", "bucket", "tier/")),
        ("s3://bucket/a/b", BucketLocation("s3", "bucket", "a/b")),
        ("file:/var/lib/x", BucketLocation("file", "/var/lib/x", "")),
    ],
)
def test_parses_bucket_urls(url: str, location: BucketLocation) -> None:
    assert parse_location(url) == location


@pytest.mark.parametrize("url", ["", "s3:bucket", "s3://", "s3:///x", "file:", "ftp://x/y", "var/lib"])
def test_invalid_bucket_url_is_rejected(url: str) -> None:
    with pytest.raises(UsageError, match="s3://BUCKET/PREFIX/, az://CONTAINER/PREFIX/ or file:DIR"):
        parse_location(url)


def test_open_store_selects_the_backend_by_scheme(tmp_path: Path) -> None:
    disk, clock = PosixDisk(), FakeClock()
    bucket = open_store(f"file:{tmp_path}", RemoteSettings(), disk=disk, clock=clock)
    assert isinstance(bucket.store, FileStore)
    assert bucket.keys.prefix == ""
    remote = RemoteSettings(s3=S3(endpoint="http://127.0.0.1:9"))
    bucket = open_store("s3://b/tier/", remote, disk=disk, clock=clock)
    assert isinstance(bucket.store, S3Store)
    assert (bucket.store.bucket, bucket.keys.prefix) == ("b", "tier/")
    bucket.store.client.close()


@pytest.mark.parametrize(("url", "has_hint"), [("s3://b/logs", True), ("s3://b/logs/", False), ("file:/logs", False)])
def test_advice_for_an_empty_location_suggests_a_missing_trailing_slash(url, has_hint):
    assert (f"try {url}/" in advise_on_empty_location(url)) == has_hint
