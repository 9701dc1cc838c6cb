"""A read-only `ObjectStore` that shows a versioned bucket as it was at one time."""

import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from itertools import compress, groupby

from tierd.base.clock import format_timestamp
from tierd.base.errors import UsageError
from tierd.remote.errors import HistoryUnavailable, NotFound, PreconditionFailed, RequestRefused, check_read
from tierd.remote.features.server import ServerKind, may_be_frozen_in_s3
from tierd.remote.features.versioning import (
    NULL_VERSION,
    ColdObject,
    GlacierState,
    GlacierStatus,
    ObjectVersion,
    VersionReader,
    VersionThawer,
)
from tierd.remote.format.heads import HEAD
from tierd.remote.object_keys import HeadKey, IndexKey, Key, Keys, PageKey
from tierd.remote.store import ObjectInfo, UploadInfo
from tierd.remote.stores.as_of.completeness import CompletenessCheck
from tierd.remote.stores.as_of.head_view import HeadView
from tierd.remote.stores.as_of.version_index import READ_PERMISSION, KeyState, VersionIndex, naming_permission
from tierd.remote.stores.http.retry import is_same_etag
from tierd.remote.transfer.scheduler import TransferScheduler
from tierd.remote.wrappers.read_only import WriteRefusingStore


class AsOfStore(WriteRefusingStore):
    """Shows the last version of each key that was written at or before *time_ms*. It is also a `GlacierStore`.

    Heads are the exception: they include later erasures, and the purged segments that they may have lagged behind. A
    purged segment is absent, and purged metadata raises HistoryUnavailable. The first call runs `check`. `backend_of`
    stops here, so that it bypasses none of this.
    """

    def __init__(
        self, reader: VersionReader, keys: Keys, time_ms: int, *, url: str, transfers: TransferScheduler
    ) -> None:
        self.version_reader = reader
        self._keys = keys
        self._url = url
        self._transfers = transfers
        self._index = VersionIndex(reader, time_ms)
        self._heads = HeadView(self._index, keys, transfers)
        self._completeness: CompletenessCheck | None = None
        self._check_lock = threading.Lock()

    def check(self) -> CompletenessCheck:
        """Run `check_time` unless it has succeeded before."""
        with self._check_lock:
            if self._completeness is None:
                self._completeness = check_time(self._index, self._keys, self._url)
            return self._completeness

    def get(self, key: str, start: int | None = None, stop: int | None = None, *, if_match: str | None = None) -> bytes:
        if self._is_head(key):
            info, raw = self.get_with_info(key)
            check_read(key, info.etag, len(raw), start, if_match)
            return raw[start:stop]
        download = partial(self._get_version, key, start, stop, if_match)
        if isinstance(name := self._parse_metadata(key), PageKey) and start is None and stop is None:
            return self._heads.read_page(name, key, download)
        return download()

    def pieces[T](
        self, key: str, start: int, stop: int, use: Callable[[Iterator[bytes]], T], *, if_match: str | None = None
    ) -> T:
        if self._is_head(key):
            return use(iter([self.get(key, start, stop, if_match=if_match)]))
        with self._reading(self._find(key), if_match) as version:
            condition = if_match or _null_condition(version)
            return self.version_reader.pieces(key, start, stop, use, if_match=condition, version_id=version.version_id)

    def get_with_info(self, key: str) -> tuple[ObjectInfo, bytes]:
        state = self._find(key)
        if (built := self._build_head(state)) is not None:
            return built
        with self._reading(state) as version:
            info, raw = self.version_reader.get_with_info(key, version_id=version.version_id)
            _check_null_version(version, info)
        return replace(info, etag=_head_etag(state)) if self._is_head(key) else info, raw

    def head(self, key: str) -> ObjectInfo:
        if self._is_head(key):
            return self.get_with_info(key)[0]
        with self._reading(self._find(key)) as version:
            info = self.version_reader.head(key, version_id=version.version_id)
            _check_null_version(version, info)
        return info

    def list(self, prefix: str, start_after: str | None = None) -> Iterator[ObjectInfo]:
        completeness, states = self.check(), self._index.scan(prefix, start_after)
        if start_after is None:
            states = completeness.check_series(states)
        for is_absent_metadata, run in groupby(states, self._is_absent_metadata):
            if is_absent_metadata:
                with self._transfers.group() as group:
                    found = [info for info in group.imap(self._describe_absent, run) if info is not None]
                yield from found
            else:
                yield from (self._describe(state, state.visible) for state in run if state.visible is not None)

    def list_folders(self, prefix: str) -> Iterator[str]:
        self.check()
        with self._transfers.group() as group:
            folders = tuple(self.version_reader.list_version_folders(prefix))
            has_objects = tuple(group.imap(lambda folder: any(self._index.peek(folder)), folders))
        yield from compress(folders, has_objects)

    def list_uploads(self, prefix: str) -> Iterator[UploadInfo]:
        """A bucket keeps no history of its multipart uploads."""
        return iter(())

    def list_cold(self, prefix: str) -> Iterator[ColdObject]:
        """List the objects whose storage class may be frozen.

        It assumes only the classes of any S3 server, and leaves the others to `thawing`.
        """
        for info in self.list(prefix):
            if info.storage_class is not None and may_be_frozen_in_s3(info.storage_class, ServerKind.OTHER):
                yield ColdObject(key=info.key, size=info.size, storage_class=info.storage_class)

    def thawing(self, key: str) -> GlacierStatus:
        with self._reading(self._find(key)) as version:
            if not isinstance(self.version_reader, VersionThawer):
                return GlacierStatus(GlacierState.READABLE, version.storage_class)
            return self.version_reader.thawing(key, version_id=version.version_id)

    def thaw(self, key: str, storage_class: str, days: int, tier: str) -> None:
        """Restore the version that a read uses. This adds or changes no version."""
        version = self._find(key).visible
        if version is None:
            raise NotFound(key)
        if isinstance(self.version_reader, VersionThawer):
            self.version_reader.thaw(key, storage_class, days, tier, version_id=version.version_id)

    def now_ms(self) -> int:
        return self._index.time_ms

    def close(self) -> None:
        self.version_reader.close()

    def _find(self, key: str) -> KeyState:
        completeness, state, name = self.check(), self._index.find(key), self._parse_metadata(key)
        if isinstance(name, PageKey) and state.before is None:  # the head that names it was written after it
            raise completeness.refusal(key)
        if name is not None:
            completeness.check(state)
        return state

    def _get_version(self, key: str, start: int | None, stop: int | None, if_match: str | None) -> bytes:
        with self._reading(self._find(key), if_match) as version:
            condition = if_match or _null_condition(version)
            return self.version_reader.get(key, start, stop, if_match=condition, version_id=version.version_id)

    @contextmanager
    def _reading(self, state: KeyState, if_match: str | None = None) -> Iterator[ObjectVersion]:
        """Yield the version to read, and handle its removal since the listing. Raise NotFound if there is none."""
        if (version := state.visible) is None:
            raise NotFound(state.key)
        try:
            with naming_permission(READ_PERMISSION):
                yield version
        except (NotFound, PreconditionFailed) as error:
            if isinstance(error, PreconditionFailed) and if_match:
                raise
            if self._parse_metadata(state.key) is not None:
                raise self.check().refusal(state.key) from error
            raise NotFound(state.key, "its version of that time is gone") from error

    def _parse_metadata(self, key: str) -> Key | None:
        """Return None for segments, for the key index, which readers can do without, and for unknown keys."""
        name = self._keys.parse(key) if key.startswith(self._keys.own_folder) else None
        return None if isinstance(name, IndexKey) else name

    def _is_head(self, key: str) -> bool:
        return isinstance(self._parse_metadata(key), HeadKey)

    def _is_absent_metadata(self, state: KeyState) -> bool:
        """Return whether it may take requests to decide that a listing can omit the key."""
        return state.visible is None and self._parse_metadata(state.key) is not None

    def _describe_absent(self, state: KeyState) -> ObjectInfo | None:
        self.check().check(state)
        built = self._build_head(state)
        return None if built is None else built[0]

    def _describe(self, state: KeyState, version: ObjectVersion) -> ObjectInfo:
        return ObjectInfo(
            key=state.key,
            size=version.size,
            etag=_head_etag(state) if self._is_head(state.key) else version.etag,
            modified_ms=version.modified_ms,
            storage_class=version.storage_class,
        )

    def _build_head(self, state: KeyState) -> tuple[ObjectInfo, bytes] | None:
        """Return the object to serve if the key is that of a head which lacked a later erasure or a purged segment."""
        name = self._parse_metadata(state.key)
        head = self._heads.build(name, state, self.check()) if isinstance(name, HeadKey) else None
        if head is None:
            return None
        raw = HEAD.encode(head)
        modified_ms = self.now_ms() if state.visible is None else state.visible.modified_ms
        return ObjectInfo(key=state.key, size=len(raw), etag=_head_etag(state), modified_ms=modified_ms), raw


