"""Creates the files and directories of an installation durably, all or none.

Modes do not depend on the umask, because another user reads the files.
"""

import os
import pwd
from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path

from tierd.base.files import path_exists
from tierd.cli.commands.init.plan import PlannedFile
from tierd.storage.fs.posix_disk import PosixDisk

_UNCHANGED = -1


def create_installation(
    files: Sequence[PlannedFile], directories: Sequence[Path], owner: pwd.struct_passwd | None
) -> None:
    """Create *files*, and *directories* as private directories of *owner*. A parent must precede its children."""
    with ExitStack() as undo:
        try:
            for file in files:
                _create_file(file, undo)
            for directory in directories:
                _create_parents(directory, undo)
                _create_directory(directory, 0o700, undo, owner)
        except PermissionError as error:
            remedy = "run this command with sudo, or pass a writable --dir DIR"
            raise PermissionError(f"cannot create {error.filename}: {error.strerror}; {remedy}") from error
        undo.pop_all()


def _create_file(file: PlannedFile, undo: ExitStack) -> None:
    _create_parents(file.path, undo)
    fd = os.open(file.path, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, file.mode)
    undo.callback(file.path.unlink)
    with open(fd, "w", encoding="utf-8") as stream:
        os.fchown(fd, _UNCHANGED, _UNCHANGED if file.gid is None else file.gid)
        os.fchmod(fd, file.mode)
        stream.write(file.text)
    disk = PosixDisk()
    disk.fsync_file(file.path)
    disk.fsync_dir(file.path.parent)


def _create_parents(path: Path, undo: ExitStack) -> None:
    for parent in reversed(path.parents):
        if not path_exists(parent):
            _create_directory(parent, 0o755, undo)


def _create_directory(path: Path, mode: int, undo: ExitStack, owner: pwd.struct_passwd | None = None) -> None:
    path.mkdir()
    undo.callback(path.rmdir)
    # The parent may belong to the service user, who could replace the directory with a link.
    fd = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW | os.O_CLOEXEC)
    try:
        os.fchmod(fd, mode)
        if owner is not None:
            os.fchown(fd, owner.pw_uid, owner.pw_gid)
    finally:
        os.close(fd)
    PosixDisk().fsync_dir(path.parent)
