"""Private directories for large temporary files. Each is locked while in use, so a later run can remove leftovers."""

import fcntl
import os
import re
import shutil
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

from tierd.base.files import match_paths, path_exists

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
