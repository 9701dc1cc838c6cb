"""The directory tree and locks of a `file:` bucket, and the mapping of its OSErrors. All writes go through `Disk`."""

import errno
import fcntl
import json
import os
import secrets
from collections.abc import Buffer, Callable, Iterator, Mapping
from contextlib import AbstractContextManager, closing, contextmanager, suppress
from dataclasses import asdict, dataclass
from pathlib import Path

from tierd.base.bounded_input import parse_json, read_file
from tierd.base.clock import Clock
from tierd.base.errors import CorruptFile, DiskFull, RemoteUnavailable
from tierd.base.files import Disk, is_directory, match_paths, path_exists
from tierd.remote import crc
from tierd.remote.errors import AccessRefused, BucketFull, BucketMissing, NotFound, RequestRefused

_LOCKS = 64
_TRIES = 100
_TMP_AGE_MS = 86_400_000


@contextmanager
def map_os_errors(key: str) -> Iterator[None]:
    """Convert OSErrors to the errors of `ObjectStore`."""
    try:
        yield
    except DiskFull as error:
        raise BucketFull(str(error)) from error
    except FileNotFoundError as error:
        raise NotFound(key) from error
    except (NotADirectoryError, IsADirectoryError, FileExistsError) as error:
        raise RequestRefused(key, "KeyConflict", "a key cannot be an object and a folder at once") from error
    except PermissionError as error:
        refused = AccessRefused(f"{_describe(key, error)}; check owner and mode of the bucket's directory")
        refused.denied = True
        raise refused from error
    except OSError as error:
        if error.errno == errno.EROFS:
            raise AccessRefused(_describe(key, error)) from error
        if error.errno in (errno.ENOSPC, errno.EDQUOT):
            raise BucketFull(f"{_describe(key, error)}; free space on this file system") from error
        raise RemoteUnavailable(_describe(key, error)) from error


def _describe(key: str, error: OSError) -> str:
    """Return the failed path, or the key if the error has none, and the reason."""
    return f"{error.filename or key or 'the bucket directory'}: {error.strerror or error}"


