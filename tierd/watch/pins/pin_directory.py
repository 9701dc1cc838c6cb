"""File operations on the pin directory, which has a folder `<topic>/<topic id>-<partition>/` per partition. Blocking.

A PinHolder preserves a file that Kafka is about to delete, with a hard link or an open descriptor.
"""

import errno
import os
import re
import threading
from collections.abc import Callable, Collection, Iterable, Iterator
from contextlib import closing, suppress
from pathlib import Path
from typing import Protocol

from tierd.base.errors import DiskFull
from tierd.base.files import Disk, is_directory, path_exists, write_atomically
from tierd.base.ids import ID_CHARS, PartitionId, Uuid
from tierd.storage.format import file_names
from tierd.storage.format.file_names import Suffix
from tierd.storage.fs.posix_disk import make_directory
from tierd.storage.recovery.directory_inspection import SegmentExtent
from tierd.storage.view import SegmentView
from tierd.watch.model.replicas import Replica

FIRST_START = "first-start"
_DETACHED = "detached"
_ORIGIN = "origin"
_PROBE_NAME = "link-try"
_TOPIC_FOLDERS = threading.Lock()
"""Prevents the removal of an empty topic folder while a partition folder is being created in it."""


class PinHolder(Protocol):
    def hold(self, source: Path, target: Path) -> None:
        """Make the content of *source* available as *target*, replacing it, even after *source* is deleted. Raises
        FileNotFoundError if *source* does not exist, DiskFull, OSError."""

    def drop(self, target: Path) -> None:
        """Remove *target*, releasing the content that `hold` preserved. Raises OSError."""


class HardLinkHolder:
    """Preserves Kafka's files with hard links, which survive restarts and power failures."""

    def __init__(self, disk: Disk) -> None:
        self._disk = disk

    def hold(self, source: Path, target: Path) -> None:
        try:
            self._disk.link_new(source, target)
            return
        except FileExistsError:
            if os.path.samefile(source, target):
                return
        temporary = _temporary_path(self._disk, target)
        self._disk.link_new(source, temporary)
        self._disk.replace(temporary, target)

    def drop(self, target: Path) -> None:
        self._disk.unlink(target)


class DescriptorHolder:
    """Preserves Kafka's files with open descriptors, for systems that do not allow hard links.

    They are lost when the process exits. Only a `.log` file needs a descriptor. The small files of a segment are
    copied.
    """

    def __init__(self, disk: Disk) -> None:
        self._disk = disk
        self._open: dict[Path, int] = {}

    def hold(self, source: Path, target: Path) -> None:
        if target.name.endswith(Suffix.LOG):
            self._keep_open(source, target)
            return
        content = source.read_bytes()
        if not path_exists(target) or target.read_bytes() != content:
            temporary = _temporary_path(self._disk, target)
            self._disk.write_new(temporary, content)
            self._disk.replace(temporary, target)

    def _keep_open(self, source: Path, target: Path) -> None:
        if path_exists(target) and os.path.samefile(source, target):
            return
        fd = os.open(source, os.O_RDONLY | os.O_CLOEXEC)
        temporary = _temporary_path(self._disk, target)
        try:
            os.symlink(f"/proc/{os.getpid()}/fd/{fd}", temporary)  # valid only in this run, so it need not be durable
            self._disk.replace(temporary, target)
        except BaseException:
            os.close(fd)
            raise
        self._close_descriptor(target)
        self._open[target] = fd

    def drop(self, target: Path) -> None:
        self._disk.unlink(target)
        self._close_descriptor(target)

    def _close_descriptor(self, target: Path) -> None:
        if (fd := self._open.pop(target, None)) is not None:
            os.close(fd)

    def close(self) -> None:
        for target in list(self._open):
            self._close_descriptor(target)


def _temporary_path(disk: Disk, target: Path) -> Path:
    temporary = target.with_name(f"{target.name}{file_names.TMP}")
    if os.path.lexists(temporary):
        disk.unlink(temporary)
    return temporary


def check_hard_links(disk: Disk, log_dir: Path, pin_dir: Path) -> str | None:
    """Try a link from *log_dir* into *pin_dir*. Return None, or the cause of failure and a remedy. Raises DiskFull."""
    target = pin_dir / _PROBE_NAME
    try:
        make_directory(disk, pin_dir)
        if os.path.lexists(target):
            disk.unlink(target)  # left by an interrupted startup
        try_hard_link(disk, log_dir, target)
    except DiskFull:
        raise
    except OSError as error:
        cause, remedy = explain_link_error(error, log_dir, pin_dir)
        return f"{cause}. {remedy[0].upper()}{remedy[1:]}" if remedy else cause
    return None


