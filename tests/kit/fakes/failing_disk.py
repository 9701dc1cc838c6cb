"""A disk that fails selected operations under a given directory."""

import os
from collections.abc import Buffer, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from tierd.base.errors import DiskFull
from tierd.base.files import fsync_each
from tierd.storage.fs.posix_disk import _FULL, PosixDisk, PosixFile


@dataclass(frozen=True, slots=True)
class DiskFault:
    code: int
    steps: frozenset[str]
    """Names of methods of Disk and DiskFile; empty: all of them."""
    below: Path
    exactly: bool

    def hits(self, step: str, path: Path) -> bool:
        there = path == self.below if self.exactly else path.is_relative_to(self.below)
        return there and (not self.steps or step in self.steps)


class FailingDisk(PosixDisk):
    """Checks for a matching fault before every operation. A failed operation has no effect."""

    def __init__(self) -> None:
        self._faults: list[DiskFault] = []

    def fail(self, code: int, *steps: str, below: Path, exactly: bool = False) -> None:
        """Make *steps* (by default all) fail with errno *code* under the path *below*, or *exactly* at that path."""
        self._faults.append(DiskFault(code, frozenset(steps), below, exactly))

    def clear_faults(self) -> None:
        self._faults.clear()

    def check(self, step: str, *paths: Path) -> None:
        for fault in self._faults:
            for path in paths:
                if fault.hits(step, path):
                    if fault.code in _FULL:
                        raise DiskFull(f"{path}: {os.strerror(fault.code)}")
                    raise OSError(fault.code, os.strerror(fault.code), str(path))

    @contextmanager
    def _step(self, step: str, *paths: Path) -> Iterator[None]:
        self.check(step, *paths)
        yield

    def open(self, path: Path, *, create: bool = False) -> FailingFile:  # type: ignore[override]
        with self._step("open", path):
            return FailingFile(self, super().open(path, create=create), path)

    def write_new(self, path: Path, data: Buffer) -> None:
        with self._step("write_new", path):
            super().write_new(path, data)

    def fsync_file(self, path: Path) -> None:
        with self._step("fsync_file", path):
            super().fsync_file(path)

    fsync_files = fsync_each

    def fsync_dir(self, path: Path) -> None:
        with self._step("fsync_dir", path):
            super().fsync_dir(path)

    def replace(self, source: Path, target: Path) -> None:
        with self._step("replace", source, target):
            super().replace(source, target)

    def link_new(self, source: Path, target: Path) -> None:
        with self._step("link_new", source, target):
            super().link_new(source, target)

    def unlink(self, path: Path) -> None:
        with self._step("unlink", path):
            super().unlink(path)

    def mkdir(self, path: Path) -> None:
        with self._step("mkdir", path):
            super().mkdir(path)

    def rmdir(self, path: Path) -> None:
        with self._step("rmdir", path):
            super().rmdir(path)

    def set_mtime(self, path: Path, mtime_ms: int) -> None:
        with self._step("set_mtime", path):
            super().set_mtime(path, mtime_ms)

    def free_bytes(self, path: Path) -> int:
        with self._step("free_bytes", path):
            return super().free_bytes(path)


class FailingFile:
    """A DiskFile of a FailingDisk."""

    def __init__(self, disk: FailingDisk, file: PosixFile, path: Path) -> None:
        self._disk = disk
        self._file = file
        self._path = path
        self.fd = file.fd

    def pwrite(self, data: Buffer, position: int) -> None:
        self._disk.check("pwrite", self._path)
        self._file.pwrite(data, position)

    def truncate(self, size_bytes: int) -> None:
        self._disk.check("truncate", self._path)
        self._file.truncate(size_bytes)

    def fsync(self) -> None:
        self._disk.check("fsync", self._path)
        self._file.fsync()

    fdatasync = fsync

    def close(self) -> None:
        self._file.close()