class BucketDirectory:
    """Paths, locks and durable writes in the bucket's directory. Safe for several threads and processes."""

    def __init__(self, root: Path, disk: Disk, clock: Clock) -> None:
        self.root = root
        self.disk = disk
        self._clock = clock
        self.uploads = root / META_FOLDER / "uploads"
        self._tmp = root / META_FOLDER / "tmp"
        self._locks = root / META_FOLDER / "locks"
        self._has_existed = False
        self._swept = False

    def data(self, key: str) -> Path:
        """Return the path of the object's file."""
        with map_os_errors(key):
            return locate(self.root, key)

    def meta(self, key: str) -> Path:
        """Return the path of the file that stores the object's metadata."""
        path = self.root.joinpath(META_FOLDER, "objects", *path_parts(key))
        return path.with_name(path.name + ".json")

    def check_there(self) -> None:
        """Raise BucketMissing if the bucket has disappeared, so that an unmounted disk is not taken for an empty
        bucket."""
        seen = self._has_existed  # read before the check, because another thread may be creating the directory
        with map_os_errors(str(self.root)):
            exists = is_directory(self.root / META_FOLDER)
        if seen and not exists:
            raise self._missing_error()
        if exists:
            self._has_existed = True

    def _missing_error(self) -> BucketMissing:
        return BucketMissing(
            f"{self.root}: the bucket's directory has disappeared; check that its file system is mounted"
        )

    def locked(self, key: str) -> AbstractContextManager[None]:
        """Lock *key* against writers in all threads and processes. Keys with the same hash share a lock."""
        return self._hold_lock(crc.crc32c(os.fsencode(key)) % _LOCKS)

    @contextmanager
    def _hold_lock(self, number: int) -> Iterator[None]:
        self.make_folder(self._locks)
        self._has_existed = True
        mode = self._locks.stat().st_mode & 0o660  # the directory has inherited the group's access
        fd = os.open(self._locks / f"{number:02x}", os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, mode)
        try:
            fcntl.flock(fd, fcntl.LOCK_EX)
            yield
        finally:
            os.close(fd)

    def make_folder(self, path: Path) -> None:
        """Durably create *path* and its missing parents.

        Raise BucketMissing instead of recreating a bucket that has disappeared, which can happen at any moment.
        """
        seen = self._has_existed  # read before the check, as in `check_there`
        if is_directory(path):
            return
        if seen and path in (self.root, self.root / META_FOLDER):
            raise self._missing_error()
        if not is_directory(path.parent):
            self.make_folder(path.parent)
        self.disk.mkdir(path)
        if self.root.is_relative_to(path):  # a new bucket does not inherit the access to its surroundings
            path.chmod(0o700)
        self.disk.fsync_dir(path.parent)

    def new_tmp(self) -> Path:
        """Return an unused temporary path. The caller holds a key's lock for as long as the file exists.

        The first call deletes old files left by crashed writers.
        """
        if not self._swept:
            self._swept = True
            self._sweep_tmp()
        self.make_folder(self._tmp)
        return self._tmp / secrets.token_hex(12)

    def _sweep_tmp(self) -> None:
        oldest_ms = self._clock.now_ms() - _TMP_AGE_MS
        for path in match_paths(self._tmp, "*"):
            with suppress(FileNotFoundError):
                if path.stat().st_mtime_ns // 1_000_000 < oldest_ms:
                    self.disk.unlink(path)
        for folder in match_paths(self.uploads, "*"):
            with suppress(OSError):  # another process removed it first
                if folder.stat().st_mtime_ns // 1_000_000 < oldest_ms:
                    self._remove_keyless_upload(folder)

    def remove_abandoned_files(self) -> None:
        """Durably delete the temporary files of crashed writers, whatever their age. Waits for writes in progress."""
        if paths := list(match_paths(self._tmp, "*")):
            for number in range(_LOCKS):
                with self._hold_lock(number):
                    pass  # once every lock has been free, no writer uses any of these files
            for path in paths:
                self.remove(path)
        for data in list(match_paths(self.uploads, "*/data")):  # it is created after `info.json`
            with suppress(FileNotFoundError):
                self._remove_keyless_upload(data.parent)
        for folder in (self._tmp, self.uploads):
            with suppress(FileNotFoundError):
                self.disk.fsync_dir(folder)

    def _remove_keyless_upload(self, upload: Path) -> None:
        """Remove an upload whose `info.json` is missing or empty after a crash. No upload listing shows it."""
        info = upload / "info.json"
        if not path_exists(info) or not info.stat().st_size:
            self.remove(upload / "data")
            self.remove(info)
            self.disk.rmdir(upload)

    def write_tmp(self, tmp: Path, data: Buffer | Iterator[Buffer]) -> None:
        """Durably write the temporary file *tmp*."""
        if isinstance(data, Iterator):
            self.write_pieces(tmp, data, 0, create=True)
        else:
            self.disk.write_new(tmp, data)
        self.disk.fsync_file(tmp)

    def write_pieces(self, path: Path, pieces: Iterator[Buffer], position: int, *, create: bool = False) -> None:
        """Write *pieces* consecutively from *position*. Threads may write different ranges of one file."""
        with closing(self.disk.open(path, create=create)) as file:
            for piece in pieces:
                view = memoryview(piece).cast("B")
                file.pwrite(view, position)
                position += len(view)

    def write_meta(self, key: str, meta: ObjectMeta) -> None:
        tmp = self.new_tmp()  # not next to the meta file, where nothing would clean it up after a crash
        try:
            self.write_tmp(tmp, encode_meta(meta))
            self.name(tmp, self.meta(key))
        finally:
            self.remove(tmp)

    def name(self, tmp: Path, path: Path) -> None:
        """Durably rename *tmp* to *path*."""
        self._in_folder(path.parent, lambda: self.disk.replace(tmp, path))
        self.disk.fsync_dir(path.parent)

    def _in_folder(self, folder: Path, step: Callable[[], None]) -> None:
        """Create *folder* and run *step*. Retry if a concurrent delete removes the empty folder in between."""
        for _ in range(_TRIES):
            with suppress(FileNotFoundError):
                self.make_folder(folder)
                return step()
        raise RemoteUnavailable(f"{folder}: cannot write, because another process keeps removing this directory")

    def remove(self, path: Path) -> None:
        """Delete *path* if it exists."""
        with suppress(FileNotFoundError):
            self.disk.unlink(path)

    def settle(self, folders: set[Path]) -> None:
        """Make the deletions in *folders* durable, and remove the folders that are now empty."""
        for folder in folders:
            with suppress(FileNotFoundError):
                self.disk.fsync_dir(folder)
        for folder in sorted(folders, key=lambda path: len(path.parts), reverse=True):
            self._remove_empty_folders(folder)

    def _remove_empty_folders(self, folder: Path) -> None:
        while folder != self.root and self.root in folder.parents and folder.name != META_FOLDER:
            try:
                self.disk.rmdir(folder)
            except FileNotFoundError:
                pass  # already removed by another writer; the parent may still be empty
            except OSError:
                return  # not empty or not permitted; an empty folder is harmless
            folder = folder.parent