def try_hard_link(disk: Disk, log_dir: Path, target: Path) -> None:
    """Link one of Kafka's files as *target*, and remove the link. Raises DiskFull, OSError."""
    disk.link_new(log_dir / file_names.META_PROPERTIES, target)
    disk.unlink(target)


def explain_link_error(error: OSError, log_dir: Path, pin_dir: Path) -> tuple[str, str | None]:
    """Return why a link from *log_dir* into *pin_dir* failed, and the remedy if one is known."""
    failed = f"cannot create a hard link from {log_dir} in {pin_dir}"
    if error.errno == errno.EXDEV and os.path.ismount(log_dir):
        return (
            f"{failed}: the log directory is itself a mount point, so the pin directory is on another file system",
            "use a subdirectory of the mount as Kafka's log directory, or set watch.pin=descriptors",
        )
    if error.errno == errno.EXDEV:
        return (
            f"{failed}: they are on different file systems, or on different mounts of one (systemd creates a mount "
            "for each path in ReadOnlyPaths=, ReadWritePaths= and BindPaths=)",
            "set watch.pin.dir to a directory on the same mount, or set watch.pin=descriptors",
        )
    if error.errno == errno.EPERM:
        return (
            f"{failed}: only the owner of a file may link it (fs.protected_hardlinks)",
            "run tierd as Kafka's user, grant it CAP_FOWNER, or set watch.pin=descriptors",
        )
    return f"{failed}: {error.strerror} ({error.filename2 or error.filename or pin_dir})", None


_STABLE = "stable"
"""This file has a line for each stable segment: base offset, next base offset and size in bytes."""
CONFIRMED = "confirmed"
"""This file has a line for each confirmed prefix: the segment's base offset and the fields of a `LogBoundary`."""
_COPY_BYTES = 4 << 20


def partition_folder(pin_dir: Path, replica: Replica) -> Path:
    return pin_dir / replica.name.topic / str(replica.id)


def create_partition_folder(disk: Disk, folder: Path) -> None:
    """Durably create *folder* unless it exists. Raises DiskFull, OSError."""
    if path_exists(folder):
        return
    with _TOPIC_FOLDERS:
        if not path_exists(folder.parent):
            make_directory(disk, folder.parent)
        disk.mkdir(folder)
    disk.fsync_dir(folder.parent)


def list_topic_folders(pin_dir: Path) -> list[Path]:
    return sorted(path for path in pin_dir.iterdir() if is_directory(path)) if is_directory(pin_dir) else []


def list_partition_folders(topic: Path) -> Iterator[tuple[PartitionId, Path]]:
    """Yield the partition folders and ignore other entries. Raises OSError."""
    for folder in sorted(topic.iterdir()):
        name = folder.name
        topic_id, dash, number = name[:ID_CHARS], name[ID_CHARS : ID_CHARS + 1], name[ID_CHARS + 1 :]
        try:
            part = PartitionId(Uuid.parse(topic_id), int(number))
        except ValueError:
            continue
        if dash == "-":
            yield part, folder


def log_bases(folder: Path) -> list[int]:
    """Return the sorted base offsets of the logs, skipping symbolic links to an earlier run's descriptors."""
    files = [file_names.parse_segment_file(path.name) for path in folder.iterdir() if not path.is_symlink()]
    return sorted(file.offset for file in files if file and file.suffix is Suffix.LOG and not file.mark)


def read_stable(folder: Path) -> dict[tuple[int, int], int]:
    """Return each stable segment's end offset by base offset and size. A corrupt line makes its pin unconfirmed."""
    raw = (folder / _STABLE).read_bytes() if path_exists(folder / _STABLE) else b""
    lines = re.findall(rb"(?m)^(\d{1,19}) (\d{1,19}) (\d{1,19})\n", raw)
    return {(int(base), int(size_bytes)): int(next_base) for base, next_base, size_bytes in lines}


def write_stable(disk: Disk, folder: Path, segments: Iterable[SegmentView]) -> None:
    lines = (b"%d %d %d\n" % (segment.base, segment.next_base, segment.size_bytes) for segment in segments)
    write_atomically(disk, folder / _STABLE, b"".join(lines))


