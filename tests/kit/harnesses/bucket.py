"""A test's direct access to a bucket and its catalog, and checks for objects that the catalog does not account for."""

import fnmatch
import json
import sqlite3
from collections import defaultdict
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from pathlib import Path

from kit.servers.minio import S3Server
from kit.servers.seaweedfs import ACCESS_KEY, SECRET_KEY, SeaweedServer
from tierd.base.clock import SystemClock
from tierd.config.bucket import S3
from tierd.config.model import RemoteSettings
from tierd.remote.crc import crc32c
from tierd.remote.object_keys import PROBE_PREFIX, Keys
from tierd.remote.stores.factory import Bucket, open_store
from tierd.storage.fs.posix_disk import PosixDisk

SUFFIXES = frozenset({".log", ".indexes", ".rsm-manifest"})
META = ".tierd-meta"
_FINISHED = 1


@dataclass(frozen=True, slots=True)
class BucketFixture:
    """The settings that point tierd at a bucket, and a direct connection to it for the test."""

    bucket: Bucket
    folder: Path | None
    """The directory of a `file:` bucket."""
    remote: RemoteSettings
    settings: dict[str, str] = field(default_factory=dict)
    env: dict[str, str] = field(default_factory=dict)

    @property
    def url(self) -> str:
        return self.bucket.url

    def objects(self) -> list[str]:
        return [info.key for info in self.bucket.store.list(self.bucket.keys.prefix)]

    def glob(self, pattern: str) -> list[str]:
        """Return the sorted keys that match the glob *pattern* after the prefix."""
        return sorted(fnmatch.filter(self.objects(), self.bucket.keys.prefix + pattern))

    def put(self, key: str, raw: bytes) -> None:
        self.bucket.store.put(key, raw, crc32c=crc32c(raw))

    def damage(self, key: str, raw: bytes | None) -> None:
        """Overwrite an object, or delete it if *raw* is None. In a directory bucket, its metadata file is left
        unchanged."""
        if self.folder is not None and raw is not None:
            (self.folder / key).write_bytes(raw)
        elif self.folder is not None:
            (self.folder / key).unlink()
        elif raw is not None:
            self.put(key, raw)
        else:
            self.bucket.store.delete([key])

    @property
    def set_args(self) -> list[str]:
        """The settings as `--set` arguments."""
        return [word for pair in self.settings.items() for word in ("--set", "=".join(pair))]

    def config(self, file: Path) -> list[str]:
        """Write the settings to *file* and return the `-c` arguments, for commands without `--set`."""
        file.write_text("".join(f'{key} = "{value}"\n' for key, value in self.settings.items()))
        return ["-c", str(file)]

    def via_proxy(self, endpoint: str) -> BucketFixture:
        """Point tierd at a proxy. The test's own connection stays direct."""
        return replace(self, settings=self.settings | {"remote.s3.endpoint": endpoint})

    def with_prefix(self, name: str) -> BucketFixture:
        """Return a nested prefix of this bucket. This avoids new buckets, for which SeaweedFS allocates whole
        volumes."""
        if self.folder is not None:
            return in_folder(self.folder / name)
        inner = Bucket(self.bucket.store, Keys(f"{self.bucket.keys.prefix}{name}/"), f"{self.url}{name}/")
        return replace(self, bucket=inner, remote=self.remote.model_copy(update={"url": inner.url}))

    def mirror(self, folder: Path) -> None:
        """Make the set of keys equal to that of the directory bucket *folder*. Existing objects are not rewritten."""
        if folder == self.folder:
            return
        source, prefix, existing = in_folder(folder), self.bucket.keys.prefix, set(self.objects())
        wanted = {prefix + key for key in source.objects()}
        for key in wanted - existing:
            self.put(key, source.bucket.store.get(key.removeprefix(prefix)))
        self.bucket.store.delete(sorted(existing - wanted))

    @contextmanager
    def assert_unchanged(self) -> Iterator[None]:
        """Assert that the block changes no object."""
        before = list(self.bucket.store.list(self.bucket.keys.prefix))
        yield
        assert list(self.bucket.store.list(self.bucket.keys.prefix)) == before


def in_folder(folder: Path) -> BucketFixture:
    remote = RemoteSettings(url=f"file:{folder}")
    return BucketFixture(_open(remote), folder, remote)


def in_s3(server: S3Server | SeaweedServer, name: str) -> BucketFixture:
    """Create the bucket *name* on *server*; the archive's prefix is `tier/`."""
    s3 = S3(endpoint=server.endpoint, region="us-east-1", access_key_id=ACCESS_KEY, secret_access_key=SECRET_KEY)
    settings = {"remote.s3.endpoint": server.endpoint, "remote.s3.region": "us-east-1"}
    remote = RemoteSettings(url=f"s3://{server.bucket(name)}/tier/", s3=s3)
    return BucketFixture(_open(remote), None, remote, settings, server.env)


