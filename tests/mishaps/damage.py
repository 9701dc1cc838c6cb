"""The mishaps that a file or directory can have. Each takes the installation and a path below its root."""

import os
import re
from dataclasses import dataclass

from simulation import snapshots
from simulation.kernel import kernel

_SQLITE_PAGE_BYTES = 4096


class NothingChanged(Exception):
    """The table has a case that does not damage anything."""


@dataclass(frozen=True)
class Remove:
    name = "remove"

    def apply(self, installation, path):
        if path.is_dir():
            _empty(path)
            installation.move_aside(path)
        else:
            path.unlink()


@dataclass(frozen=True)
class Truncate:
    """Cut a file to two thirds, which is a batch boundary in a full segment. Empty a directory."""

    name: str = "truncate"
    share: float = 2 / 3

    def apply(self, installation, path):
        if path.is_dir():
            _empty(path)
        else:
            _rewrite(path, lambda content: content[: round(len(content) * self.share)])


@dataclass(frozen=True)
class TearAndRemoveIndex:
    """Cut a segment within its first batch, and remove its transaction index."""

    name = "tear-without-index"

    def apply(self, installation, path):
        Truncate(share=0.1).apply(installation, path)
        path.with_suffix(".txnindex").unlink()


@dataclass(frozen=True)
class Alter:
    """Change the lowest bit of the byte at *position*, by default in the middle. An empty file gets one byte."""

    name: str = "alter"
    position: int | None = None

    def apply(self, installation, path):
        _rewrite(path, self._flip)

    def _flip(self, content):
        changed = bytearray(content or b"x")
        changed[len(changed) // 2 if self.position is None else self.position] ^= 1
        return bytes(changed)


@dataclass(frozen=True)
class AlterPages:
    """Invalidate the type of each page in the second half of a database. A single byte would be in unused space."""

    name = "alter"

    def apply(self, installation, path):
        _rewrite(path, self._flip)

    def _flip(self, content):
        changed, pages = bytearray(content), len(content) // _SQLITE_PAGE_BYTES
        for page in range(pages // 2, pages):
            changed[page * _SQLITE_PAGE_BYTES] ^= 1
        return bytes(changed)


@dataclass(frozen=True)
class Edit:
    """Replace the first match of a regular expression, so that the file is well-formed but wrong."""

    name: str
    pattern: bytes
    replacement: bytes

    def apply(self, installation, path):
        _rewrite(path, lambda content: re.sub(self.pattern, self.replacement, content, count=1))


@dataclass(frozen=True)
class RollBack:
    """Put back the version of a snapshot: by default the oldest in which the file exists and differs."""

    snapshot: str | None = None

    @property
    def name(self):
        return "roll-back" if self.snapshot is None else f"roll-back-to-{self.snapshot}"

    def apply(self, installation, path):
        name = path.relative_to(installation.root)
        snapshot = installation.snapshots[self.snapshot or self._find_oldest_change(installation, name)]
        snapshot.restore(name, in_place=True)

    def _find_oldest_change(self, installation, name):
        path = installation.root / name
        current = path.read_bytes() if path.exists() else None
        for label, snapshot in installation.snapshots.items():
            if snapshot.files.get(name, current) != current:
                return label
        raise NothingChanged(f"no snapshot has another version of {name}")


@dataclass(frozen=True)
class Unmount:
    """Leave an empty mount point. Open files keep working, as after `umount -l`."""

    name = "unmount"

    def apply(self, installation, path):
        installation.move_aside(path)
        path.mkdir()


def _empty(directory):
    for child in list(directory.iterdir()):
        snapshots.remove(child)


def _rewrite(path, change):
    """Change a file without replacing its inode."""
    content = path.read_bytes()
    changed = change(content)
    if changed == content:
        raise NothingChanged(f"{path.name} is unchanged: {content[:300]}")
    path.write_bytes(changed)
    os.utime(path, ns=(kernel.now_us * 1000,) * 2)
