"""Checks that the service's user can use its directories and files. Call the probes within `acting_as`."""

import errno
import os
import secrets
import shlex
import stat
from collections import deque
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from enum import Enum
from pathlib import Path

from tierd.base.disk import Disk
from tierd.base.files import is_directory
from tierd.config import state_files
from tierd.config.file_access import advise_sudo, stat_nearest, user_name
from tierd.config.model import Settings, daemon_settings, get_value
from tierd.config.modes import mode_of
from tierd.doctor.results import NEEDS_WRITES, Result, failed, list_names, not_checked, passed
from tierd.doctor.service import User
from tierd.doctor.systemd_unit import Unit
from tierd.remote.store_factory import parse_location
from tierd.storage.format import file_names
from tierd.watch.pins.pin_directory import explain_link_error, try_hard_link

MAX_ENTRIES = 200_000
"""The number of files and subdirectories that are examined in one directory tree, from the top."""
_STATE_NAMES = tuple(value for name, value in vars(state_files).items() if name.isupper() and isinstance(value, str))
_WRITE_DIRECTORY, _READ_DIRECTORY = os.R_OK | os.W_OK | os.X_OK, os.R_OK | os.X_OK


class Role(Enum):
    """What a directory is used for, with the access that the service needs to its subdirectories and to its files."""

    DATA = "data directory", _WRITE_DIRECTORY, os.R_OK | os.W_OK
    STATE = "state directory", _WRITE_DIRECTORY, os.R_OK | os.W_OK
    PINS = "pin directory", _WRITE_DIRECTORY, os.R_OK
    BUCKET = "bucket directory", _WRITE_DIRECTORY, os.R_OK
    READ_BUCKET = "bucket directory", _READ_DIRECTORY, os.R_OK
    KAFKA = "Kafka log directory", _READ_DIRECTORY, os.R_OK

    def __init__(self, label: str, directory_access: int, file_access: int) -> None:
        self.label, self.directory_access, self.file_access = label, directory_access, file_access

    @property
    def is_written(self) -> bool:
        return bool(self.directory_access & os.W_OK)

    def uses(self, name: str) -> bool:
        """Whether tierd opens the top-level entry *name*. Others, such as backups, may belong to any user."""
        if self is Role.STATE:
            return name.removesuffix("-wal").removesuffix("-shm") in _STATE_NAMES
        if self in (Role.DATA, Role.KAFKA):
            is_metadata = name == file_names.META_PROPERTIES or name.endswith("-checkpoint")
            is_lock = self is Role.DATA and name == file_names.LOCK
            return is_metadata or is_lock or file_names.parse_partition_directory(name) is not None
        return name != "lost+found"


@dataclass(frozen=True, slots=True)
class Directory:
    role: Role
    path: Path

    def __str__(self) -> str:
        return f"{self.role.label} {self.path}"


def list_directories(settings: Settings) -> Iterator[Directory]:
    yield Directory(Role.STATE, settings.state_dir)
    if mode_of(settings).reads_broker_files:
        yield from (Directory(Role.KAFKA, path) for path in settings.watch.log_dirs)
        yield from (Directory(Role.PINS, path) for path in settings.watch.pin_dirs)
    elif mode_of(settings).owns_logs:
        yield from (Directory(Role.DATA, path) for path in settings.data_dirs)
    if settings.remote.url is not None and (location := parse_location(settings.remote.url)).scheme == "file":
        yield Directory(Role.BUCKET if mode_of(settings).writes_bucket else Role.READ_BUCKET, Path(location.bucket))


def list_configured_files(settings: Settings, config: Path | None) -> list[Path]:
    """Return the existing files that the daemon reads: its configuration, keys and certificates."""
    values = [config, *(get_value(field, settings) for field in daemon_settings())]
    paths = [item for value in values for item in (value if isinstance(value, tuple) else (value,))]
    return sorted({path for path in paths if isinstance(path, Path) and os.path.isfile(path)})


def nearest_existing(path: Path) -> Path:
    """Return *path*, or else its nearest ancestor that this process can see."""
    return stat_nearest(path)[0]


def check_files(paths: Iterable[Path], user: User) -> Result:
    if denied := [path for path in paths if not _has_access(path, os.R_OK)]:
        return failed(
            f"user {user.name} cannot read {list_names(denied)}",
            f"run `{advise_sudo()}chgrp {user.gid} FILE` and `{advise_sudo()}chmod g+r FILE`, and let that group enter "
            "its directory",
        )
    return passed(f"user {user.name} can read {list_names(paths)}")


