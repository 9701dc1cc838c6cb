"""File operations on the pin directory, which has a folder `<topic>/<topic id>-<partition>/` for each partition."""

import os
import re
from collections.abc import Callable, Collection, Iterable, Iterator
from contextlib import closing
from pathlib import Path

from tierd.base.disk import Disk, write_atomically
from tierd.base.ids import ID_CHARS, PartitionId, Uuid
from tierd.storage import names
from tierd.storage.folders import make_directory
from tierd.storage.names import Suffix
from tierd.storage.view import SegmentView
from tierd.tiering.watching.values import Replica

_STABLE = "stable"
"""This file has a line for each stable segment: base offset, next base offset and size in bytes."""
_COPY_BYTES = 4 << 20


def partition_folder(pin_dir: Path, replica: Replica) -> Path:
    return pin_dir / replica.name.topic / str(replica.id)


def list_topic_folders(pin_dir: Path) -> list[Path]:
    return sorted(path for path in pin_dir.iterdir() if path.is_dir()) if pin_dir.is_dir() else []


def list_partition_folders(topic: Path) -> Iterator[tuple[PartitionId, Path]]:
    """Yield the partition folders and ignore other entries. Raises OSError."""
    for folder in sorted(topic.iterdir()):
        part = _parse(folder.name)
        if part is not None:
            yield part, folder


def _parse(name: str) -> PartitionId | None:
    dash, number = name[ID_CHARS : ID_CHARS + 1], name[ID_CHARS + 1 :]
    try:
        return PartitionId(Uuid.parse(name[:ID_CHARS]), int(number)) if dash == "-" else None
    except ValueError:
        return None


def log_bases(folder: Path) -> list[int]:
    """Return the sorted base offsets of the logs, skipping symbolic links to an earlier run's descriptors."""
    files = [names.parse_segment_file(path.name) for path in folder.iterdir() if not path.is_symlink()]
    return sorted(file.offset for file in files if file and file.suffix is Suffix.LOG and not file.mark)


def read_stable(folder: Path) -> dict[tuple[int, int], int]:
    """Return each stable segment's end offset by base offset and size. A corrupt line makes its pin unconfirmed."""
    raw = (folder / _STABLE).read_bytes() if (folder / _STABLE).exists() else b""
    lines = re.findall(rb"(?m)^(\d{1,19}) (\d{1,19}) (\d{1,19})\n", raw)
    return {(int(base), int(size_bytes)): int(next_base) for base, next_base, size_bytes in lines}


def write_stable(disk: Disk, folder: Path, segments: Iterable[SegmentView]) -> None:
    lines = (b"%d %d %d\n" % (segment.base, segment.next_base, segment.size_bytes) for segment in segments)
    write_atomically(disk, folder / _STABLE, b"".join(lines))


def transfer_segments(
    disk: Disk, source: Path, target: Path, bases: Collection[int], ends: Collection[int], *, link: bool
) -> None:
    """Copy the segments to *target*, or with *link*, hard-link them where possible. Raises DiskFull, OSError."""
    make_directory(disk, target)
    for path in sorted(source.iterdir(), key=lambda path: path.suffix == Suffix.LOG):
        if path.name != _STABLE and _belongs(path.name, bases, ends) and not (target / path.name).exists():
            if link and _try_link(disk, path, target / path.name):
                continue
            temporary, stat = target / f"{path.name}{names.TMP}", path.stat()
            with path.open("rb") as file:
                copy_bytes(disk, file.fileno(), 0, stat.st_size, temporary)
            disk.set_mtime(temporary, stat.st_mtime_ns // 1_000_000)
            disk.fsync_file(temporary)
            disk.replace(temporary, target / path.name)
    disk.fsync_dir(target)


def _try_link(disk: Disk, source: Path, target: Path) -> bool:
    if source.is_symlink():  # stands for an open descriptor
        return False
    try:
        disk.link_new(source, target)
    except OSError:
        return False
    return True


def copy_bytes(disk: Disk, fd: int, start: int, stop: int, target: Path) -> None:
    """Write bytes [start, stop) of *fd* to *target*, without syncing."""
    with closing(disk.open(target, create=True)) as writer:
        for at in range(start, stop, _COPY_BYTES):
            writer.pwrite(os.pread(fd, min(_COPY_BYTES, stop - at), at), at - start)


def remove_unused_files(
    disk: Disk, drop: Callable[[Path], None], folder: Path, bases: Collection[int], ends: Collection[int]
) -> None:
    """Delete the files that belong to no segment with these *bases* and *ends*, and the folder if none remains. Logs
    are deleted first, because the other files are ignored without them."""
    if not folder.exists():
        return
    for path in sorted(folder.iterdir(), key=lambda path: path.suffix != Suffix.LOG):
        if not _belongs(path.name, bases, ends):
            drop(path)
    if not bases:
        disk.rmdir(folder)
        remove_if_empty(disk, folder.parent)


def remove_if_empty(disk: Disk, topic: Path) -> None:
    if not any(topic.iterdir()):
        disk.rmdir(topic)


def _belongs(name: str, bases: Collection[int], ends: Collection[int]) -> bool:
    file = names.parse_segment_file(name)
    if file is None:
        return name in (names.LEADER_EPOCH_CHECKPOINT, _STABLE) and bool(bases)
    return file.offset in bases or (file.suffix is Suffix.SNAPSHOT and file.offset in ends)
