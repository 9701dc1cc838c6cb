"""The on-disk read cache: one size limit, LRU eviction, and no eviction of files that are in use.

The cache need not survive a crash. A file gets its final name only when it is complete, it is validated again before
its first use after a restart, and lost files are downloaded again. Files are therefore written without fsync and
without the Disk interface, which is for durable writes. A full disk raises DiskFull.
"""

import asyncio
import errno
import itertools
import logging
import os
from collections import OrderedDict
from collections.abc import Buffer, Callable, Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from tierd.base.errors import DiskFull

log = logging.getLogger(__name__)

WORKING_BYTES = 8 << 20
"""Downloads and files in use may take this much even if a lack of disk space leaves the cache a smaller budget."""
_TMP = ".tmp"
_DISK_FULL_ERRNOS = frozenset({errno.ENOSPC, errno.EDQUOT})


@dataclass(slots=True, eq=False)
class CacheFile:
    """A complete file in the cache. `fd` is open while the file has references."""

    name: str
    size_bytes: int
    on_dropped: Callable[[], None]
    """Called on the event loop when the file leaves the cache. Existing references stay valid."""
    fd: int = -1
    references: int = 0
    dropped: bool = False


class PartialFile:
    """A cache file that is being written under a temporary name. See `DiskCache.create`."""

    def __init__(self, fd: int, path: str, folder: str) -> None:
        self._fd = fd
        self._path = path
        self._folder = folder
        self.size_bytes = 0
        self.committed = False

    def append(self, data: memoryview) -> None:
        self.size_bytes += len(data)
        while data:
            data = data[os.write(self._fd, data) :]

    def read_from(self, position: int) -> bytes:
        return os.pread(self._fd, self.size_bytes - position, position) if position < self.size_bytes else b""

    def commit(self, name: str, size_bytes: int) -> None:
        """Keep the first *size_bytes*, and give the file its final *name*."""
        if size_bytes < self.size_bytes:
            os.ftruncate(self._fd, size_bytes)
        os.rename(self._path, f"{self._folder}/{name}")
        self.committed = True