# --- The mapping between keys and file paths in a `file:` bucket (LAYOUT.md, "Directory buckets").
# The components of a key are used unchanged as folder and file names, so a plain copy of an S3 bucket can be opened. A
# component longer than 240 bytes is split into pieces of 240 bytes. Each piece but the last becomes a folder whose name
# ends in "~".
NAME_PIECE_BYTES = 240
CONTINUATION_MARK = "~"
META_FOLDER = ".tierd-meta"
_SKIPPED = frozenset({META_FOLDER, "lost+found", ".snapshot", ".snapshots", ".zfs"})
"""Top-level folders without objects: tierd's own, and those that file systems create at a mount point."""
_NAME_MAX_BYTES = 255
_CUT_BYTES = NAME_PIECE_BYTES + len(CONTINUATION_MARK)


def path_parts(key: str) -> list[str]:
    """Return the path components of *key*. Raise RequestRefused if the key cannot be stored as a file."""
    parts = key.split("/")
    if parts[0] == META_FOLDER or any(_is_invalid_name(part) for part in parts):
        raise RequestRefused(key, "InvalidKey", 'not a valid file name: empty, ".", "..", ends in "~", or reserved')
    return [piece for part in parts for piece in _split_name(part)]


def locate(root: Path, key: str) -> Path:
    """Return the path of *key*. Raise RequestRefused or OSError.

    A long component is split, unless it exists only unsplit, as in a plain copy of an S3 bucket.
    """
    parts = path_parts(key)
    if len(parts) == key.count("/") + 1:
        return root.joinpath(*parts)
    for part in key.split("/"):
        cut = root.joinpath(*_split_name(part))
        may_be_uncut = NAME_PIECE_BYTES < len(os.fsencode(part)) <= _NAME_MAX_BYTES
        root = root / part if may_be_uncut and not path_exists(cut) and path_exists(root / part) else cut
    return root


def _is_invalid_name(part: str) -> bool:
    return part in ("", ".", "..") or part.endswith(CONTINUATION_MARK) or "\0" in part


def _split_name(part: str) -> Iterator[str]:
    raw = os.fsencode(part)
    while len(raw) > NAME_PIECE_BYTES:
        yield os.fsdecode(raw[:NAME_PIECE_BYTES]) + CONTINUATION_MARK
        raw = raw[NAME_PIECE_BYTES:]
    yield os.fsdecode(raw)


