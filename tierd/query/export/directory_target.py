"""A local directory as the target of an export. A lock keeps a second run out. Blocking."""

import fcntl
import os
from collections.abc import Iterator, Mapping
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from typing import BinaryIO

from tierd.base.errors import StartRefused
from tierd.base.files import Disk, is_directory, is_regular_file, path_exists, write_atomically
from tierd.config.topic_settings import MIB
from tierd.query.export.target import DATE_FOLDER, PROGRESS, ExportJob, ExportTarget, HiddenFile
from tierd.storage.fs.posix_disk import make_directory

_IGNORED = frozenset({f"{PROGRESS}.tmp", "lost+found"})
_WRITEBACK_BYTES = 8 * MIB


@contextmanager
def open_export_directory(disk: Disk, path: Path, job: ExportJob, *, dry_run: bool) -> Iterator[ExportTarget]:
    """Lock and check the directory. Unless *dry_run* is set, create it, or clean up after an interrupted run.

    Raises StartRefused if it is in use or has other contents, and TierdError if its files are damaged.
    """
    if path_exists(path) and not is_directory(path):
        raise StartRefused(f"{path} is not a directory; export to an empty directory")
    directory = ExportDirectory(disk, path, job)
    if dry_run and not path_exists(path):
        yield directory
        return
    if not dry_run:
        make_directory(disk, path)
    fd = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        try:
            fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            raise StartRefused(f"another export is writing to {path}; wait until it has finished") from None
        directory.load()
        if not dry_run:
            directory.recover()
        yield directory
    finally:
        os.close(fd)


class ExportDirectory(ExportTarget):
    kind = "directory"

    def __init__(self, disk: Disk, path: Path, job: ExportJob) -> None:
        super().__init__(str(path), job)
        self._disk, self._path = disk, path

    def recover(self) -> None:
        if self.is_resumed:
            self._append_progress(b"")  # a killed run may not have synced its last commit
        super().recover()

    def _open_progress(self) -> BinaryIO | None:
        return (self._path / PROGRESS).open("rb") if os.path.lexists(self._path / PROGRESS) else None

    def _append_progress(self, line: bytes) -> None:
        if not self.is_resumed:
            write_atomically(self._disk, self._path / PROGRESS, line)
            return
        with closing(self._disk.open(self._path / PROGRESS)) as file:
            if os.fstat(file.fd).st_size > self._progress_bytes:
                file.truncate(self._progress_bytes)
            file.pwrite(line, self._progress_bytes)
            file.fsync()

    def _list(self, folder: str = "") -> Iterator[tuple[str, int | None]]:
        for name in sorted(set(os.listdir(self._path / folder)) - _IGNORED):
            path = self._path / folder / name
            yield folder + name, path.stat().st_size if is_regular_file(path) else None
            if not folder and name.startswith(DATE_FOLDER) and is_directory(path):
                yield from self._list(f"{name}/")

    def _create(self, name: str) -> HiddenFile:
        return _LocalFile(self._disk, self._path / name)

    def _sync_files(self) -> None:
        self._disk.fsync_dir(self._path)

    def _rename(self, names: Mapping[str, str]) -> None:
        folders = sorted({(self._path / name).parent for name in names.values()} - {self._path})
        for folder in folders:
            self._disk.mkdir(folder)
        if folders:
            self._disk.fsync_dir(self._path)
        for hidden, name in names.items():
            self._disk.replace(self._path / hidden, self._path / name)
        for folder in (*folders, self._path) if names else ():
            self._disk.fsync_dir(folder)

    def _delete_abandoned(self, names: list[str]) -> None:
        for name in names:
            self._disk.unlink(self._path / name)


class _LocalFile:
    def __init__(self, disk: Disk, path: Path) -> None:
        self._disk, self._path = disk, path
        self._file = disk.open(path, create=True)
        self._written_back_bytes = 0

    def write(self, data: bytes, position: int) -> None:
        self._file.pwrite(data, position)
        if position + len(data) - self._written_back_bytes >= _WRITEBACK_BYTES:
            # This starts the writeback without waiting for it, which leaves little for the final fsync.
            os.posix_fadvise(self._file.fd, self._written_back_bytes, 0, os.POSIX_FADV_DONTNEED)
            self._written_back_bytes = position + len(data)

    def finish(self) -> None:
        self._file.fsync()
        self._file.close()

    def discard(self) -> None:
        with suppress(OSError):  # the next run deletes the file
            self._file.close()
            self._disk.unlink(self._path)
