"""The `file:` implementation of `ObjectStore`, which several processes on one machine may share (see LAYOUT.md).

An `flock` per key makes conditional writes atomic. Content is made durable before it is renamed into place, so readers
need no lock. A plain copy of an S3 bucket can be opened as it is; its ETags are then derived from modification time and
size.
"""

import errno
import functools
import json
import os
import secrets
import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import closing, suppress
from itertools import islice
from pathlib import Path

from tierd.base.bounded_input import parse_json, read_file
from tierd.base.clock import Clock
from tierd.base.errors import CorruptFile
from tierd.base.files import Disk, is_directory, is_regular_file, path_exists
from tierd.remote import crc
from tierd.remote.errors import AccessRefused, NotFound, PreconditionFailed, RequestRefused, TransferCorrupted
from tierd.remote.features.server import DirectoryStore
from tierd.remote.object_keys import OWN_FOLDER, Keys, check_object_size
from tierd.remote.store import (
    PART_BYTES,
    PIECE_BYTES,
    DeleteOutcome,
    FileRange,
    ObjectInfo,
    UploadData,
    UploadInfo,
    size_of,
    verified_pieces,
)
from tierd.remote.stores.file.bucket_directory import (
    MAX_META_BYTES,
    BucketDirectory,
    ObjectMeta,
    content_etag,
    file_crc,
    is_meta_current,
    list_children,
    load_meta,
    map_os_errors,
    parse_content_etag,
    stat_etag,
)

_READ_TRIES = 5


