"""A prefix of a bucket as the target of an export. Blocking.

A rename is a copy and a delete. There is no lock: the progress file is replaced with a conditional write,
so of two runs, the one that commits second is refused. Until then, each has temporary names of its own.
"""

import secrets
import tempfile
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping
from concurrent.futures import Future
from contextlib import contextmanager, suppress
from functools import partial
from io import BytesIO
from typing import TYPE_CHECKING, BinaryIO, cast

from tierd.base.bounded_input import LimitExceeded, describe_excess
from tierd.base.clock import SystemClock
from tierd.base.errors import DiskFull, RemoteUnavailable, StartRefused, TierdError
from tierd.config.bucket import StorageClass
from tierd.config.model import RemoteSettings
from tierd.config.urls import BucketLocation
from tierd.query.export.target import PROGRESS, Commit, ExportJob, ExportTarget, HiddenFile
from tierd.remote.crc import crc32c
from tierd.remote.errors import NotFound, PreconditionFailed
from tierd.remote.object_keys import MAX_DOCUMENT_BYTES, PROBE_PREFIX
from tierd.remote.store import FileRange, ObjectInfo
from tierd.remote.stores.factory import Bucket, open_bucket
from tierd.remote.transfer.priority import Priority
from tierd.storage.fs.posix_disk import PosixDisk

if TYPE_CHECKING:
    from tierd.remote.stores.azure.store import AzureStore
    from tierd.remote.stores.s3.store import S3Store

_MAX_UPLOADS = 16
"""Each upload in flight holds a local file open."""


@contextmanager
def open_export_bucket(
    location: BucketLocation, settings: RemoteSettings, job: ExportJob, *, dry_run: bool
) -> Iterator[ExportTarget]:
    """Like `open_export_directory`. The prefix must be empty or end in "/"."""
    settings = settings.model_copy(update={"s3": settings.s3.model_copy(update={"storage_class": StorageClass()})})
    with open_bucket(str(location), settings, PosixDisk(), SystemClock(), writable=not dry_run) as bucket:
        if hasattr(bucket.store, "prober"):  # the probe's objects get hidden names too
            from tierd.remote.stores.s3.capability_probe import Prober  # boto3 is slow to import

            bucket.store.prober = Prober(bucket.store, f"{location.prefix}.", SystemClock(), bucket.transfers)
        target = ExportBucket(bucket, job)
        target.load()
        if not dry_run:
            target.recover()
        yield target


def has_export(location: BucketLocation, settings: RemoteSettings) -> bool:
    """Whether the prefix has the export of one topic."""
    with open_bucket(str(location), settings, PosixDisk(), SystemClock(), writable=False) as bucket:
        try:
            return any(bucket.store.list(bucket.keys.prefix + PROGRESS))
        except RemoteUnavailable as error:
            raise _name_target(bucket.url, error) from error


def _name_target(url: str, error: RemoteUnavailable) -> RemoteUnavailable:
    """The command uses two buckets, and the store's message names neither."""
    return type(error)(f"cannot export to {url}: {error}")


