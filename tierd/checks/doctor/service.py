"""Finds the user and the limits with which the service runs, and lets root run a probe with that user's rights."""

import grp
import os
import pwd
import re
import resource
import shlex
import socket
import struct
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext, suppress
from dataclasses import dataclass
from itertools import pairwise
from pathlib import Path

from tierd.base.errors import UsageError
from tierd.base.files import match_paths
from tierd.checks.doctor.results import Result, passed, warned
from tierd.config.input_files import stat_nearest, user_name
from tierd.config.model import Settings
from tierd.config.state_files import REGISTRY
from tierd.daemon.process_identity import switched_user
from tierd.ipc.socket_address import socket_address

_FILE_CAPABILITIES = {"CAP_DAC_OVERRIDE": 1, "CAP_DAC_READ_SEARCH": 2, "CAP_FOWNER": 3}
_PEER_CREDENTIALS = struct.Struct("iII")
_MAX_UID = 2**32 - 2


@dataclass(frozen=True, slots=True)
class User:
    uid: int
    gid: int
    groups: tuple[int, ...] = ()
    capabilities: int = 0
    """A mask as in /proc/PID/status."""

    @property
    def name(self) -> str:
        return user_name(self.uid)


@dataclass(frozen=True, slots=True)
class Service:
    user: User
    source: str | None
    """How the user was determined. None if it is merely the user who runs this command."""
    open_files: int | None
    """None if a daemon is running and its limit cannot be read."""
    open_files_source: str


def look_up_user(name: str, gid: int | None = None) -> User:
    """Return the user with this name or numeric id, and primary group *gid* if given. Raise UsageError."""
    is_numeric = name.isdecimal() and len(name) <= len(str(_MAX_UID)) and int(name) <= _MAX_UID
    try:
        entry = pwd.getpwuid(int(name)) if is_numeric else pwd.getpwnam(name)
    except KeyError, ValueError:
        if is_numeric:
            return User(int(name), int(name) if gid is None else gid)
        raise UsageError(f"user {name!r} does not exist") from None
    gid = entry.pw_gid if gid is None else gid
    return User(entry.pw_uid, gid, tuple(os.getgrouplist(entry.pw_name, gid)))


def find_service(settings: Settings, unit: Unit | None, user: User | None) -> Service:
    """Describe the running daemon, or else the one that would start. *user* overrides its user.

    Raise UsageError if the unit names a user or group that does not exist.
    """
    limit: int | None = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    limit_source = "the hard limit of this shell"
    if unit is not None:
        limit, limit_source = unit.open_files, unit.path.name
    found: tuple[User, str | None] | None = None
    try:
        if (peer := find_daemon(settings.control_socket)) is not None:
            pid, uid, gid = peer
            limit, limit_source = _read_open_file_limit(pid), "the running daemon"
            found = _read_process_user(pid, uid, gid), f"the running daemon, pid {pid}"
    except PermissionError, BlockingIOError:
        if unit is None:
            limit, limit_source = None, "the daemon"
    if user is not None:
        found = user, "--user"
    elif found is None:
        found = _guess_user(settings) if unit is None else (find_unit_user(unit), str(unit.path))
    return Service(*found, limit, limit_source)


def explain_unused_unit(unit: Unit) -> str | None:
    """Return why a *unit* that is not installed does not describe the daemon, or None if it does.

    The steps of `tierd init` create the unit's user before they run the checks. Without that user, tierd is therefore
    meant to run in a shell.
    """
    try:
        look_up_user(unit.last("User") or "0")
    except UsageError as error:
        return f"{unit.path} is not installed and its {error}, so it is not checked"
    return None


def judge_service(service: Service, unused_unit: str | None = None) -> Result:
    detail = f"tierd runs as user {service.user.name} ({service.source or 'the current user'})"
    if unused_unit is not None:
        return passed(f"{detail}; {unused_unit}")
    if service.source is None and service.user.uid == 0:
        return warned(
            "assuming that tierd runs as root, because no daemon, unit or directory names another user",
            "pass --user with the user that will run it",
        )
    return passed(detail)


def find_daemon(path: Path) -> tuple[int, int, int] | None:
    """Return the pid, uid and gid of the process that listens on the control socket. It need not be responsive."""
    try:
        with socket.socket(socket.AF_UNIX) as connection, socket_address(path) as address:
            connection.setblocking(False)
            connection.connect(address)
            raw = connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _PEER_CREDENTIALS.size)
    except FileNotFoundError, NotADirectoryError, ConnectionRefusedError:
        return None
    return _PEER_CREDENTIALS.unpack(raw)