class FileStore(DirectoryStore):
    """A directory used as a bucket. *root* is created by the first write."""

    def __init__(self, root: Path, *, disk: Disk, clock: Clock) -> None:
        self._folders = BucketDirectory(root, disk, clock)
        self._clock = clock
        self._crc_of = functools.lru_cache(maxsize=4096)(_crc_of_version)

    def put(
        self,
        key: str,
        data: UploadData,
        *,
        crc32c: int,
        metadata: Mapping[str, str] | None = None,
        if_none_match: bool = False,
        if_match: str | None = None,
    ) -> ObjectInfo:
        pieces = verified_pieces(key, data, crc32c)
        content = pieces if isinstance(data, FileRange) else next(pieces)
        path = self._folders.data(key)
        self._folders.check_there()
        with map_os_errors(key), self._folders.locked(key):
            self._check_conditions(key, path, if_none_match=if_none_match, if_match=if_match)
            tmp = self._folders.new_tmp()
            try:
                self._folders.write_tmp(tmp, content)
                return self.name(key, tmp, crc32c, metadata)
            finally:
                self._folders.remove(tmp)  # exists only after a failure

    def name(self, key: str, tmp: Path, crc32c: int, metadata: Mapping[str, str] | None) -> ObjectInfo:
        """Turn the durable file *tmp* into the object, writing its meta file first. The key's lock must be held."""
        stat = tmp.stat()
        meta = ObjectMeta(
            crc32c=crc32c,
            size=stat.st_size,
            mtime_ns=stat.st_mtime_ns,
            metadata={name.lower(): value for name, value in (metadata or {}).items()},
        )
        self._folders.write_meta(key, meta)
        self._folders.name(tmp, self._folders.data(key))
        return _object_info(key, stat, meta)

    def _check_conditions(self, key: str, path: Path, *, if_none_match: bool, if_match: str | None) -> None:
        if if_none_match and path_exists(path):
            raise PreconditionFailed(key, "the object already exists")
        if if_match is not None and not (is_regular_file(path) and self._has_etag(key, path, if_match)):
            raise PreconditionFailed(key, f"the object does not have ETag {if_match}")

    def _has_etag(self, key: str, path: Path, etag: str) -> bool:
        """Return whether the object at *path* has *etag*. A content ETag also matches after the meta file was lost, if
        the content still has that CRC."""
        stat = path.stat()
        meta = self._load_current_meta(key, path, stat)
        if meta is not None or etag == stat_etag(stat):
            return etag == (meta.etag if meta else stat_etag(stat))
        expected = parse_content_etag(etag)
        return expected is not None and expected == (self._crc_of(path, stat.st_mtime_ns, stat.st_size), stat.st_size)

    def _load_current_meta(self, key: str, path: Path, stat: os.stat_result) -> ObjectMeta | None:
        meta = load_meta(self._folders.meta(key))
        return meta if meta is not None and is_meta_current(meta, stat, path) else None

    def begin_upload(
        self, key: str, metadata: Mapping[str, str] | None = None, *, part_bytes: int = PART_BYTES
    ) -> FileUpload:
        self._folders.data(key)
        self._folders.check_there()
        with map_os_errors(key):
            folder = self._folders.uploads / secrets.token_hex(12)
            self._folders.make_folder(folder)
            info = {"key": key, "started_ms": self._clock.now_ms()}
            self._folders.disk.write_new(folder / "info.json", json.dumps(info).encode())
            self._folders.disk.open(folder / "data", create=True).close()
        return FileUpload(self, folder, key, metadata or {}, part_bytes)

    def get(self, key: str, start: int | None = None, stop: int | None = None, *, if_match: str | None = None) -> bytes:
        path = self._existing_path(key)
        with map_os_errors(key), path.open("rb", buffering=0) as file:
            first, length = self._resolve_range(key, path, file.fileno(), start, stop, if_match)
            check_object_size(key, length)
            body = _pread_all(file.fileno(), length, first)
        if len(body) != length:
            raise TransferCorrupted(f"{key}: read {len(body)} of {length} bytes at position {first}")
        return body

    def pieces[T](
        self, key: str, start: int, stop: int, use: Callable[[Iterator[bytes]], T], *, if_match: str | None = None
    ) -> T:
        path = self._existing_path(key)
        with map_os_errors(key):
            file = path.open("rb", buffering=0)
        with file:
            with map_os_errors(key):
                first, length = self._resolve_range(key, path, file.fileno(), start, stop, if_match)
            return use(_read_pieces(key, file.fileno(), first, length))

    def _resolve_range(
        self, key: str, path: Path, fd: int, start: int | None, stop: int | None, if_match: str | None
    ) -> tuple[int, int]:
        """Check the request against the open file, and return the position and length to read."""
        size = os.fstat(fd).st_size
        if if_match and not self._has_etag(key, path, if_match):
            raise PreconditionFailed(key, f"the object does not have ETag {if_match}")
        first = start or 0
        if start is not None and first >= size:
            raise RequestRefused(key, "InvalidRange", f"position {first} is beyond the object's {size} bytes")
        return first, min(size if stop is None else stop, size) - first

    def get_with_info(self, key: str) -> tuple[ObjectInfo, bytes]:
        path = self._existing_path(key)
        with map_os_errors(key):
            for _ in range(_READ_TRIES):
                with path.open("rb", buffering=0) as file:
                    stat = os.fstat(file.fileno())
                    check_object_size(key, stat.st_size)
                    body = _pread_all(file.fileno(), stat.st_size, 0)
                meta = load_meta(self._folders.meta(key))
                if meta is None:
                    break
                if meta.etag == content_etag(crc.crc32c(body), len(body)):
                    return _object_info(key, stat, meta), body
                # The meta file is written first, so a write is in progress or crashed. Retry, then ignore the file.
        return _object_info(key, stat, None), body

    def head(self, key: str) -> ObjectInfo:
        path = self._existing_path(key)
        with map_os_errors(key):
            return self._describe(key, path)

    def _describe(self, key: str, path: Path) -> ObjectInfo:
        stat = path.stat()
        return _object_info(key, stat, self._load_current_meta(key, path, stat))

    def _existing_path(self, key: str) -> Path:
        self._folders.check_there()
        try:
            path = self._folders.data(key)
        except RequestRefused as error:
            raise NotFound(key) from error
        with map_os_errors(key):
            if not _is_file(path):
                raise NotFound(key)
        return path

    def list(self, prefix: str, start_after: str | None = None) -> Iterator[ObjectInfo]:
        for key, path in self._walk(prefix, start_after or ""):
            try:
                with map_os_errors(key):
                    info = self._describe(key, path)
            except NotFound:
                continue  # deleted during the listing
            yield ObjectInfo(key=key, size=info.size, etag=info.etag, modified_ms=info.modified_ms)

    def _walk(self, prefix: str, after: str, per_folder: int | None = None) -> Iterator[tuple[str, Path]]:
        self._folders.check_there()
        folder = prefix[: prefix.rfind("/") + 1]
        try:
            start = self._folders.data(folder[:-1]) if folder else self._folders.root
        except RequestRefused:
            return
        with map_os_errors(prefix):
            yield from _walk_files(str(start), folder, prefix, after, per_folder)
        self._folders.check_there()  # if the file system was unmounted meanwhile, the listing is incomplete

    def list_folders(self, prefix: str) -> Iterator[str]:
        last = None
        for key, _ in self._walk(prefix, "", per_folder=1):
            cut = key.find("/", len(prefix)) + 1
            if cut and key[:cut] != last:
                last = key[:cut]
                yield last

    def delete(self, keys: Sequence[str]) -> tuple[DeleteOutcome, ...]:
        self._folders.check_there()
        touched: set[Path] = set()
        outcomes = tuple(self._delete_key(key, touched) for key in keys)
        with map_os_errors("delete"):
            self._folders.settle(touched)
        return outcomes

    def _delete_key(self, key: str, touched: set[Path]) -> DeleteOutcome:
        try:
            data, meta = self._folders.data(key), self._folders.meta(key)
        except RequestRefused:
            return DeleteOutcome(key, None)  # such a key was never stored
        try:
            with map_os_errors(key), self._folders.locked(key):
                if not is_directory(data):
                    self._folders.remove(data)
                    self._folders.remove(meta)
        except AccessRefused as error:
            return DeleteOutcome(key, str(error))
        touched.update((data.parent, meta.parent))
        return DeleteOutcome(key, None)

    def list_uploads(self, prefix: str) -> Iterator[UploadInfo]:
        """An upload whose creation was interrupted by a crash has no key and is skipped."""
        with map_os_errors(prefix):
            for folder in sorted(self._folders.uploads.iterdir()) if is_directory(self._folders.uploads) else ():
                with suppress(FileNotFoundError, CorruptFile, ValueError, KeyError):
                    info = parse_json(read_file(folder / "info.json", MAX_META_BYTES), folder.name)
                    if info["key"].startswith(prefix):
                        yield UploadInfo(info["key"], folder.name, int(info["started_ms"]))

    def abort_upload(self, key: str, upload_id: str) -> None:
        with map_os_errors(key):
            remove_upload(self._folders, upload_id)

    def remove_abandoned_files(self) -> None:
        """See `BucketDirectory.remove_abandoned_files`."""
        self._folders.check_there()
        with map_os_errors(""):
            self._folders.remove_abandoned_files()

    def now_ms(self) -> int | None:
        return self._clock.now_ms()

    def close(self) -> None:
        """There is nothing to release."""