def check_directory(directory: Directory, user: User, unit: Unit | None) -> Result:
    role, path = directory.role, directory.path
    existing = nearest_existing(path)
    if not is_directory(existing):
        return failed(f"{directory}: {existing} is not a directory", "correct the path")
    if role.is_written and unit is not None and (directive := unit.find_missing_directive(path)) is not None:
        return failed(
            f"the sandbox of {unit.path.name} keeps the service from writing to {directory}",
            f"run `{advise_sudo()}systemctl edit {unit.path.stem}` and add {directive}",
        )
    if role.is_written and unit is not None:
        for root in unit.state_directories:
            if path.is_relative_to(root) and not (existing.is_relative_to(root) and root.stat().st_uid == user.uid):
                return passed(f"{directory} is in the unit's StateDirectory, which systemd gives to user {user.name}")
    if role.is_written and os.statvfs(existing).f_flag & os.ST_RDONLY:
        return failed(f"{directory} is on a read-only file system", "remount it, or choose another directory")
    return _check_contents(directory, user) if existing == path else _check_missing(directory, existing, user)


def _check_missing(directory: Directory, ancestor: Path, user: User) -> Result:
    if not _has_access(ancestor, os.X_OK):
        return failed(
            f"user {user.name} cannot reach {directory}: it may not enter {_describe_owner(ancestor)}",
            "give that user search (x) permission there, or choose another directory",
        )
    if not directory.role.is_written:
        return failed(f"{directory} does not exist", "correct the path, or mount its file system")
    if not _has_access(ancestor, os.W_OK):
        return failed(
            f"{directory} does not exist, and user {user.name} cannot create it in {_describe_owner(ancestor)}",
            f"run `{advise_sudo()}install -d -o {user.name} -g {user.gid} {shlex.quote(str(directory.path))}`",
        )
    return passed(f"{directory} does not exist yet; user {user.name} can create it")


def _check_contents(directory: Directory, user: User) -> Result:
    role, denied, examined = directory.role, [], 0
    for path, access in _walk(directory):
        if (examined := examined + 1) > MAX_ENTRIES:
            break
        if not _has_access(path, access) and os.path.exists(path):  # a running broker may have deleted it
            denied.append(path)
    verb = "write" if role.is_written else "read"
    if not denied:
        scope = f" (the first {MAX_ENTRIES} entries)" if examined > MAX_ENTRIES else ""
        return passed(f"user {user.name} can {verb} {directory}{scope}")
    more = f" and {len(denied) - 1} more" if len(denied) > 1 else ""
    detail = f"user {user.name} cannot {verb} {_describe_owner(Path(denied[0]))}{more} in the {role.label}"
    if not role.is_written:
        return failed(detail, "run tierd as the owner of these files, or give its user read access to them")
    quoted = shlex.quote(str(directory.path))
    if role is Role.PINS:  # a recursive chown would also change Kafka's files, which are linked here
        actions = f"-exec chown {user.name} {{}} + -exec chmod u+rwx {{}} +"
        return failed(detail, f"run `{advise_sudo()}find {quoted} -type d {actions}`")
    return failed(
        detail, f"run `{advise_sudo()}chown -R {user.name} {quoted}` and `{advise_sudo()}chmod -R u+rwX {quoted}`"
    )


def _walk(directory: Directory) -> Iterator[tuple[str, int]]:
    """Yield each path that tierd uses and the access that it needs, breadth first. Links are not followed."""
    role, root = directory.role, str(directory.path)
    yield root, role.directory_access
    pending = deque([root])
    while pending:
        parent = pending.popleft()
        try:
            with os.scandir(parent) as entries:
                for entry in entries:
                    if parent == root and not role.uses(entry.name):
                        continue
                    if entry.is_dir(follow_symlinks=False):
                        pending.append(entry.path)
                        yield entry.path, role.directory_access
                    elif entry.is_file(follow_symlinks=False):
                        yield entry.path, role.file_access
        except PermissionError, FileNotFoundError:
            continue  # already reported, or deleted meanwhile


def _has_access(path: Path | str, access: int) -> bool:
    return os.access(path, access, effective_ids=True)


def _describe_owner(path: Path) -> str:
    info = path.stat()
    return f"{path} (owner {user_name(info.st_uid)}, mode {stat.S_IMODE(info.st_mode):04o})"


def check_hard_link(disk: Disk, log_dir: Path, pin_dir: Path, unit: Unit | None, *, dry_run: bool) -> Result:
    """Link one of Kafka's files into the pin directory, or into the directory in which that would be created."""
    folder = nearest_existing(pin_dir)
    try:
        if log_dir.stat().st_dev != folder.stat().st_dev:
            raise OSError(errno.EXDEV, os.strerror(errno.EXDEV))
        if dry_run:
            return NEEDS_WRITES
        try_hard_link(disk, log_dir, folder / f".tierd-probe-{secrets.token_hex(8)}")
    except OSError as error:
        cause, remedy = explain_link_error(error, log_dir, pin_dir)
        return not_checked(cause, "fix the directories first") if remedy is None else failed(cause, remedy)
    if unit is not None and unit.find_mounts(log_dir) != unit.find_mounts(pin_dir):
        return not_checked(
            f"the sandbox of {unit.path.name} may put {log_dir} and {pin_dir} on different mounts, where links fail",
            "name only a common parent of both in ReadWritePaths=, ReadOnlyPaths= and BindPaths=",
        )
    return passed(f"files of {log_dir} can be linked into {pin_dir}")