class DiskCache:
    """A size-limited LRU cache of files with data that was downloaded from the bucket.

    Event loop only, except for `create` and `write`. A file in use counts against the limit until it is released, even
    if it was dropped.
    """

    def __init__(self, directory: Path, budget_bytes: int, max_open: int) -> None:
        self.directory = directory
        self._folder = str(directory)
        self._max_bytes = self.budget_bytes = budget_bytes
        self._max_open = max_open
        self._files: dict[str, CacheFile] = {}
        self._idle: OrderedDict[CacheFile, None] = OrderedDict()
        self._open = 0
        self._numbers = itertools.count()
        self._waiters: list[asyncio.Future[None]] = []
        self._unlinking: set[asyncio.Future[None]] = set()
        self.used_bytes = 0

    def existing_files(self) -> Iterator[tuple[str, int]]:
        """Yield the names and sizes of the files from an earlier run, oldest first, and delete temporary files."""
        self.directory.mkdir(0o700, parents=True, exist_ok=True)
        entries = [(entry.stat(), entry) for entry in os.scandir(self.directory) if entry.is_file()]
        for stat, entry in sorted(entries, key=lambda pair: pair[0].st_mtime_ns):
            if entry.name.endswith(_TMP):
                os.unlink(entry.path)
            else:
                yield entry.name, stat.st_size

    def resize(self, spare_bytes: int) -> None:
        """Limit the cache to its current size plus *spare_bytes*, which is negative if it must free disk space."""
        self.budget_bytes = min(self._max_bytes, max(0, self.used_bytes + spare_bytes))
        self._evict_for(0)
        self._wake()

    def path(self, name: str) -> Path:
        return self.directory / name

    @contextmanager
    def create(self) -> Iterator[PartialFile]:
        """Open a new file, which is deleted unless the block commits it. Thread-safe. Raises DiskFull."""
        tmp = self._tmp()
        try:
            fd = self._open_new(tmp)
            file = PartialFile(fd, tmp, self._folder)
            try:
                yield file
            finally:
                os.close(fd)
                if not file.committed:
                    _unlink(tmp)
        except OSError as error:
            if error.errno in _DISK_FULL_ERRNOS:
                raise DiskFull(f"no space for the read cache in {self.directory}; reduce remote.cache.bytes") from error
            raise

    def write(self, name: str, pieces: Iterable[Buffer]) -> None:
        """Atomically write *pieces* to a file. Thread-safe. Raises DiskFull and whatever *pieces* raises."""
        with self.create() as file:
            for piece in pieces:
                file.append(memoryview(piece).cast("B"))
            file.commit(name, file.size_bytes)

    def _open_new(self, tmp: str) -> int:
        flags = os.O_RDWR | os.O_CREAT | os.O_TRUNC | os.O_CLOEXEC
        try:
            return os.open(tmp, flags, 0o600)
        except FileNotFoundError:  # the cache directory was deleted externally
            self.directory.mkdir(0o700, parents=True, exist_ok=True)
            return os.open(tmp, flags, 0o600)

    def add(self, name: str, size_bytes: int, on_dropped: Callable[[], None] = lambda: None) -> CacheFile:
        """Register a written file, evicting the least recently used idle files to make space for it."""
        file = CacheFile(name, size_bytes, on_dropped)
        self._files[name] = file
        self._idle[file] = None
        self.used_bytes += size_bytes
        self._evict_for(0, spare=file)
        return file

    def protect(self, file: CacheFile) -> None:
        """Exempt *file* from eviction until `unprotect` or the release of its last reference."""
        self._idle.pop(file, None)

    def unprotect(self, file: CacheFile) -> None:
        """Allow the eviction of *file*. It stays cached until the caller's next await."""
        if not file.references and not file.dropped:
            self._idle[file] = None
            self._wake()

    def get(self, name: str) -> CacheFile | None:
        return self._files.get(name)

    def acquire(self, file: CacheFile) -> int:
        """Add a reference to *file* and return its descriptor. Raises OSError if it cannot be opened."""
        if file.references == 0:
            file.fd = os.open(f"{self._folder}/{file.name}", os.O_RDONLY | os.O_CLOEXEC)
            self._open += 1
            self._idle.pop(file, None)
        file.references += 1
        return file.fd

    def acquire_if_exists(self, file: CacheFile) -> int | None:
        """Like `acquire`, but drop the file and return None if it was deleted externally."""
        try:
            return self.acquire(file)
        except FileNotFoundError:
            self.drop(file)
            return None

    def release(self, file: CacheFile) -> None:
        file.references -= 1
        if file.references:
            return
        os.close(file.fd)
        file.fd = -1
        self._open -= 1
        if file.dropped:
            self.used_bytes -= file.size_bytes
        else:
            self._idle[file] = None
            self._evict_for(0)
        self._wake()

    def drop(self, file: CacheFile) -> None:
        """Unlink *file* now. Holders of a reference can continue to read it."""
        if file.dropped:
            return
        file.dropped = True
        del self._files[file.name]
        self._idle.pop(file, None)
        if file.references == 0:
            self.used_bytes -= file.size_bytes
        self._discard(self.path(file.name))
        file.on_dropped()

    async def reserve(self, size_bytes: int, *, wait: bool) -> bool:
        """Reserve *size_bytes* for a download. Call `unreserve` just before `add`.

        If files in use leave too little space, wait for a release, or return False if *wait* is false. A file larger
        than the whole cache is admitted when the cache is empty.
        """
        while not self._evict_for(size_bytes) and self.used_bytes:
            if not wait:
                return False
            if self.used_bytes + size_bytes <= min(WORKING_BYTES, self._max_bytes):
                break
            await self._wait_for_release()
        self.used_bytes += size_bytes
        return True

    def unreserve(self, size_bytes: int) -> None:
        self.used_bytes -= size_bytes
        self._wake()

    async def wait_for_descriptor(self) -> None:
        """Wait until the number of open descriptors is below the limit."""
        while self._open >= self._max_open:
            await self._wait_for_release()

    def free_descriptors(self) -> int:
        return self._max_open - self._open

    async def wait_for_unlinks(self) -> None:
        """Wait until the files that have been dropped so far are unlinked."""
        if self._unlinking:
            await asyncio.wait(set(self._unlinking))

    def _discard(self, path: Path) -> None:
        """Rename the file now, because its name may be reused soon, and unlink it in a thread, because that is slow."""
        trash = self._tmp()
        try:
            os.rename(path, trash)
        except FileNotFoundError:
            return
        self._unlinking.add(unlinking := asyncio.get_running_loop().run_in_executor(None, _unlink, trash))
        unlinking.add_done_callback(self._unlinking.discard)

    def _tmp(self) -> str:
        """Return a unique temporary path. Thread-safe."""
        return f"{self._folder}/{next(self._numbers)}{_TMP}"

    def _evict_for(self, size_bytes: int, spare: CacheFile | None = None) -> bool:
        while self.used_bytes + size_bytes > self.budget_bytes:
            oldest = next(iter(self._idle), None)
            if oldest is None or oldest is spare:
                return False
            self.drop(oldest)
        return True

    async def _wait_for_release(self) -> None:
        waiter = asyncio.get_running_loop().create_future()
        self._waiters.append(waiter)
        await waiter

    def _wake(self) -> None:
        waiters, self._waiters = self._waiters, []
        for waiter in waiters:
            if not waiter.done():
                waiter.set_result(None)


def _unlink(path: str) -> None:
    try:
        Path(path).unlink(missing_ok=True)
    except OSError as error:
        log.warning("cannot delete a read cache file", extra={"path": path, "error": str(error)})