def _object_info(key: str, stat: os.stat_result, meta: ObjectMeta | None) -> ObjectInfo:
    return ObjectInfo(
        key=key,
        size=stat.st_size,
        etag=stat_etag(stat) if meta is None else meta.etag,
        modified_ms=stat.st_mtime_ns // 1_000_000,
        crc32c=None if meta is None else meta.crc32c,
        metadata=None if meta is None else meta.metadata,
    )


def _is_file(path: Path) -> bool:
    """Return whether *path* is an existing file. Raises OSError if the file system cannot answer."""
    try:
        return is_regular_file(path)
    except OSError as error:
        if error.errno == errno.ENAMETOOLONG:
            return False
        raise


def _crc_of_version(path: Path, mtime_ns: int, size: int) -> int:
    """Return the file's CRC-32C. *mtime_ns* and *size* only extend the caller's cache key, so changes are reread."""
    return file_crc(path)


def _pread_all(fd: int, length: int, position: int) -> bytes:
    """Read *length* bytes at *position*, or fewer at the end of the file. A single pread may return less."""
    pieces = []
    while length > 0 and (piece := os.pread(fd, length, position)):
        pieces.append(piece)
        position += len(piece)
        length -= len(piece)
    return pieces[0] if len(pieces) == 1 else b"".join(pieces)


def _read_pieces(key: str, fd: int, first: int, total_bytes: int) -> Iterator[bytes]:
    stop = first + total_bytes
    for position in range(first, stop, PIECE_BYTES):
        length = min(PIECE_BYTES, stop - position)
        with map_os_errors(key):
            piece = _pread_all(fd, length, position)
        if len(piece) != length:
            raise TransferCorrupted(f"{key}: read {len(piece)} of {length} bytes at position {position}")
        yield piece


