"""Checks of the host: the service's directories and files, their disks, and the limits of the kernel."""

import errno
import os
import secrets
import shlex
import stat
import statistics
import tempfile
import time
from collections import deque
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from enum import Enum
from pathlib import Path

from tierd.base import fd_limits
from tierd.base.files import Disk, is_directory, path_exists
from tierd.base.ids import TopicPartition
from tierd.base.text import counted
from tierd.checks.doctor.results import NEEDS_WRITES, Result, failed, list_names, not_checked, passed, warned
from tierd.checks.doctor.service import Unit, User
from tierd.config import state_files
from tierd.config.input_files import advise_sudo, stat_nearest, user_name
from tierd.config.model import Settings, daemon_settings, get_value
from tierd.config.modes import mode_of
from tierd.config.source_cluster import DESCRIPTORS
from tierd.config.state_files import CACHE
from tierd.config.topic_settings import GIB, MIB
from tierd.remote.stores.factory import parse_location
from tierd.storage.format import file_names
from tierd.storage.fs.disk_space import measure_disk_space
from tierd.storage.recovery.directory_inspection import list_log_directory
from tierd.watch.pins.pin_directory import explain_link_error, try_hard_link

# --- Checks that the service's user can use its directories and files. Call the probes within `acting_as`.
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


# --- Checks the free space and the fsync latency of each file system that tierd writes to.
SLOW_FSYNC_MS, UNUSABLE_FSYNC_MS = 50, 1000
_FSYNC_SAMPLES, _FSYNC_BUDGET_S, _BLOCK_BYTES = 10, 2, 4096
_PIN_SPACE_DIVISOR = 10


@dataclass(frozen=True, slots=True, kw_only=True)
class Space:
    free_bytes: int
    total_bytes: int
    """0 if the size is unknown."""
    has_inodes: bool = True
    cached_bytes: int = 0
    """What the read cache already uses on this file system."""


def group_by_file_system(directories: Iterable[Directory]) -> list[list[Directory]]:
    """Group the directories that tierd writes to."""
    groups: dict[int, list[Directory]] = {}
    for directory in directories:
        if directory.role.is_written:
            groups.setdefault(nearest_existing(directory.path).stat().st_dev, []).append(directory)
    return list(groups.values())


def measure_space(directories: Sequence[Directory]) -> Space:
    space, cached_bytes = measure_disk_space(nearest_existing(directories[0].path)), 0
    for cache in (directory.path / CACHE for directory in directories if directory.role is Role.STATE):
        for parent, _, names in os.walk(cache):
            for name in names:
                with suppress(OSError):
                    cached_bytes += Path(parent, name).stat().st_blocks * 512
    return Space(
        free_bytes=space.free_bytes,
        total_bytes=space.total_bytes,
        has_inodes=space.has_free(0, inodes=1),
        cached_bytes=cached_bytes,
    )


def judge_space(directories: Sequence[Directory], space: Space, settings: Settings) -> Result:
    """Judge the file system that holds *directories*."""
    roles = {directory.role for directory in directories}
    paths = ", ".join(str(directory.path) for directory in directories)
    if not space.total_bytes:
        return warned(
            f"the file system of {paths} does not report its size, so tierd cannot free space before it is full",
            "use a file system that reports its size",
        )
    found = f"{_size(space.free_bytes)} free for {paths}"
    if not space.has_inodes:
        return failed(f"{found}, but no inodes", "delete files on this file system")
    if space.free_bytes < max(settings.disk_reserve_bytes, MIB):
        reserve = _size(settings.disk_reserve_bytes)
        return failed(f"{found}, with tierd.disk.reserve.bytes at {reserve}", "free or add disk space")
    if roles & {Role.DATA, Role.PINS}:
        thresholds = {"drop": settings.disk_drop_bytes, "slow": settings.disk_slow_bytes}
        for name, limit_bytes in (thresholds | {"evict": settings.disk_evict_bytes}).items():
            if limit_bytes is not None and space.free_bytes < limit_bytes:
                return warned(f"{found}, below tierd.disk.{name}.bytes", "free or add disk space")
    needs, remedy = _list_needs(roles, space, settings)
    if space.free_bytes < sum(needs.values()):
        listed = " + ".join(f"{_size(size_bytes)} for {name}" for name, size_bytes in needs.items())
        return warned(f"{found}, less than {listed}", remedy)
    return passed(found)


def _list_needs(roles: set[Role], space: Space, settings: Settings) -> tuple[dict[str, int], str]:
    """Return the bytes that tierd needs for each purpose, and the remedy if they are not free."""
    needs = {"the reserve": settings.disk_reserve_bytes}
    remedy = "free or add disk space"
    if Role.DATA in roles:
        needs["one segment"] = settings.topic_defaults.resolve("").roll_bytes
    if Role.PINS in roles:
        needs["pins during an outage"] = space.total_bytes // _PIN_SPACE_DIVISOR
    if Role.STATE in roles and settings.remote.url is not None:
        needs["the read cache"] = max(settings.remote.cache_bytes - space.cached_bytes, 0)
        remedy += ", or lower remote.cache.bytes"
    return needs, remedy