def list_children(folder: str, *, top: bool, prefix: str = "") -> list[tuple[str, str]]:
    """Return (name, path) of the entries in *folder*, in key order, or [] if the folder does not exist.

    Folder names end in "/", and split names are rejoined. *top* is true for the bucket's root, where reserved folders
    are skipped. Entries whose names do not start with *prefix* may be omitted.
    """
    try:
        with os.scandir(folder) as entries:
            listed = [
                (entry.name, entry.is_dir(), entry.path)
                for entry in entries
                if entry.name.startswith(prefix) or entry.name.endswith(CONTINUATION_MARK)
                if not top or entry.name not in _SKIPPED
            ]
    except FileNotFoundError, NotADirectoryError:
        return []
    named: list[tuple[str, str]] = []
    for name, is_folder, path in listed:
        if not name.endswith(CONTINUATION_MARK):
            named.append((name + "/" if is_folder else name, path))
        elif is_folder and len(os.fsencode(name)) == _CUT_BYTES:
            start = os.fsencode(name)[:NAME_PIECE_BYTES]
            named += ((os.fsdecode(start + os.fsencode(rest)), at) for rest, at in list_children(path, top=False))
    return sorted(named)


# --- The CRC-32C and user metadata of objects in a `file:` bucket, stored in `.tierd-meta/objects/<key>.json`.
# The meta file is written before the new content is renamed into place. It is valid only if it matches the current
# content in size and in either modification time or CRC. Otherwise it is treated as absent, as in a plain copy of an S3
# bucket. Objects above SMALL_BYTES are segments, which are never overwritten, so their size is sufficient.
SMALL_BYTES = 1024 * 1024
MAX_META_BYTES = 1024 * 1024
_READ_BYTES = 1024 * 1024


@dataclass(frozen=True, slots=True, kw_only=True)
class ObjectMeta:
    crc32c: int
    size: int
    mtime_ns: int
    metadata: Mapping[str, str]

    @property
    def etag(self) -> str:
        return content_etag(self.crc32c, self.size)


def content_etag(crc32c: int, size: int) -> str:
    """Return the ETag of content with a known CRC. It stays valid when the bucket moves to another file system."""
    return f'"{crc32c:08x}-{size}"'


def stat_etag(facts: os.stat_result) -> str:
    """Return the ETag of content whose CRC is unknown."""
    return f'"m{facts.st_mtime_ns}-{facts.st_size}"'


def parse_content_etag(etag: str) -> tuple[int, int] | None:
    """Return the CRC and size in a `content_etag`, or None for any other ETag."""
    checksum, dash, size = etag.strip('"').partition("-")
    try:
        return (int(checksum, 16), int(size)) if dash and len(checksum) == 8 else None
    except ValueError:
        return None


def encode_meta(meta: ObjectMeta) -> bytes:
    return json.dumps(asdict(meta), separators=(",", ":")).encode()


def load_meta(path: Path) -> ObjectMeta | None:
    """Read an object's CRC and user metadata from its meta file. Return None if that is missing or invalid."""
    try:
        raw = parse_json(read_file(path, MAX_META_BYTES), str(path))
        return ObjectMeta(
            crc32c=int(raw["crc32c"]),
            size=int(raw["size"]),
            mtime_ns=int(raw["mtime_ns"]),
            metadata={str(name): str(value) for name, value in raw["metadata"].items()},
        )
    except FileNotFoundError, NotADirectoryError, CorruptFile:
        return None
    except ValueError, OverflowError, KeyError, TypeError, AttributeError:
        return None


def is_meta_current(meta: ObjectMeta, facts: os.stat_result, path: Path) -> bool:
    """Return whether *meta* describes the content of *path*, whose stat result is *facts*. May read a small file."""
    if meta.size != facts.st_size:
        return False
    return meta.mtime_ns == facts.st_mtime_ns or meta.size > SMALL_BYTES or file_crc(path) == meta.crc32c


def file_crc(path: Path) -> int:
    checksum = 0
    with path.open("rb", buffering=0) as file:
        while piece := file.read(_READ_BYTES):
            checksum = crc.crc32c(piece, checksum)
    return checksum