def _read_open_file_limit(pid: int) -> int | None:
    with suppress(OSError):  # the pid is 0 if the daemon is in another container
        for line in Path(f"/proc/{pid}/limits").read_text().splitlines():
            if line.startswith("Max open files"):
                return int(line.split()[3])
    return None


def _read_process_user(pid: int, uid: int, gid: int) -> User:
    try:
        lines = Path(f"/proc/{pid}/status").read_text(errors="replace").splitlines()
    except OSError:
        return look_up_user(str(uid), gid)
    fields = {name: value for name, _, value in (line.partition(":") for line in lines)}
    return User(uid, gid, tuple(map(int, fields["Groups"].split())), int(fields["CapEff"], 16))


def find_unit_user(unit: Unit) -> User:
    """Raise UsageError if the unit names a user or group that does not exist."""
    group = unit.last("Group")
    try:
        name = unit.last("User") or "0"
        look_up_user(name)  # a missing user explains a missing group
        user = look_up_user(name, None if group is None else _look_up_group(group))
        groups = (*user.groups, *map(_look_up_group, unit.words("SupplementaryGroups")))
    except UsageError as error:
        raise UsageError(f"{unit.path}: {error}") from None
    capabilities = sum(
        1 << bit for name, bit in _FILE_CAPABILITIES.items() if name in unit.words("AmbientCapabilities")
    )
    return User(user.uid, user.gid, groups, capabilities)


def _look_up_group(name: str) -> int:
    try:
        return int(name) if name.isdecimal() else grp.getgrnam(name).gr_gid
    except KeyError:
        raise UsageError(f"group {name!r} does not exist") from None


def _guess_user(settings: Settings) -> tuple[User, str | None]:
    """Infer the user from the owners of its files, or else return the current user.

    A directory that belongs to root proves nothing, because root may have created it for another user.
    """
    own, registry = (settings.state_dir, *settings.data_dirs), settings.state_dir / REGISTRY
    candidates = [path for path in (*own, registry) if os.path.exists(path)]
    if os.geteuid() == 0:
        candidates += [*settings.watch.log_dirs, *own]  # a missing directory counts as its nearest parent
    for existing, info in map(stat_nearest, candidates):
        if info.st_uid != 0 or existing == registry:
            return look_up_user(str(info.st_uid)), f"the owner of {existing}"
    if os.path.exists(settings.state_dir) and not os.access(settings.state_dir, os.X_OK):  # may hide a registry
        return look_up_user("0"), f"the owner of {settings.state_dir}"
    return User(os.geteuid(), os.getegid()), None


def acting_as(user: User) -> AbstractContextManager[None]:
    """Give this process the file access rights of *user* within a block. Raises OSError unless it is root or *user*.

    The kernel then applies ACLs, read-only mounts and `fs.protected_hardlinks` as it does for the service. This affects
    all threads. Code in the block must not import modules, which *user* may be unable to read.
    """
    if os.geteuid() == user.uid:
        return nullcontext()
    keep = [number for number in _FILE_CAPABILITIES.values() if user.uid == 0 or user.capabilities >> number & 1]
    return switched_user(user.uid, user.gid, groups=user.groups, keep=keep)


# --- Reads the systemd unit that runs tierd. Before the first start, only the unit knows the service's user and limits.
# The files are read directly, because the unit may not be loaded yet. Specifiers such as `%i` are not expanded.
UNIT_DIRECTORIES = tuple(
    Path(root, "systemd/system") for root in ("/etc", "/run", "/usr/local/lib", "/usr/lib", "/lib")
)
"""In descending order of precedence."""
_DEFAULT_OPEN_FILES = 524_288
_MAX_OPEN_FILES = 1 << 20
"""The usual value of `fs.nr_open`, which is what `infinity` means."""
_TRUE = ("yes", "true", "on", "1")
_HOME_ROOTS, _TMP_ROOTS = ("/home", "/root", "/run/user"), ("/tmp", "/var/tmp")  # noqa: S108 (nothing is created there)
_MOUNT_DIRECTIVES = ("ReadWritePaths", "ReadOnlyPaths", "BindPaths", "BindReadOnlyPaths")
_ASSIGNMENT = re.compile(r"^[ \t]*(\w+)[ \t]*=[ \t]*(.*?)[ \t]*$", re.MULTILINE)