def read_detached(folder: Path) -> set[int]:
    """Return the base offsets of the pins that are marked `Pin.is_detached`."""
    raw = (folder / _DETACHED).read_bytes() if path_exists(folder / _DETACHED) else b""
    return set(map(int, re.findall(rb"(?m)^\d{1,19}$", raw)))


def write_detached(disk: Disk, folder: Path, bases: Iterable[int]) -> None:
    write_atomically(disk, folder / _DETACHED, b"".join(b"%d\n" % base for base in sorted(bases)))


def read_origin(folder: Path) -> Uuid | None:
    """Return the id of the topic from which an election discarded the folder's pins, or None. Raises OSError."""
    try:
        return Uuid.parse((folder / _ORIGIN).read_text())
    except FileNotFoundError, ValueError:
        return None


def write_origin(disk: Disk, folder: Path, topic_id: Uuid) -> None:
    create_partition_folder(disk, folder)
    write_atomically(disk, folder / _ORIGIN, str(topic_id).encode())


def transfer_segments(
    disk: Disk, source: Path, target: Path, bases: Collection[int], ends: Collection[int], *, link: bool
) -> None:
    """Copy the segments to *target*, or with *link*, hard-link them where possible. Raises DiskFull, OSError."""
    create_partition_folder(disk, target)
    for path in sorted(source.iterdir(), key=lambda path: path.suffix == Suffix.LOG):
        if (
            path.name not in (_STABLE, CONFIRMED)
            and _belongs(path.name, bases, ends)
            and not path_exists(target / path.name)
        ):
            if link and _try_link(disk, path, target / path.name):
                continue
            temporary, stat = target / f"{path.name}{file_names.TMP}", path.stat()
            with path.open("rb") as file:
                copy_bytes(disk, file.fileno(), stat.st_size, temporary)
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


def copy_bytes(disk: Disk, fd: int, size_bytes: int, target: Path) -> None:
    """Write the first *size_bytes* of *fd* to *target*, without syncing."""
    with closing(disk.open(target, create=True)) as writer:
        for at in range(0, size_bytes, _COPY_BYTES):
            writer.pwrite(os.pread(fd, min(_COPY_BYTES, size_bytes - at), at), at)


def remove_unused_files(
    disk: Disk, drop: Callable[[Path], None], folder: Path, bases: Collection[int], ends: Collection[int]
) -> None:
    """Delete the files that belong to no segment with these *bases* and *ends*, and the folder if none remains. Logs
    are deleted first, because the other files are ignored without them."""
    if not path_exists(folder):
        return
    for path in sorted(folder.iterdir(), key=lambda path: path.suffix != Suffix.LOG):
        if not _belongs(path.name, bases, ends):
            drop(path)
    if not bases:
        disk.rmdir(folder)
        remove_if_empty(disk, folder.parent)


def remove_if_empty(disk: Disk, topic: Path) -> None:
    with _TOPIC_FOLDERS, suppress(FileNotFoundError):
        with os.scandir(topic) as entries:
            is_empty = next(entries, None) is None
        if is_empty:
            disk.rmdir(topic)


def _belongs(name: str, bases: Collection[int], ends: Collection[int]) -> bool:
    file = file_names.parse_segment_file(name)
    if file is None:
        shared = (file_names.LEADER_EPOCH_CHECKPOINT, _STABLE, CONFIRMED, FIRST_START, _DETACHED, _ORIGIN)
        return name in shared and bool(bases)
    return file.offset in bases or (file.suffix is Suffix.SNAPSHOT and file.offset in ends)


def describe_segment(extent: SegmentExtent, next_base: int | None) -> SegmentView:
    """Build the view of a pinned segment. *next_base* is the apparent start of the next segment, or None if unknown.

    A listing may miss a file that retention is renaming, so the batches decide where a segment ends. A damaged segment
    keeps its whole size and range: the uploader then reports the damage instead of archiving a part of it.
    """
    is_damaged = extent.damage is not None
    has_known_end = extent.last_batch is not None and not is_damaged
    return SegmentView(
        base=extent.base,
        next_base=extent.next_offset if has_known_end else next_base or extent.base,
        size_bytes=extent.file_bytes if is_damaged else extent.valid_bytes,
        largest_timestamp_ms=extent.largest_timestamp_ms,
        append_ms=extent.append_ms,
    )


def get_last_record(extent: SegmentExtent) -> tuple[int, int] | None:
    """Return the offset and leader epoch of a segment's last record; None if it is empty, damaged or has no epochs."""
    last = extent.last_batch
    return None if last is None or last.is_legacy or extent.damage else (last.last_offset, last.leader_epoch)
