"""The ordered list of a partition's local segments. Event loop thread only."""

import os
from bisect import bisect_right
from collections import deque
from collections.abc import Container, Iterable, Iterator
from contextlib import suppress
from pathlib import Path

from tierd.base.clock import Clock
from tierd.base.errors import CorruptFile
from tierd.base.files import Disk
from tierd.storage.format.batch_header import HEADER_BYTES, parse_header
from tierd.storage.format.file_names import PARTITION_METADATA, Mark, log_file, snapshot_file
from tierd.storage.segment.segment import Segment


class SegmentList:
    """A partition's local segments in offset order.

    The list is never empty, and the last segment is the active one. Each segment ends at the base offset of the next.
    """

    def __init__(self, segments: list[Segment]) -> None:
        self._segments = segments
        self._bases = [segment.base for segment in segments]
        self.active = segments[-1]

    def __len__(self) -> int:
        return len(self._segments)

    def __iter__(self) -> Iterator[Segment]:
        return iter(self._segments)

    def __getitem__(self, i: int) -> Segment:
        return self._segments[i]

    def since(self, i: int) -> list[Segment]:
        """Return the segments from index *i* on."""
        return self._segments[i:]

    @property
    def first(self) -> Segment:
        return self._segments[0]

    @property
    def closed(self) -> list[Segment]:
        return self._segments[:-1]

    def find(self, offset: int) -> int:
        """Return the index of the segment that contains *offset*, or 0 if it precedes all of them."""
        return max(bisect_right(self._bases, offset) - 1, 0)

    def next_base(self, i: int) -> int | None:
        """Return the end offset of segment *i*, or None for the active segment."""
        return self._bases[i + 1] if i + 1 < len(self._bases) else None

    def ranges(self) -> Iterator[tuple[Segment, int]]:
        """Yield each closed segment with its end offset, oldest first."""
        return zip(self._segments[:-1], self._bases[1:], strict=True)

    def append(self, segment: Segment) -> None:
        self._segments.append(segment)
        self._bases.append(segment.base)
        self.active = segment

    def below(self, offset: int) -> list[Segment]:
        """Return the closed segments that end at or below *offset*."""
        return [segment for segment, next_base in self.ranges() if next_base <= offset]

    def drop(self, count: int) -> list[Segment]:
        """Remove and return the oldest *count* segments."""
        assert count < len(self._segments)
        del self._bases[:count]
        removed = self._segments[:count]
        del self._segments[:count]
        return _mark_removed(removed)

    def replace(self, start: int, count: int, new: Segment) -> list[Segment]:
        """Replace *count* closed segments from index *start* with *new*, which has the same base offset."""
        assert start + count < len(self._segments)
        removed = self._segments[start : start + count]
        assert removed[0].base == new.base
        self._segments[start : start + count] = [new]
        self._bases[start : start + count] = [new.base]
        return _mark_removed(removed)

    def remove(self, i: int) -> Segment:
        """Remove closed segment *i*, which must not be the first. Its predecessor takes over its range."""
        assert 0 < i < len(self._segments) - 1
        del self._bases[i]
        return _mark_removed([self._segments.pop(i)])[0]

    def drop_last(self) -> Segment:
        """Remove the active segment, which makes its predecessor the last one."""
        removed = self._segments.pop()
        self._bases.pop()
        self.active = self._segments[-1]
        return _mark_removed([removed])[0]

    def replace_from(self, start: int, active: Segment) -> None:
        """Replace the segments from index *start* on with *active*."""
        _mark_removed(self._segments[start:])
        del self._segments[start:]
        del self._bases[start:]
        self.append(active)

    def restart(self, active: Segment) -> list[Segment]:
        """Replace all segments with *active*, and return the old ones."""
        removed, self._segments = self._segments, [active]
        self._bases = [active.base]
        self.active = active
        return _mark_removed(removed)


def _mark_removed(segments: list[Segment]) -> list[Segment]:
    for segment in segments:
        segment.gone = True
    return segments


# --- Estimates when a segment from before this run got its first record. Blocking.
_MTIME_RESOLUTION_MS = 10
_ENOUGH_BATCHES, _MAX_BATCHES = 2, 32


def find_earliest_ms(fd: int, position: int, not_before_ms: int, append_ms: int) -> int | None:
    """Return the earliest possible timestamp among the first batches from *position* on, or None if they have none.

    One misdated batch then does not decide. *append_ms* is the time of the last append. Raises OSError.
    """
    times_ms: list[int] = []
    with suppress(CorruptFile):  # including the end of the file
        for _ in range(_MAX_BATCHES):
            header = parse_header(os.pread(fd, HEADER_BYTES, position))
            if not_before_ms <= header.max_timestamp_ms <= append_ms + _MTIME_RESOLUTION_MS:
                times_ms.append(min(header.max_timestamp_ms, append_ms))
            if len(times_ms) == _ENOUGH_BATCHES:
                break
            position += header.size_bytes
    return min(times_ms, default=None)


def estimate_first_append_ms(directory: Path, base: int, append_ms: int) -> int:
    """Return the timestamp of an early batch, if it is between the segment's creation and its last append.

    Otherwise return the creation time, which is that of the snapshot that the roll has written.
    """
    created_ms = append_ms
    for name in (snapshot_file(base), PARTITION_METADATA):
        with suppress(OSError):
            created_ms = min((directory / name).stat().st_mtime_ns // 1_000_000, append_ms)
            break
    with suppress(OSError), (directory / log_file(base)).open("rb", buffering=0) as file:
        return find_earliest_ms(file.fileno(), 0, created_ms, append_ms) or created_ms
    return created_ms


# --- Deletes segment files in two steps: rename to `.deleted` at once, and unlink after a delay. Readers keep their
# descriptors, and one that has just resolved a name can still find the data. Unlinking may run in a thread.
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
        for segment in segments:
            self.throw_files(segment.files(), delay_ms)
            segment.handle.drop()

    def throw_files(self, paths: Iterable[Path], delay_ms: int) -> None:
        """Rename *paths* in order, skipping those that do not exist. Raises OSError."""
        due_ms = self._clock.monotonic_ms() + delay_ms
        for path in paths:
            marked = path.with_name(path.name + Mark.DELETED)
            with suppress(FileNotFoundError):  # not every segment has every file
                self._disk.replace(path, marked)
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
