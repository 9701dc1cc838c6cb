"""The two ways to preserve a file that Kafka is about to delete: a hard link or an open descriptor."""

import errno
import os
from pathlib import Path
from typing import Protocol

from tierd.base.disk import Disk
from tierd.base.errors import DiskFull
from tierd.storage import names
from tierd.storage.folders import make_directory
from tierd.storage.names import Suffix

_PROBE_NAME = "link-try"


class PinHolder(Protocol):
    def hold(self, source: Path, target: Path) -> None:
        """Make the content of *source* available as *target*, replacing it, even after *source* is deleted. Raises
        FileNotFoundError if *source* does not exist, DiskFull, OSError."""

    def drop(self, target: Path) -> None:
        """Raises OSError."""


class HardLinkHolder:
    """Hard links, which survive restarts and power failures."""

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
    """Open descriptors, for systems that do not allow hard links. They are lost when the process exits. Only a `.log`
    file needs a descriptor. The small files of a segment are copied."""

    def __init__(self, disk: Disk) -> None:
        self._disk = disk
        self._open: dict[Path, int] = {}

    def hold(self, source: Path, target: Path) -> None:
        if target.name.endswith(Suffix.LOG):
            self._keep_open(source, target)
            return
        content = source.read_bytes()
        if not target.exists() or target.read_bytes() != content:
            temporary = _temporary_path(self._disk, target)
            self._disk.write_new(temporary, content)
            self._disk.replace(temporary, target)

    def _keep_open(self, source: Path, target: Path) -> None:
        if target.exists() and os.path.samefile(source, target):
            return
        fd = os.open(source, os.O_RDONLY | os.O_CLOEXEC)
        temporary = _temporary_path(self._disk, target)
        try:
            os.symlink(
                f"/proc/{os.getpid()}/fd/{fd}", temporary
            )  # valid only in this process, so it need not be durable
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
    temporary = target.with_name(f"{target.name}{names.TMP}")
    if os.path.lexists(temporary):
        disk.unlink(temporary)
    return temporary


def check_hard_links(disk: Disk, log_dir: Path, pin_dir: Path) -> str | None:
    """Try a link from *log_dir* into *pin_dir*. Return None, or the cause of failure and a remedy. Raises DiskFull."""
    source, target = log_dir / names.META_PROPERTIES, pin_dir / _PROBE_NAME
    try:
        make_directory(disk, pin_dir)
        if os.path.lexists(target):
            disk.unlink(target)  # left by an interrupted startup
        disk.link_new(source, target)
        disk.unlink(target)
    except DiskFull:
        raise
    except OSError as error:
        return f"cannot create a hard link from {log_dir} in {pin_dir}: {_explain_link_error(error, log_dir, pin_dir)}"
    return None


def _explain_link_error(error: OSError, log_dir: Path, pin_dir: Path) -> str:
    if error.errno == errno.EXDEV and os.path.ismount(log_dir):
        return (
            "the log directory is itself a mount point, so the pin directory is on another file system. Use a "
            "subdirectory of the mount as Kafka's log directory, or set watch.pin=descriptors"
        )
    if error.errno == errno.EXDEV:
        return (
            "they are on different file systems, or on different mounts of one (systemd creates a mount for each "
            "path in ReadOnlyPaths=, ReadWritePaths= and BindPaths=). Set watch.pin.dir to a directory on the same "
            "mount, or set watch.pin=descriptors"
        )
    if error.errno == errno.EPERM:
        return (
            "only the owner of a file may link it (fs.protected_hardlinks). Run tierd as Kafka's user, grant it "
            "CAP_FOWNER, or set watch.pin=descriptors"
        )
    return f"{error.strerror} ({error.filename2 or error.filename or pin_dir})"
