"""Copies of a directory tree, which are put back in place like the snapshot of a virtual machine."""

import os
import shutil
from pathlib import Path


class Snapshot:
    """The directories and regular files below *root*, with their modification times. Paths are relative to it.

    No other task runs while it is taken, so a running daemon's files are as they would be after a crash.
    """

    def __init__(self, root):
        self.root = root
        paths = sorted(root.rglob("*"))
        self.directories = [Path(), *(path.relative_to(root) for path in paths if path.is_dir())]
        self.files = {path.relative_to(root): path.read_bytes() for path in paths if path.is_file()}
        self._times_ns = {name: os.stat(root / name).st_mtime_ns for name in self.files}

    def has(self, name):
        return name in self.files or name in self.directories

    def restore(self, name=Path(), *, in_place=False):
        """Put back a file, or a directory with exactly its files. Directories that still exist keep their inodes.

        With *in_place*, so do files, as with `cp`: a process that has one open sees the earlier bytes.
        """
        for path in sorted((self.root / name).rglob("*"), reverse=True):
            if not self.has(path.relative_to(self.root)):
                remove(path)
        for directory in self.directories:
            if directory.is_relative_to(name):
                (self.root / directory).mkdir(parents=True, exist_ok=True)
        for file, content in self.files.items():
            if file.is_relative_to(name):
                self._write(self.root / file, content, self._times_ns[file], in_place=in_place)

    @staticmethod
    def _write(path, content, time_ns, *, in_place):
        path.parent.mkdir(parents=True, exist_ok=True)
        if not in_place:
            path.unlink(missing_ok=True)
        with path.open("wb", buffering=0) as file:
            file.write(content)
            if path.suffix == ".log":  # `DataDisk` would otherwise take a restored segment for an unflushed one
                os.fsync(file.fileno())
        os.utime(path, ns=(time_ns, time_ns))


def remove(path):
    if path.is_dir():
        shutil.rmtree(path)
    else:
        path.unlink()