def _head_etag(state: KeyState) -> str:
    """Return an ETag that changes with each new version, so that a long-running reader sees a new erasure."""
    return f"{state.newest[0].version_id}-{state.newest[0].etag}"


def _null_condition(version: ObjectVersion) -> str | None:
    """Return the ETag that a read must require, because the id of a null version does not identify its content."""
    return version.etag if version.version_id == NULL_VERSION else None


def _check_null_version(version: ObjectVersion, info: ObjectInfo) -> None:
    if (etag := _null_condition(version)) and not is_same_etag(etag, info.etag):
        raise NotFound(version.key)


# --- Checks that a bucket can be read as of a time, before anything else is read.
_SERVER_TIME_LAG_MS = 2_000
"""The server's time is estimated from headers with whole seconds."""


def check_time(index: VersionIndex, keys: Keys, url: str) -> CompletenessCheck:
    """Return the check for the metadata that is read later.

    Raise UsageError for a bucket without versioning or a future time, and HistoryUnavailable if the prefix had no
    archive then, or if its archive id of that time is gone.
    """
    reader, archive = index.reader, index.find(keys.archive)
    failure = f"cannot read {url} as of {format_timestamp(index.time_ms)}"
    has_version_ids = any(version.version_id != NULL_VERSION for version in archive.newest)
    if not has_version_ids and not _keeps_versions(reader):
        raise UsageError(f"{failure}: the bucket has no versioning, so it keeps no earlier state; omit --as-of")
    now_ms = reader.now_ms()
    if now_ms is not None and index.time_ms > now_ms + _SERVER_TIME_LAG_MS:
        raise UsageError(f"{failure}: that is in the future; the bucket's time is {format_timestamp(now_ms)}")
    completeness = CompletenessCheck(index, keys, url)
    completeness.check(archive)
    if archive.visible is None and not any(keys.parse(version.key) for version in index.peek(keys.prefix)):
        raise HistoryUnavailable(f"{failure}: there was no archive at that time; check the time and the prefix")
    return completeness


def _keeps_versions(reader: VersionReader) -> bool:
    try:
        with naming_permission("s3:GetBucketVersioning"):
            return reader.keeps_versions()
    except RequestRefused:
        return False
