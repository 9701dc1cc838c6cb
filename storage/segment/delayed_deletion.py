"""Deletes segment files in two steps: rename to `.deleted` at once, and unlink after a delay. Readers keep their
descriptors, and one that has just resolved a name can still find the data. Unlinking may run in a thread."""

from collections import deque
from collections.abc import Container, Iterable
from contextlib import suppress
from pathlib import Path

from tierd.base.clock import Clock
from tierd.base.disk import Disk
from tierd.storage.format.file_names import Mark
from tierd.storage.segment.segment import Segment


class DelayedFileDeleter:
    def __init__(self, disk: Disk, clock: Clock) -> None:
        self._disk = disk
        self._clock = clock
        self._waiting: deque[tuple[int, Path]] = deque()

    def __len__(self) -> int:
        return len(self._waiting)

    def throw(self, segments: Iterable[Segment], delay_ms: int) -> None:
        """Rename the files of *segments*, oldest first, so that a crash leaves no hole: the journals of ext4, XFS and
        btrfs preserve the order of renames within a directory. Raises OSError."""
        due_ms = self._clock.monotonic_ms() + delay_ms
        for segment in segments:
            for path in segment.files():
                self._mark(path, due_ms)
            segment.handle.drop()

    def throw_files(self, paths: Iterable[Path], delay_ms: int) -> None:
        """Rename *paths* in order, skipping those that do not exist. Raises OSError."""
        due_ms = self._clock.monotonic_ms() + delay_ms
        for path in paths:
            self._mark(path, due_ms)

    def _mark(self, path: Path, due_ms: int) -> None:
        marked = path.with_name(path.name + Mark.DELETED)
        try:
            self._disk.replace(path, marked)
        except FileNotFoundError:
            return  # not every segment has every file
        self._waiting.append((due_ms, marked))

    def empty(self, *, all_of_it: bool = False) -> int:
        """Unlink the files whose delay has passed, and return their number."""
        now_ms, count = self._clock.monotonic_ms(), 0
        for _ in range(len(self._waiting)):
            due_ms, path = self._waiting.popleft()
            if due_ms > now_ms and not all_of_it:
                self._waiting.append((due_ms, path))
                continue
            try:
                self._disk.unlink(path)
            except FileNotFoundError:
                continue  # its partition was deleted meanwhile
            count += 1
        return count

    def empty_except(self, in_use: Container[str]) -> int:
        """Unlink all files now, except those that had a path in *in_use*. Return the size of these."""
        kept_bytes = 0
        for _ in range(len(self._waiting)):
            due_ms, path = self._waiting.popleft()
            with suppress(FileNotFoundError):  # its partition was deleted meanwhile
                if str(path).removesuffix(Mark.DELETED) in in_use:
                    self._waiting.append((due_ms, path))
                    kept_bytes += path.stat().st_size
                else:
                    self._disk.unlink(path)
        return kept_bytes
