"""The modes of new files and directories. They hold records in plain text, so other users get no access.

A file is 0600 and a directory 0700, plus the access that the group has to the directory in which it is created. So an
operator shares a directory by creating it beforehand. A directory that tierd creates for a command, such as a data
directory or the target of an export, inherits nothing (`posix_disk.make_directory`). The umask applies on top.
"""

import os
import stat
from pathlib import Path

PRIVATE_FILE = 0o600
PRIVATE_DIRECTORY = 0o700


def choose_file_mode(path: Path) -> int:
    return PRIVATE_FILE | (_read_group_access(path) & ~stat.S_IXGRP)


def choose_directory_mode(path: Path) -> int:
    return PRIVATE_DIRECTORY | _read_group_access(path)


def _read_group_access(path: Path) -> int:
    """Return the group's bits of the directory that contains *path*, unless a new entry would get another group."""
    try:
        status = os.stat(os.path.dirname(path) or ".")
    except OSError:
        return 0  # the creation reports the error
    has_same_group = status.st_mode & stat.S_ISGID or status.st_gid == os.getegid()
    return status.st_mode & stat.S_IRWXG if has_same_group else 0
