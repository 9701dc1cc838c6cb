"""Tests for files that raise when the answer is unknown, and files in memory.

`Path.exists`, `Path.is_dir`, `Path.is_file` and `Path.glob` ignore every error. tierd must not take a file on a failing
disk for a missing one.
"""

import stat
from collections.abc import Iterator
from fnmatch import fnmatchcase
from pathlib import Path
from typing import BinaryIO
lazy import ctypes

_CLOSE_ON_EXEC = 1
"""MFD_CLOEXEC from linux/memfd.h."""


def path_exists(path: Path) -> bool:
    return _read_mode(path) is not None


def is_directory(path: Path) -> bool:
    return stat.S_ISDIR(_read_mode(path) or 0)


def is_regular_file(path: Path) -> bool:
    return stat.S_ISREG(_read_mode(path) or 0)


def match_paths(directory: Path, pattern: str) -> Iterator[Path]:
    """Like `Path.glob`. It skips only missing and forbidden directories, such as `lost+found`."""
    first, _, rest = pattern.partition("/")
    try:
        children = [child for child in directory.iterdir() if fnmatchcase(child.name, first)]
    except FileNotFoundError, NotADirectoryError, PermissionError:
        return
    for child in children:
        yield from match_paths(child, rest) if rest else (child,)


def _read_mode(path: Path) -> int | None:
    try:
        return path.stat().st_mode
    except FileNotFoundError, NotADirectoryError, ValueError:  # No file has a name with a NUL character.
        return None


def open_memory_file() -> BinaryIO:
    """Return an unnamed file that is never on a disk. conda's Python lacks `os.memfd_create`, so this calls libc."""
    fd = ctypes.CDLL(None, use_errno=True).memfd_create(b"tierd", _CLOSE_ON_EXEC)
    if fd < 0:
        raise OSError(ctypes.get_errno(), "cannot create a file in memory")
    return open(fd, "wb+")
