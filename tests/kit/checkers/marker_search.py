"""Searches files and objects for a value that only the erased records contain."""

from contextlib import suppress
from pathlib import Path

from kit.checkers.compressed_objects import expand
from kit.harnesses.bucket import BucketFixture
from tierd.remote.stores.s3.store import S3Store

MARKER = b"card-4111-1111-1111-1111"


def search_files(*roots: Path, marker: bytes = MARKER) -> list[Path]:
    """Return the files under *roots* that contain *marker*."""
    found = []
    for path in (path for root in roots for path in sorted(root.rglob("*"))):
        with suppress(FileNotFoundError):  # a running daemon has removed it
            found += [path] if path.is_file() and marker in expand(path.read_bytes()) else []
    return found


def search_bucket(remote_bucket: BucketFixture, marker: bytes = MARKER) -> list[str]:
    """Return the key of each object version that contains *marker*, and of each open multipart upload of a segment."""
    if remote_bucket.folder is not None:
        return [str(path) for path in search_files(remote_bucket.folder, marker=marker)]
    store = remote_bucket.bucket.store
    assert isinstance(store, S3Store)
    found = [upload.key for upload in store.list_uploads("") if upload.key.endswith(".log")]
    for page in store.client.get_paginator("list_object_versions").paginate(Bucket=store.bucket):
        for version in page.get("Versions", ()):
            with suppress(store.client.exceptions.NoSuchKey):
                response = store.client.get_object(
                    Bucket=store.bucket, Key=version["Key"], VersionId=version["VersionId"]
                )
                found += [version["Key"]] if marker in expand(response["Body"].read()) else []
    return found


def count_outside_wal(remote_bucket: BucketFixture) -> int:
    """The number of WAL objects with the marker depends on when the cuts were taken."""
    return sum(not key.endswith(".wal") for key in search_bucket(remote_bucket))