@dataclass(frozen=True, slots=True)
class Unit:
    path: Path
    values: Mapping[str, Sequence[str]]
    """The values that the unit and its drop-ins assign to each directive, in order."""

    def last(self, directive: str) -> str | None:
        return next(reversed(self.values.get(directive, ())), None)

    def words(self, directive: str) -> list[str]:
        return [word for value in self.values.get(directive, ()) for word in _split(value)]

    @property
    def open_files(self) -> int:
        """The hard limit, to which the daemon raises its soft limit."""
        hard = (self.last("LimitNOFILE") or "").rpartition(":")[2]
        return int(hard) if hard.isdecimal() else _MAX_OPEN_FILES if hard == "infinity" else _DEFAULT_OPEN_FILES

    @property
    def state_directories(self) -> list[Path]:
        """The directories that systemd creates for the service's user at each start."""
        return [Path("/var/lib", word.partition(":")[0]) for word in self.words("StateDirectory")]

    @property
    def variables(self) -> dict[str, str]:
        """The variables of `Environment=`, which those of `environment_files` override."""
        return {name: value for name, _, value in (word.partition("=") for word in self.words("Environment"))}

    @property
    def environment_files(self) -> list[Path]:
        return [Path(re.sub(r"^-|\\(?=[*?[])", "", value)) for value in self.values.get("EnvironmentFile", ())]

    def find_mounts(self, path: Path) -> set[str]:
        """Return the paths that contain *path* and that the sandbox may mount separately."""
        roots = (word.lstrip("-+").split(":")[:2][-1] for name in _MOUNT_DIRECTIVES for word in self.words(name))
        return {root for root in roots if _is_within(path, [root])}

    def find_missing_directive(self, path: Path) -> str | None:
        """Return the directives that the service needs in order to write to *path*, or None if it may."""
        if _is_within(path, (word.lstrip("-").rpartition(":")[2] for word in self.words("BindPaths"))):
            return None
        if self.last("ProtectHome") in (*_TRUE, "read-only", "tmpfs") and _is_within(path, _HOME_ROOTS):
            return f"ProtectHome=tmpfs and BindPaths={shlex.quote(str(path))}"
        if self.last("PrivateTmp") in _TRUE and _is_within(path, _TMP_ROOTS):
            return f"BindPaths={shlex.quote(str(path))}"
        writable = [*self.state_directories, *(Path(word.lstrip("-+")) for word in self.words("ReadWritePaths"))]
        if self.last("ProtectSystem") == "strict" and not _is_within(path, writable):
            return f"ReadWritePaths={shlex.quote(str(path))}"
        return None


def _is_within(path: Path, roots: Iterable[Path | str]) -> bool:
    return any(Path(os.path.realpath(path)).is_relative_to(os.path.realpath(root)) for root in roots)


def find_unit(config: Path, default_config: Path, directories: Sequence[Path]) -> Unit | None:
    """Return the unit that runs `tierd serve` with the configuration file *config*, or None.

    Only units of root or of this user count, because their AWS variables can name a program to run.
    """
    paths = {path.name: path for folder in reversed(directories) for path in match_paths(folder, "*tierd*.service")}
    for path in sorted(paths.values(), key=lambda path: (directories.index(path.parent), path.name)):
        with suppress(OSError):
            if not _is_trusted(path):
                continue
            unit = read_unit(path, directories)
            if (used := _config_of(unit, default_config)) is not None and config.samefile(used):
                return unit
    return None


def read_unit(path: Path, directories: Sequence[Path] = ()) -> Unit:
    """Read a unit and its drop-ins in *directories*. Raises OSError."""
    drop_ins = {
        file.name: file for folder in reversed(directories) for file in match_paths(folder, f"{path.name}.d/*.conf")
    }
    values: dict[str, list[str]] = {}
    for file in (path, *(drop_ins[name] for name in sorted(drop_ins) if _is_trusted(drop_ins[name]))):
        for directive, value in _read_assignments(file):
            values[directive] = [*values.get(directive, ()), value.replace("%%", "%")] if value else []
    return Unit(path, values)


def _is_trusted(path: Path) -> bool:
    return path.stat().st_uid in (0, os.geteuid())


def _config_of(unit: Unit, default_config: Path) -> Path | None:
    words = [part for word in unit.words("ExecStart") for part in re.split("(?<=^--config)=", word)]
    if not {"serve", "archive"} & set(words):
        return None
    for option, value in pairwise(words):
        if option in ("-c", "--config"):
            return Path(value.replace("$$", "$"))
    return None if {"--data", "--state"} & set(words) else default_config


def _read_assignments(path: Path) -> Iterator[tuple[str, str]]:
    text = path.read_text(errors="replace").replace("\\\n", " ").replace("\0", "")
    return ((match[1], match[2]) for match in _ASSIGNMENT.finditer(text))


def _split(value: str) -> list[str]:
    try:
        return shlex.split(value)
    except ValueError:
        return value.split()
