"""A disk whose power can be cut at any step, and that then loses what was not fsynced. Thread-safe.

The files are real files under one directory, so readers need no changes. The model tracks what would survive: for each
file, its size at the last fsync and the durable bytes overwritten since; for each directory, its entries at the last
fsync. Steps are counted from 1. Step `dies_at` and all later ones raise PowerCut; a write is half applied first.

`kill -9` is a PowerCut without `lose_unsynced`, and a power cut is one with it.
"""

import errno
import os
import shutil
import tempfile
import threading
from collections.abc import Buffer, Callable
from dataclasses import dataclass, field
from pathlib import Path
from random import Random

from tierd.base.errors import DiskFull
from tierd.base.files import fsync_each
from tierd.storage.fs.posix_disk import PosixDisk, PosixFile

_MAX_TORN_BYTES = 1024 * 1024
"""A larger range is the truncation of a preallocated file."""


class PowerCut(Exception):
    """The power is off, so no further step takes effect."""


@dataclass(slots=True, eq=False)
class Inode:
    """An inode: a file under any of its names, or a directory if `folder` is set."""

    folder: bool = False
    durable_bytes: int = 0
    """Its size at the last fsync; 0 when it was never fsynced."""
    overwritten: list[tuple[int, int, bytes]] = field(default_factory=list)
    """The durable ranges that were overwritten or truncated since the last fsync, in order, as (position, length, old
    bytes). Trailing zeros are omitted, because preallocated indexes have megabytes of them."""
    paths: set[Path] = field(default_factory=set)
    """Its names now."""
    lost: bytes | None = None
    """The durable content without trailing zeros, saved when the last name is removed."""

    def keep(self, fd: int, position: int, stop: int) -> None:
        """Save the durable bytes of [position, stop) before they change."""
        stop = min(stop, self.durable_bytes, os.fstat(fd).st_size)
        if position < stop:
            self.overwritten.append((position, stop - position, _up_to_zeros(fd, position, stop)))

    def synced(self, size_bytes: int) -> None:
        self.durable_bytes = size_bytes
        self.overwritten.clear()

    def restore(self, fd: int) -> None:
        """Give the file its durable content back."""
        for position, length, old in reversed(self.overwritten):
            if position + length >= self.durable_bytes:
                os.ftruncate(fd, position)
                os.pwrite(fd, old, position)
            else:
                os.pwrite(fd, old + bytes(length - len(old)), position)
        os.ftruncate(fd, self.durable_bytes)

    def tear(self, fd: int, rng: Random) -> None:
        """Undo a random part of some overwrites, because a disk writes their sectors in any order."""
        size = os.fstat(fd).st_size
        for position, length, old in reversed(self.overwritten):
            if position + length <= size and length <= _MAX_TORN_BYTES and rng.random() < 0.5:
                start, stop = sorted(rng.choice([0, length, rng.randrange(length)]) for _ in range(2))
                os.pwrite(fd, old.ljust(length, b"\0")[start:stop], position + start)

    def drop(self, path: Path) -> None:
        """Save the durable content before *path*, the last name, is removed. The file is untouched for open readers."""
        with path.open("rb") as file:
            raw = bytearray(_up_to_zeros(file.fileno(), 0, self.durable_bytes))
        for position, length, old in reversed(self.overwritten):
            known = position + len(old)
            raw.extend(bytes(max(0, known - len(raw))))
            zeros = bytes(max(0, min(position + length, len(raw)) - known))
            raw[position : known + len(zeros)] = old + zeros
        self.lost = bytes(raw[: self.durable_bytes]).rstrip(b"\0")


def _up_to_zeros(fd: int, position: int, stop: int) -> bytes:
    """Read [position, stop) without trailing zeros. Holes at the end are not read."""
    data_end = at = position
    while at < stop:
        try:
            at = os.lseek(fd, at, os.SEEK_DATA)
        except OSError as error:
            if error.errno != errno.ENXIO:  # no data from here on
                raise
            break
        if at < stop:
            at = data_end = os.lseek(fd, at, os.SEEK_HOLE)
    return os.pread(fd, min(data_end, stop) - position, position).rstrip(b"\0")


