"""Reads the systemd unit that runs tierd. Before the first start, only the unit knows the service's user and limits.

The files are read directly, because the unit may not be loaded yet. Specifiers such as `%i` are not expanded.
"""

import os
import re
import shlex
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from itertools import pairwise
from pathlib import Path

from tierd.base.files import match_paths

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