def _walk_files(folder: str, key: str, prefix: str, after: str, per_folder: int | None) -> Iterator[tuple[str, Path]]:
    """Yield in order the keys under *folder*, whose own key is *key*, that start with *prefix* and follow *after*.

    *per_folder* limits the keys from each folder that extends *prefix*.
    """
    for name, path in list_children(folder, top=not key, prefix=prefix[len(key) :].partition("/")[0]):
        full = key + name
        if not name.endswith("/"):
            if full.startswith(prefix) and full > after:
                yield full, Path(path)  # build a Path only for matches, since most entries are skipped
        elif (full.startswith(prefix) or prefix.startswith(full)) and (after < full or after.startswith(full)):
            try:
                found = _walk_files(path, full, prefix, after, per_folder)
                yield from islice(found, per_folder if len(full) > len(prefix) else None)
            except PermissionError:
                if key or _is_tierd_folder(full):
                    raise


def _is_tierd_folder(folder: str) -> bool:
    """Whether tierd writes top-level folders with such a name. Others need not be readable, as `lost+found` is not."""
    return folder == OWN_FOLDER or Keys("").parse_topic_folder(folder) is not None


# --- Multipart uploads in a `file:` bucket. The parts are written into one file in `.tierd-meta/uploads/<id>/`.


def remove_upload(folders: BucketDirectory, upload_id: str) -> None:
    """Remove the upload's folder if it exists."""
    folder = folders.uploads / upload_id
    if folder.parent != folders.uploads:
        return
    folders.remove(folder / "data")
    folders.remove(folder / "info.json")
    with suppress(FileNotFoundError):
        folders.disk.rmdir(folder)


class FileUpload:
    """Writes each part at position `(number - 1) * part_bytes` of one file, and renames that file on completion."""

    def __init__(self, store: FileStore, folder: Path, key: str, metadata: Mapping[str, str], part_bytes: int) -> None:
        self.key = key
        self.upload_id = folder.name
        self._store = store
        self._folders = store._folders
        self._file = folder / "data"
        self._metadata = metadata
        self._part_bytes = part_bytes
        self._parts: dict[int, tuple[int, int]] = {}
        self._lock = threading.Lock()
        self._done: ObjectInfo | None = None

    def put_part(self, number: int, data: UploadData, *, crc32c: int) -> None:
        size = size_of(data)
        if number < 1 or size > self._part_bytes:
            raise RequestRefused(self.key, "InvalidPart", f"invalid part number {number} or size {size}")
        with self._lock:
            self._parts.pop(number, None)  # a failure may leave an earlier version of the part half overwritten
        with map_os_errors(self.key):
            pieces = verified_pieces(self.key, data, crc32c)
            self._folders.write_pieces(self._file, pieces, (number - 1) * self._part_bytes)
        with self._lock:
            self._parts[number] = (crc32c, size)

    def complete(self) -> ObjectInfo:
        if self._done is not None:
            return self._done
        with self._lock:
            parts = [self._parts[number] for number in sorted(self._parts)]
            is_contiguous = sorted(self._parts) == list(range(1, len(parts) + 1))
        if not parts or not is_contiguous or any(size != self._part_bytes for _, size in parts[:-1]):
            raise RequestRefused(
                self.key, "InvalidPart", "parts are missing, or a part other than the last is too short"
            )
        with map_os_errors(self.key), self._folders.locked(self.key):
            try:
                self._truncate_and_sync(sum(size for _, size in parts))
            except FileNotFoundError as error:
                raise NotFound(f"{self.key} (upload {self.upload_id})") from error
            self._done = self._store.name(self.key, self._file, crc.combine_all(parts), self._metadata)
            remove_upload(self._folders, self.upload_id)
        return self._done

    def _truncate_and_sync(self, size: int) -> None:
        with closing(self._folders.disk.open(self._file)) as file:
            file.truncate(size)  # an earlier version of the last part may have been longer
            file.fsync()

    def abort(self) -> None:
        with map_os_errors(self.key):
            remove_upload(self._folders, self.upload_id)