def _open(remote: RemoteSettings) -> Bucket:
    assert remote.url is not None
    return open_store(remote.url, remote, disk=PosixDisk(), clock=SystemClock())


@contextmanager
def _reading(path: Path) -> Iterator[sqlite3.Connection]:
    db = sqlite3.connect(f"file:{path}?mode=ro", uri=True)
    try:
        yield db
    finally:
        db.close()


def rows(state: Path) -> dict[str, tuple[int, int]]:
    """Return the state and size of every segment in the catalog, by key stem."""
    with _reading(state / "catalog.sqlite") as db:
        return {stem: (now, size) for stem, now, size in db.execute("SELECT stem, state, size_bytes FROM segments")}


def ranges(state: Path, topic: str) -> list[tuple[int, int]]:
    """Return the sorted offset ranges [base, next base) of the topic's committed segments in the catalog."""
    query = f"SELECT base, next_base FROM segments WHERE topic = ? AND state = {_FINISHED} ORDER BY base"
    with _reading(state / "catalog.sqlite") as db:
        return db.execute(query, (topic,)).fetchall()


def find_orphans(remote_bucket: BucketFixture, state: Path) -> list[str]:
    """Describe the inconsistencies between bucket and catalog.

    These are objects and multipart uploads without a catalog row, committed segments with missing objects, and, in a
    directory bucket, metadata files without an object.
    """
    named, stored = rows(state), defaultdict[str, set[str]](set)
    for key in remote_bucket.objects():
        stem, dot, kind = key.rpartition(".")
        if dot + kind in SUFFIXES:
            stored[stem].add(dot + kind)
    problems = [f"{stem}: {sorted(have)} and no row" for stem, have in stored.items() if stem not in named]
    for stem, (row_state, size) in named.items():
        if row_state == _FINISHED and size and stored.get(stem) != SUFFIXES:
            problems.append(f"{stem}: committed, but only {sorted(stored.get(stem, ()))} are there")
    for upload in remote_bucket.bucket.store.list_uploads(remote_bucket.bucket.keys.prefix):
        if (
            PROBE_PREFIX not in upload.key and upload.key.rpartition(".")[0] not in named
        ):  # the sweep removes the uploads of the capability probe
            problems.append(f"an upload of {upload.key}, which no row names")
    return problems if remote_bucket.folder is None else problems + _check_metadata_files(remote_bucket.folder, named)


def _check_metadata_files(folder: Path, named: dict[str, tuple[int, int]]) -> list[str]:
    wrong = []
    for path in (folder / META / "objects").rglob("*"):
        parts = path.relative_to(folder / META / "objects").parts
        if path.is_dir() or parts[0] == "tierd":
            # claims, heads and topic files: a stale metadata file is overwritten with the next write of the key
            continue
        key = "/".join(parts).removesuffix(".json")
        if not (folder / key).exists() and key.rpartition(".")[0] not in named:
            wrong.append(f"{key}: a metadata file without an object")
    for upload in (folder / META / "uploads").glob("*"):
        info = upload / "info.json"
        if not any(path.stat().st_size for path in upload.iterdir()):
            continue  # half created or half removed; the sweep deletes it after a day
        if not info.exists() or json.loads(info.read_bytes())["key"].rpartition(".")[0] not in named:
            wrong.append(f"{upload}: an upload that no catalog row names")
    return wrong


def find_topic_leftovers(prefix: str, remote_bucket: BucketFixture, data: Path, state: Path) -> list[str]:
    """List what remains of deleted topics named *prefix*... in the bucket, on disk and in the databases.

    Their tombstones in `tierd/topics/` are permanent and are not counted.
    """
    found = [key for key in remote_bucket.objects() if f"/{prefix}" in f"/{key}" and "tierd/topics/" not in key]
    if remote_bucket.folder is not None:
        found += [str(path) for path in remote_bucket.folder.rglob(f"{prefix}*") if "topics" not in path.parts]
    found += [str(path) for path in data.glob(f"{prefix}*")]
    tables = (("catalog", "segments", "topic"), ("catalog", "partitions", "topic"), ("registry", "topics", "name"))
    for file, table, column in tables:
        with _reading(state / f"{file}.sqlite") as db:
            query = f"SELECT count(*) FROM {table} WHERE {column} LIKE ?"
            (count,) = db.execute(query, (prefix + "%",)).fetchone()
            found += [f"{count} rows of {table}"] if count else []
    return found
