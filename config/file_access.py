"""Names the owners of files, explains a denied access, and tells which printed commands need sudo."""

import grp
import os
import pwd
import shlex
from pathlib import Path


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
