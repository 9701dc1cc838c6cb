"""Files in memory that outlive the daemon, but not a reboot. No snapshot or backup of the disks includes them.

Each state directory has one file. A symbolic link beside it leads to that directory, and shows when it is gone.
"""

import hashlib
import os
import stat
from contextlib import suppress
from pathlib import Path

from tierd.base.files import match_paths, path_exists

_UNIT_DIRECTORY = Path("/run/tierd")
_SHARED_MEMORY = Path("/dev/shm")  # noqa: S108 - `open_runtime_directory` checks the owner
_LINK_SUFFIX = ".state"
_ORPHAN_AGE_MS = 86_400_000


def open_runtime_directory() -> Path:
    """Return the directory, which is created if necessary. Raise OSError.

    A daemon that an operator starts in place of the service uses the service's directory too.
    """
    if configured := os.environ.get("RUNTIME_DIRECTORY"):
        path = Path(configured.partition(":")[0])
    elif _is_private(_UNIT_DIRECTORY):
        path = _UNIT_DIRECTORY
    else:
        path = _SHARED_MEMORY / f"tierd-{os.geteuid()}"
    path.mkdir(mode=0o700, exist_ok=True)
    if not _is_private(path):
        raise PermissionError(f"{path} is not a directory that only this user can write")
    return path


def _is_private(directory: Path) -> bool:
    try:
        status = directory.lstat()
    except OSError:
        return False
    is_shared = status.st_mode & (stat.S_IWGRP | stat.S_IWOTH)
    return stat.S_ISDIR(status.st_mode) and status.st_uid == os.geteuid() and not is_shared


def register_runtime_file(state_dir: Path) -> Path:
    """Return the path of the file that belongs to *state_dir*. Raise OSError."""
    target = state_dir.resolve()
    path = open_runtime_directory() / hashlib.sha256(bytes(target)).hexdigest()[:32]
    with suppress(FileExistsError):
        path.with_suffix(_LINK_SUFFIX).symlink_to(target)
    return path


def remove_orphaned_files(now_ms: int) -> None:
    """Remove the old files whose state directory no longer exists, such as those of tests. Errors are ignored."""
    with suppress(OSError):
        for link in match_paths(open_runtime_directory(), f"*{_LINK_SUFFIX}"):
            is_old = now_ms - link.lstat().st_mtime * 1000 > _ORPHAN_AGE_MS
            if is_old and not path_exists(link):
                link.with_suffix("").unlink(missing_ok=True)
                link.unlink()