@dataclass(frozen=True, slots=True)
class _Change:
    """An atomic change of directory entries: the names removed and the names added."""

    removed: tuple[Path, ...]
    added: tuple[tuple[Path, Inode], ...]

    @property
    def folders(self) -> set[Path]:
        return {path.parent for path in (*self.removed, *(path for path, _ in self.added))}


class PowerCutFile:
    """A DiskFile of a PowerCutDisk."""

    def __init__(self, disk: PowerCutDisk, file: PosixFile, node: Inode) -> None:
        self._disk = disk
        self._file = file
        self._node = node

    @property
    def fd(self) -> int:
        return self._file.fd

    def pwrite(self, data: Buffer, position: int) -> None:
        raw = memoryview(data).cast("B")
        try:
            self._disk.step("pwrite")
        except PowerCut:
            if self._disk.dying:
                self._write(raw[: len(raw) // 2], position)
            raise
        self._disk.consume_space(len(raw), lambda free_bytes: self._write(raw[:free_bytes], position))
        self._write(raw, position)

    def _write(self, raw: memoryview, position: int) -> None:
        with self._disk.lock:
            self._node.keep(self.fd, position, position + len(raw))
            self._file.pwrite(raw, position)

    def truncate(self, size_bytes: int) -> None:
        self._disk.step("truncate")
        with self._disk.lock:
            self._node.keep(self.fd, size_bytes, self._node.durable_bytes)
            self._file.truncate(size_bytes)

    def fsync(self) -> None:
        self._disk.step("fsync")
        with self._disk.lock:
            self._node.synced(os.fstat(self.fd).st_size)

    fdatasync = fsync

    def close(self) -> None:
        self._file.close()


@dataclass(eq=False)
class PowerCutDisk:
    """*capacity_bytes* is how much may still be written before DiskFull, or None for no limit."""

    root: Path
    dies_at: int | None = None
    capacity_bytes: int | None = None
    steps: int = 0
    dying: bool = False
    trace: list[str] = field(default_factory=list)
    on_cut: Callable[[], None] | None = None
    """Called once, in the thread whose step was the last one."""
    foreign: Callable[[Path], bool] = lambda path: False
    """Selects files that are written by other means and that a power cut does not affect."""

    def __post_init__(self) -> None:
        self._real = PosixDisk()
        self.lock = threading.RLock()
        self._names: dict[Path, Inode] = {}
        for folder, _, files in os.walk(self.root):
            self._names[Path(folder)] = Inode(folder=True)
            for path in (Path(folder, name) for name in files):
                if not self.foreign(path):
                    self._names[path] = Inode(durable_bytes=path.stat().st_size, paths={path})
        self._durable = dict(self._names)
        self._journal: list[_Change] = []

    def step(self, what: str) -> None:
        """Count one step. Raise PowerCut if it is step `dies_at` or a later one."""
        with self.lock:
            self.dying = False
            self.steps += 1
            self.trace.append(what)
            if self.dies_at is not None and self.steps >= self.dies_at:
                self.dying = self.steps == self.dies_at
                self._notify_cut()
                raise PowerCut(f"step {self.steps}: {what}")

    def power_on(self, dies_after: int | None = None, on_cut: Callable[[], None] | None = None) -> None:
        """Restart the step count at 1. Unsynced data can still be lost later."""
        with self.lock:
            self.dies_at, self.on_cut = dies_after, on_cut
            self.steps, self.trace = 0, []

    def cut(self) -> None:
        """Cut the power now, between two steps."""
        with self.lock:
            self.dies_at = min(self.dies_at or self.steps, self.steps)
            self._notify_cut()

    def _notify_cut(self) -> None:
        callback, self.on_cut = self.on_cut, None
        if callback is not None:
            callback()

    def consume_space(self, size_bytes: int, write_partial: object = None) -> None:
        """Consume free space. If there is too little, call *write_partial* with what is left and raise DiskFull."""
        if self.capacity_bytes is None:
            return
        if size_bytes > self.capacity_bytes:
            if callable(write_partial):
                write_partial(self.capacity_bytes)
            raise DiskFull("the model disk is full")
        self.capacity_bytes -= size_bytes

    def open(self, path: Path, *, create: bool = False) -> PowerCutFile:
        with self.lock:
            if create and path not in self._names:
                self.step(f"create {path.name}")
                self.consume_space(0)
                self._change(added=((path, Inode()),))
            return PowerCutFile(self, self._real.open(path, create=create), self._names[path])

    def write_new(self, path: Path, data: Buffer) -> None:
        with self.lock:
            raw = bytes(memoryview(data))
            self.step(f"write_new {path.name}")
            self.consume_space(len(raw))
            if path not in self._names:
                self._change(added=((path, Inode()),))
            else:
                self._keep_all(path)
            self._real.write_new(path, raw)

    def fsync_file(self, path: Path) -> None:
        with self.lock:
            self.step(f"fsync {path.name}")
            size = path.stat().st_size  # FileNotFoundError, as the real one
            self._names[path].synced(size)

    fsync_files = fsync_each

    def fsync_dir(self, path: Path) -> None:
        with self.lock:
            self.step(f"fsync_dir {path.name}")
            folders, done, pending = {path}, list[_Change](), list[_Change]()
            for change in reversed(self._journal):
                if change.folders.isdisjoint(folders):
                    pending.append(change)
                else:  # Earlier changes in a renamed directory must not apply to a new one with its name.
                    done.append(change)
                    folders.update(change.removed)
            self._journal, done = pending[::-1], done[::-1]
            for change in done:
                _apply(change, self._durable)
            if any(removed not in self._names for change in done for removed in change.removed):
                self._forget_folders()

    def _forget_folders(self) -> None:
        """Drop the state of directories whose removal is durable, since nothing in them can reappear."""
        removed = {path.parent for path in self._durable if path != self.root} - self._durable.keys()
        removed -= self._names.keys()
        self._durable = {path: node for path, node in self._durable.items() if path.parent not in removed}
        self._journal = [change for change in self._journal if not change.folders <= removed]

    def _keep_all(self, path: Path) -> None:
        """Save the durable content of *path* before it is rewritten."""
        fd = os.open(path, os.O_RDONLY)
        try:
            self._names[path].keep(fd, 0, self._names[path].durable_bytes)
        finally:
            os.close(fd)

    def _keep_last(self, path: Path) -> None:
        """Before *path* is removed, save the file's durable content if this is its last name."""
        node = self._names.get(path)
        if node is not None and not node.folder and node.paths == {path}:
            node.drop(path)

    def replace(self, source: Path, target: Path) -> None:
        with self.lock:
            self.step(f"replace {source.name} {target.name}")
            self._keep_last(target)
            self._real.replace(source, target)
            moved = {source: self._names[source]}
            if moved[source].folder:
                moved |= {path: node for path, node in self._names.items() if source in path.parents}
            added = tuple((target / path.relative_to(source), node) for path, node in moved.items())
            self._change(removed=tuple(moved), added=added)

    def link_new(self, source: Path, target: Path) -> None:
        with self.lock:
            self.step(f"link {target.name}")
            self._real.link_new(source, target)
            self._change(added=((target, self._names[source]),))

    def unlink(self, path: Path) -> None:
        with self.lock:
            self.step(f"unlink {path.name}")
            self._keep_last(path)
            self._real.unlink(path)
            self._change(removed=(path,))

    def mkdir(self, path: Path) -> None:
        with self.lock:
            self.step(f"mkdir {path.name}")
            missing = [folder for folder in (path, *path.parents) if not folder.exists()]
            self._real.mkdir(path)
            for folder in reversed(missing):
                self._change(added=((folder, Inode(folder=True)),))

    def rmdir(self, path: Path) -> None:
        with self.lock:
            self.step(f"rmdir {path.name}")
            self._real.rmdir(path)
            self._change(removed=(path,))

    def set_mtime(self, path: Path, mtime_ms: int) -> None:
        self.step(f"set_mtime {path.name}")
        self._real.set_mtime(path, mtime_ms)

    def free_bytes(self, path: Path) -> int:
        return self._real.free_bytes(path) if self.capacity_bytes is None else self.capacity_bytes

    def _change(self, removed: tuple[Path, ...] = (), added: tuple[tuple[Path, Inode], ...] = ()) -> None:
        change = _Change(removed, added)
        for path in (*removed, *(path for path, _ in added)):
            if (before := self._names.get(path)) is not None:
                before.paths.discard(path)
        _apply(change, self._names)
        for path, node in added:
            node.paths.add(path)
        self._journal.append(change)

    def lose_unsynced(self, rng: Random | None = None) -> None:
        """Revert the directory to what survives a power cut. This disk must not be used afterwards.

        Without *rng*, nothing unsynced survives. With it, a random part does: a prefix of the directory changes
        (journaling file systems keep their order), and for each file a prefix of the appended data, followed by zeros,
        and parts of the overwrites.
        """
        names = dict(self._durable)
        if rng is not None:
            for change in self._journal[: rng.randint(0, len(self._journal))]:
                _apply(change, names)
        names = {path: node for path, node in names.items() if self._reachable(path, names)}
        with tempfile.TemporaryDirectory(dir=self.root.parent) as scratch:
            kept = self._surviving(names, Path(scratch), rng)
            for path in sorted(self._names, reverse=True):
                if path not in names or not self._names[path].folder:
                    _remove(path)
            for path in sorted(path for path, node in names.items() if node.folder):
                path.mkdir(parents=True, exist_ok=True)
            for path, copy in kept.items():
                os.link(copy, path)

    def _surviving(self, names: dict[Path, Inode], scratch: Path, rng: Random | None) -> dict[Path, Path]:
        """Return, for each file in *names*, a temporary link to it with its surviving content."""
        copies: dict[int, Path] = {}
        for node in names.values():
            if node.folder or id(node) in copies:
                continue
            copy = copies[id(node)] = scratch / str(len(copies))
            if node.paths:
                os.link(min(node.paths), copy)
                _cut(node, copy, rng)
            else:
                copy.write_bytes(node.lost or b"")
                os.truncate(copy, node.durable_bytes)
        return {path: copies[id(node)] for path, node in names.items() if not node.folder}

    def _reachable(self, path: Path, names: dict[Path, Inode]) -> bool:
        """Whether every folder above it has survived, too."""
        return all(folder in names for folder in path.parents if self.root in folder.parents)


def _remove(path: Path) -> None:
    if path.is_dir():
        shutil.rmtree(path)
    else:
        path.unlink(missing_ok=True)


def _apply(change: _Change, names: dict[Path, Inode]) -> None:
    for path in change.removed:
        names.pop(path, None)
    names.update(change.added)


def _cut(node: Inode, path: Path, rng: Random | None) -> None:
    """Reduce the file to its surviving content."""
    with path.open("r+b") as file:
        size = os.fstat(file.fileno()).st_size
        if rng is None or (size <= node.durable_bytes and rng.random() < 0.5):
            node.restore(file.fileno())
            return
        node.tear(file.fileno(), rng)
        if size > node.durable_bytes:
            kept = rng.randint(node.durable_bytes, size)
            file.truncate(kept)
            file.truncate(rng.randint(kept, size))