class ExportBucket(ExportTarget):
    kind = "prefix"

    def __init__(self, bucket: Bucket, job: ExportJob) -> None:
        super().__init__(bucket.url, job, secrets.token_hex(8))
        self._store, self._prefix = cast("S3Store | AzureStore", bucket.store), bucket.keys.prefix
        self._group = bucket.transfers.group(Priority.BULK)
        self._progress = b""
        self._etag: str | None = None
        self._uploads: deque[Future[ObjectInfo]] = deque()
        self._uncommitted: list[str] = []

    def load(self) -> None:
        try:
            super().load()
        except RemoteUnavailable as error:
            raise _name_target(self.location, error) from error
        except TierdError:
            if self._head_progress() != self._etag:  # the listing is newer than the progress that was read
                raise self._conflict() from None
            raise

    def _head_progress(self) -> str | None:
        """Return the ETag of the progress file, if it exists. Raises LimitExceeded."""
        try:
            info = self._store.head(self._prefix + PROGRESS)
        except NotFound:
            return None
        self._check_progress_size(info.size)
        return info.etag

    def _check_progress_size(self, size_bytes: int) -> None:
        if size_bytes > MAX_DOCUMENT_BYTES:
            raise LimitExceeded(self._describe(PROGRESS), describe_excess(MAX_DOCUMENT_BYTES, size_bytes))

    def _open_progress(self) -> BinaryIO | None:
        if self._head_progress() is None:
            return None
        info, self._progress = self._store.get_with_info(self._prefix + PROGRESS)
        self._etag = info.etag
        return BytesIO(self._progress)

    def _append_progress(self, line: bytes) -> None:
        key, data = self._prefix + PROGRESS, self._progress[: self._progress_bytes] + line
        self._check_progress_size(len(data))
        try:
            info = self._store.put(
                key, data, crc32c=crc32c(data), if_none_match=self._etag is None, if_match=self._etag
            )
        except PreconditionFailed:
            # If only the response was lost, the other run renamed these files before its own commit.
            self._delete(self._uncommitted)
            raise self._conflict() from None
        self._progress, self._etag, self._uncommitted = data, info.etag, []

    def _conflict(self) -> StartRefused:
        return StartRefused(f"another export is writing to {self.location}; wait until it has finished")

    def _list(self) -> Iterator[tuple[str, int | None]]:
        for info in self._store.list(self._prefix):
            name = info.key.removeprefix(self._prefix)
            if name and not name.startswith(f".{PROBE_PREFIX}"):  # web consoles create a folder as an empty name
                yield name, info.size

    def _create(self, name: str) -> HiddenFile:
        self._uncommitted.append(name)
        return _SpooledFile(partial(self._upload, self._prefix + name))

    def _upload(self, key: str, file: BinaryIO, crc: int) -> None:
        data = FileRange(file.fileno(), 0, file.tell())
        self._uploads.append(self._group.submit(self._store.put, key, data, crc32c=crc))
        self._uploads[-1].add_done_callback(lambda _: file.close())
        if len(self._uploads) >= _MAX_UPLOADS:
            self._uploads.popleft().result()

    def _sync_files(self) -> None:
        while self._uploads:
            self._uploads.popleft().result()

    def _rename(self, names: Mapping[str, str]) -> None:
        def copy(hidden: str) -> None:
            try:
                self._store._copy(self._prefix + hidden, self._prefix + names[hidden])
            except NotFound:
                self._store.head(self._prefix + names[hidden])  # another run has finished the rename

        list(self._group.imap(copy, names))
        self._delete(names)

    def _delete_abandoned(self, names: list[str]) -> None:
        self.commit(Commit())  # if their run is still alive, this keeps it from committing them
        self._delete(names)

    def _delete(self, names: Iterable[str]) -> None:
        for outcome in self._store.delete([self._prefix + name for name in names]):
            if outcome.refused is not None:
                problem = f"cannot delete the temporary object {outcome.key}: {outcome.refused}"
                raise TierdError(f"{problem}; allow deletes (in S3, s3:DeleteObject), and repeat the command to resume")


class _SpooledFile:
    """Collects a data file in a local file without a name, and hands that to *upload*, which closes it."""

    def __init__(self, upload: Callable[[BinaryIO, int], None]) -> None:
        self._upload, self._crc, self._is_finished = upload, 0, False
        self._file = tempfile.TemporaryFile()  # noqa: SIM115

    def write(self, data: bytes, position: int) -> None:
        try:
            self._file.write(data)
            self._file.flush()
        except OSError as error:
            raise DiskFull(f"{tempfile.gettempdir()}: {error.strerror}; set TMPDIR or free space") from error
        self._crc = crc32c(data, self._crc)

    def finish(self) -> None:
        self._is_finished = True
        self._upload(self._file, self._crc)

    def discard(self) -> None:
        if not self._is_finished:
            with suppress(OSError):
                self._file.close()