def measure_fsync_ms(path: Path) -> list[float]:
    """Time small appends with fsync, in a file without a name. Raises OSError."""
    samples_ms: list[float] = []
    with tempfile.TemporaryFile(dir=nearest_existing(path), prefix=".tierd-probe-", buffering=0) as file:
        while len(samples_ms) < _FSYNC_SAMPLES and sum(samples_ms) < _FSYNC_BUDGET_S * 1000:
            start_s = time.perf_counter()
            file.write(os.urandom(_BLOCK_BYTES))
            os.fsync(file.fileno())
            samples_ms.append((time.perf_counter() - start_s) * 1000)
    return samples_ms


def judge_fsync(path: Path, samples_ms: Sequence[float]) -> Result:
    median_ms = statistics.median(samples_ms)
    found = f"median {median_ms:.1f} ms, maximum {max(samples_ms):.1f} ms on the file system of {path}"
    remedy = "use a faster or less busy disk; uploads and acknowledged writes wait for fsync"
    if median_ms > UNUSABLE_FSYNC_MS:
        return failed(found, remedy)
    return warned(found, remedy) if median_ms > SLOW_FSYNC_MS else passed(found)


def _size(size_bytes: int) -> str:
    return f"{size_bytes / GIB:.1f} GiB" if size_bytes >= GIB else f"{size_bytes // MIB} MiB"


# --- Checks the open file limit and the inotify limits against the number of partitions.
MIN_OPEN_FILES, LOW_OPEN_FILES = 256, 1024
_ADVISED_OPEN_FILES = 1 << 20
_PINS_PER_PARTITION = 4
"""With descriptors as pins, the limit should allow for a backlog of this many segments."""
_INOTIFY = Path("/proc/sys/fs/inotify")


@dataclass(frozen=True, slots=True)
class LogContents:
    """The contents of the data directories, or in watch mode of Kafka's log directories."""

    partitions: frozenset[TopicPartition]
    directories: int
    """The log directories and their subdirectories."""


def list_logs(paths: Iterable[Path]) -> LogContents:
    """A directory that does not exist counts as empty. Raises OSError."""
    listings = [list_log_directory(path) for path in paths if path_exists(path)]
    return LogContents(
        frozenset(name for listing in listings for name in listing.partitions),
        sum(1 + len(listing.partitions) + len(listing.marked) + len(listing.other) for listing in listings),
    )


def judge_open_files(limit: int, source: str, partitions: int, settings: Settings) -> Result:
    pins = partitions if mode_of(settings).reads_broker_files and settings.watch.pin == DESCRIPTORS else 0
    required = MIN_OPEN_FILES + pins
    advised = max(LOW_OPEN_FILES, fd_limits.limit_for_partitions(partitions), _PINS_PER_PARTITION * pins)
    found = f"limit {limit} ({source}) for {counted(partitions, 'partition')}"
    remedy = f"set LimitNOFILE={_ADVISED_OPEN_FILES} in the unit, or raise `ulimit -Hn`, and restart tierd"
    if limit < required:
        return failed(f"{found}; tierd needs {required} and should have {advised}", remedy)
    if limit < advised:
        return warned(f"{found}; tierd should have {advised}", remedy)
    connections = min(settings.listener.max_connections, fd_limits.max_client_sockets(limit) or limit)
    return passed(f"{found} and up to {connections} connections")


def read_inotify_limits() -> tuple[int, int]:
    """Return the limits on watches and on instances, which all processes of a user share. Raises OSError."""
    return int((_INOTIFY / "max_user_watches").read_text()), int((_INOTIFY / "max_user_instances").read_text())


def judge_inotify(max_watches: int, max_instances: int, directories: int, log_dirs: int) -> Result:
    """tierd needs one watch for each directory, and one instance for each log directory."""
    limits = {"watches": (max_watches, directories), "instances": (max_instances, log_dirs)}
    found = "tierd needs " + " and ".join(f"{needed} of {limit} {name}" for name, (limit, needed) in limits.items())
    low = [f"fs.inotify.max_user_{name}={4 * needed}" for name, (limit, needed) in limits.items() if limit < 2 * needed]
    remedy = f"run `{advise_sudo()}sysctl -w {' '.join(low)}`, repeat that in /etc/sysctl.d, and restart tierd"
    if any(limit < needed for limit, needed in limits.values()):
        return failed(f"{found}, so only periodic scans find new segments", remedy)
    return warned(f"{found}, which the user's other processes share", remedy) if low else passed(found)
