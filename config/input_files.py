"""Reads the files that settings and options name, in bounded memory, and explains a denied access."""

import errno
import grp
import os
import pwd
import shlex
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from tierd.base.bounded_input import LimitExceeded, read_file
from tierd.base.files import is_regular_file, open_memory_file

# --- Reads the files that settings and options name, in bounded memory (docs/reference/limits.md).
# Every refusal is an OSError whose `strerror` is the reason, so callers report it like any other unreadable file.
MAX_TOML_BYTES = 4 * 1024 * 1024
MAX_PROPERTIES_BYTES = 4 * 1024 * 1024
MAX_CREDENTIAL_BYTES = 4 * 1024 * 1024
"""The limit for keys, certificates, CA bundles, JWKS and passwords."""


def read_input_file(path: Path, max_bytes: int) -> bytes:
    """Return the content of a file, a device, or a pipe such as that of a process substitution."""
    try:
        raw = read_file(path, max_bytes)
    except LimitExceeded as error:
        raise OSError(errno.EFBIG, error.reason, str(path)) from None
    if not raw and path.is_fifo():
        reason = "the pipe is empty: its writer failed, or it was read before (a pipe can be read only once)"
        raise OSError(errno.ENODATA, reason, str(path))
    return raw


def read_properties_text(path: Path, encoding: str = "latin-1") -> str:
    """Read a properties file. Latin-1 is Java's default. Raises OSError or ValueError."""
    return read_input_file(path, MAX_PROPERTIES_BYTES).decode(encoding)


@contextmanager
def bounded_path(path: Path, max_bytes: int) -> Iterator[str]:
    """Yield a name under which a library that reads without a limit, such as OpenSSL, can safely open the file."""
    raw = read_input_file(path, max_bytes)
    if is_regular_file(path):
        yield str(path)
        return
    with open_memory_file() as copy:
        copy.write(raw)
        copy.flush()
        yield f"/proc/self/fd/{copy.fileno()}"


# --- Names the owners of files, explains a denied access, and tells which printed commands need sudo.
def user_name(uid: int) -> str:
    """Return the name of a user, or the number if it has no passwd entry."""
    try:
        return pwd.getpwuid(uid).pw_name
    except KeyError:
        return str(uid)


def group_name(gid: int) -> str:
    """Return the name of a group, or the number if it has no entry."""
    try:
        return grp.getgrgid(gid).gr_name
    except KeyError:
        return str(gid)


def advise_sudo() -> str:
    """Return the prefix of a printed command that needs root. It is empty in a root shell."""
    return "sudo " if _read_caller_uid() != 0 or "SUDO_USER" in os.environ else ""


def repeat_sudo() -> str:
    """Return the prefix that runs another tierd command as the same user, if this one was run with sudo.

    A shell that sudo has started needs none, and another sudo would drop its variables.
    """
    if Path(os.environ.get("SUDO_COMMAND", "").partition(" ")[0]).name != "tierd":
        return ""
    if (uid := _read_caller_uid()) == 0:
        return "sudo "
    name = user_name(uid)
    return f"sudo -u {shlex.quote(f'#{uid}' if name == str(uid) else name)} "


def _read_caller_uid() -> int:
    """The saved id stays root's while a command acts as the service's user."""
    return os.getresuid()[2]


def stat_nearest(path: Path) -> tuple[Path, os.stat_result]:
    """Return *path*, or else its nearest parent that exists and can be examined, with its status."""
    while True:
        try:
            return path, path.stat()
        except OSError:
            if path == path.parent:
                raise
            path = path.parent


def advise_on_denied_access(path: Path) -> str:
    """Return the remedy for a permission error on *path*: the user to run as, or the change of ownership."""
    existing, status = stat_nearest(path.absolute())
    current, quoted = user_name(os.geteuid()), shlex.quote(str(existing))
    if status.st_uid == os.geteuid():
        return f"{quoted} belongs to this user ({current}), so check its mode"
    owner = user_name(status.st_uid)
    if stat_nearest(existing.parent)[1].st_uid == os.geteuid():
        return f"it belongs to user {owner}; if tierd runs as {current}, run: sudo chown -R {current}: {quoted}"
    if status.st_uid == 0:
        return f"{quoted} belongs to root; run this command with sudo, or give user {current} access"
    return f"run this command as user {owner}, or with sudo"
