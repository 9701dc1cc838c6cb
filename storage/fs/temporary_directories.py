"""The directories for files that need not survive a reboot."""

import fcntl
import hashlib
import os
import re
import shutil
import stat
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

from tierd.base.files import match_paths, path_exists

# --- Files in memory that outlive the daemon, but not a reboot. No snapshot or backup of the disks includes them.
# Each state directory has one file. A symbolic link beside it leads to that directory, and shows when it is gone.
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


# --- Private directories for large temporary files. Each is locked while in use, so a later run can remove leftovers.
_PREFIX = ".tierd-scratch-"
_NAME = re.compile(re.escape(_PREFIX) + "[a-z0-9_]{8}")
_LARGE_FILES = Path("/var/tmp")  # noqa: S108 - it only gets directories from `mkdtemp`


def choose_scratch_parent() -> Path:
    """Return `TMPDIR` if it is set, and otherwise prefer /var/tmp, because /tmp is often kept in memory."""
    if not os.environ.get("TMPDIR") and os.access(_LARGE_FILES, os.W_OK, effective_ids=True):
        return _LARGE_FILES
    return Path(tempfile.gettempdir())


def is_scratch_name(name: str) -> bool:
    return _NAME.fullmatch(name) is not None


@contextmanager
def open_scratch_directory(parent: Path) -> Iterator[Path]:
    """Yield a new directory in *parent*, and remove it afterwards. Raise OSError."""
    remove_abandoned_scratch(parent)
    with ExitStack() as cleanup:
        path = _create_locked(parent, cleanup)
        while not path_exists(path):  # another run has removed it before it was locked
            path = _create_locked(parent, cleanup)
        cleanup.callback(shutil.rmtree, path, ignore_errors=True)
        yield path


def _create_locked(parent: Path, cleanup: ExitStack) -> Path:
    path = Path(tempfile.mkdtemp(prefix=_PREFIX, dir=parent))
    with suppress(OSError):  # on a file system without locks, no other run removes it either
        fcntl.flock(cleanup.enter_context(_open_directory(path)), fcntl.LOCK_EX)
    return path


def remove_abandoned_scratch(parent: Path) -> None:
    """Remove the directories that this user's killed runs have left."""
    for path in match_paths(parent, f"{_PREFIX}*"):
        with suppress(OSError), _open_directory(path) as fd:
            fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
            if is_scratch_name(path.name) and os.fstat(fd).st_uid == os.geteuid():
                shutil.rmtree(path)


@contextmanager
def _open_directory(path: Path) -> Iterator[int]:
    fd = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW | os.O_CLOEXEC)
    try:
        yield fd
    finally:
        os.close(fd)
