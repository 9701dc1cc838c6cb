"""The file operations of one broker. Modification times follow the model's clock, and no two are equal."""

import os
import shutil
from collections.abc import Callable
from pathlib import Path

Listener = Callable[[Path, bool], None]
"""Receives the path of each new file, as inotify would report it, and whether it is a directory."""


class LogDir:
    def __init__(self, path: Path, now_ms: Callable[[], int], delete_delay_ms: int) -> None:
        self.path, self.now_ms, self.delete_delay_ms = path, now_ms, delete_delay_ms
        self.listeners: list[Listener] = []
        self._deletions: dict[Path, int] = {}
        self.last_ns = 0
        """The next modification time is later than this."""
        path.mkdir(parents=True)

    def make_directory(self, path: Path) -> None:
        path.mkdir()
        self._created(path, is_directory=True)

    def write(self, path: Path, raw: bytes, position: int = 0) -> int:
        """Replace a file's content from *position* on, in place so that hard links follow. Return the mtime."""
        is_new = not position and not path.exists()
        fd = os.open(path, os.O_WRONLY | os.O_CREAT, 0o644)
        try:
            os.pwrite(fd, raw, position)
            os.ftruncate(fd, position + len(raw))
        finally:
            os.close(fd)
        if is_new:
            self._created(path, is_directory=False)
        return self._touch(path)

    def write_atomically(self, path: Path, text: str) -> None:
        temporary = path.with_name(f"{path.name}.tmp")
        self.write(temporary, text.encode())
        self.rename(temporary, path)

    def rename(self, source: Path, target: Path) -> None:
        source.replace(target)
        self._touch(target.parent)

    def unlink(self, path: Path) -> None:
        path.unlink(missing_ok=True)
        self._touch(path.parent)

    def delete_later(self, path: Path, suffix: str = ".deleted") -> None:
        """Rename a file or directory, if it exists, and delete it after `file.delete.delay.ms`."""
        if path.exists():
            self.rename(path, target := path.with_name(path.name + suffix))
            self._deletions[target] = self.now_ms() + self.delete_delay_ms

    def delete_due(self) -> None:
        self._delete([path for path, due_ms in self._deletions.items() if due_ms <= self.now_ms()])

    def delete_renamed(self) -> None:
        """Act as if `file.delete.delay.ms` had passed."""
        self._delete(list(self._deletions))

    def _delete(self, paths: list[Path]) -> None:
        for path in paths:
            del self._deletions[path]
            if path.is_dir():
                shutil.rmtree(path)
            elif path.exists():
                self.unlink(path)

    def _created(self, path: Path, *, is_directory: bool) -> None:
        self._touch(path.parent)
        for listener in list(self.listeners):
            listener(path, is_directory)

    def _touch(self, path: Path) -> int:
        self.last_ns = max(self.last_ns + 1, self.now_ms() * 1_000_000)
        os.utime(path, ns=(self.last_ns, self.last_ns))
        return self.last_ns
