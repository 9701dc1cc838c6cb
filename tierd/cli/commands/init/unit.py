"""The text of tierd's systemd units. `docs/generate.py` writes the units in `systemd/` with it. No I/O."""

import re
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

from tierd.base.errors import UsageError
from tierd.cli.common.options import environment_file_of

PACKAGED_SCRIPT = Path("/usr/bin/tierd")
STATE_ROOT = Path("/var/lib")
"""The parent of StateDirectory=, which is always writable."""
HOME_ROOTS = (Path("/home"), Path("/root"), Path("/run/user"))
"""The directories that ProtectHome= hides."""
TMP_ROOTS = (Path("/tmp"), Path("/var/tmp"))  # noqa: S108 - nothing is created there
"""The directories that PrivateTmp= replaces."""
_SYSTEM_ROOTS = (Path("/usr"), Path("/etc"), Path("/boot"), Path("/efi"))
"""The directories that ProtectSystem=full makes read-only."""
_MAX_UNIT_NAME_CHARS = 255

_UNIT = """\
[Unit]
Description={description}
Wants=network-online.target
After=network-online.target remote-fs.target{after}
# A mount with nofail is not ordered before those targets.
{mounts}

[Service]
Type=notify
NotifyAccess=main
ExecStart={start}
ExecReload={reload}
{environment}
{identity}
StateDirectory={name}
ConfigurationDirectory=tierd
UMask=0077

# Log recovery extends the start timeout while it makes progress. A clean shutdown takes less than 20 s.
TimeoutStartSec=90
TimeoutStopSec=45
WatchdogSec=60
# The broker stops the tierer itself. Processes that remain after the timeout are killed.
KillMode=mixed
Restart=on-failure
RestartSec=2
# Invalid settings (2) and a refused start (4: wrong directory, wrong bucket, another owner) need an operator.
RestartPreventExitStatus=2 4
# If the tierer is killed, the broker keeps serving and restarts it.
OOMPolicy=continue
LimitNOFILE=1048576

{file_system}
ProtectClock=yes
ProtectControlGroups=yes
ProtectHostname=yes
ProtectKernelLogs=yes
ProtectKernelModules=yes
ProtectKernelTunables=yes
PrivateDevices=yes
NoNewPrivileges=yes
CapabilityBoundingSet=
AmbientCapabilities=
LockPersonality=yes
RemoveIPC=yes
RestrictAddressFamilies=AF_INET AF_INET6 AF_UNIX
RestrictNamespaces=yes
RestrictRealtime=yes
RestrictSUIDSGID=yes
SystemCallArchitectures=native
SystemCallFilter=@system-service
SystemCallErrorNumber=EPERM

[Install]
WantedBy=multi-user.target
"""
_OWN_FILE_SYSTEM = """\
# The service can write only to /var/lib/tierd and ReadWritePaths=. The data and state directories, a file: bucket and
# the audit log must be there. For a path under /home, /root or /tmp, use BindPaths= and ProtectHome=tmpfs instead.
ProtectSystem=strict
PrivateTmp=yes
PrivateUsers=yes
ProtectProc=invisible
ProcSubset=pid
# With these, a start distinguishes a crash from a power failure or a rollback.
Environment=BOOT_ID=%b
RuntimeDirectory=tierd
RuntimeDirectoryPreserve=yes"""
_WATCH_FILE_SYSTEM = """\
# Kafka's log directories and tierd's hard links must be on the same mount, so never list them separately in
# ReadOnlyPaths=, ReadWritePaths= or BindPaths=. Kafka's files are safe because tierd opens them read-only.
ProtectSystem=full"""
_DROP_IN_HEADER = "# Written by `tierd init`: how this installation differs from the package's unit."
_REPLACED_LISTS = ("ExecStart", "ExecReload", "EnvironmentFile")
"""A drop-in adds to these directives, unless it first assigns an empty value."""
_WATCH_USER = "# Run as Kafka's user, because only the owner of a file may hard-link it (fs.protected_hardlinks)."


@dataclass(frozen=True, slots=True, kw_only=True)
class Unit:
    """What distinguishes one installation's unit. All paths are absolute."""

    is_watch: bool
    command: Sequence[str]
    """The words that run tierd."""
    config: Path
    user: str
    group: str
    python_path: Sequence[Path] = ()
    readable: Sequence[Path] = ()
    writable: Sequence[Path] = ()
    """Each may become a mount, so a log directory and its pins must be represented by a common parent."""
    optional: Sequence[Path] = ()
    """The writable paths without which the service can start: the data or log directories, if there are several."""

    @property
    def name(self) -> str:
        return unit_name(is_watch=self.is_watch)

    @property
    def file_name(self) -> str:
        return f"{self.name}.service"


def unit_name(*, is_watch: bool) -> str:
    return "tierd-watch" if is_watch else "tierd"


def packaged_units() -> list[Unit]:
    """Return the units of a system package.

    The default data directory is optional there: a drop-in can add a dependency on its mount, but not remove one.
    """
    command, directory = [str(PACKAGED_SCRIPT)], Path("/etc/tierd")
    data = [STATE_ROOT / "tierd" / "data"]
    return [
        Unit(
            is_watch=False,
            command=command,
            config=directory / "tierd.toml",
            user="tierd",
            group="tierd",
            writable=data,
            optional=data,
        ),
        Unit(is_watch=True, command=command, config=directory / "watch.toml", user="kafka", group="kafka"),
    ]


def render_unit(unit: Unit) -> str:
    """Return the text of the unit file. Raise UsageError for a path that systemd cannot express."""
    writable = [path for path in _outermost(unit.writable) if not path.is_relative_to(STATE_ROOT / unit.name)]
    identity = [*([_WATCH_USER] if unit.is_watch else []), f"User={unit.user}", f"Group={unit.group}"]
    pattern = re.sub(r"[*?[]", r"\\\g<0>", _escape(environment_file_of(unit.config)))
    environment = [f"EnvironmentFile=-{pattern}"]
    if unit.python_path:
        environment.append(f"Environment={_quote('PYTHONPATH=' + ':'.join(map(str, unit.python_path)))}")
    return _UNIT.format(
        description="tierd in watch mode, uploading a Kafka broker's logs to object storage"
        if unit.is_watch
        else "tierd, Kafka-format logs on local disk and in object storage",
        after=" kafka.service" if unit.is_watch else "",
        mounts="\n".join(_mount_dependencies(unit)),
        start=_command_line([*unit.command, "serve", "-c", str(unit.config)]),
        reload=_command_line([*unit.command, "config", "reload", "-c", str(unit.config)]),
        environment="\n".join(environment),
        identity="\n".join(identity),
        name=unit.name,
        file_system="\n".join(_file_system_settings(unit, writable)),
    )


def render_drop_in(unit: Unit) -> str:
    """Return a drop-in that turns the package's unit into *unit*. An upgrade can then still change all other lines."""
    (packaged,) = (other for other in packaged_units() if other.name == unit.name)
    packaged_lines = render_unit(packaged).splitlines()
    lines = [_DROP_IN_HEADER]
    for line in render_unit(unit).splitlines():
        if line in ("[Unit]", "[Service]"):
            lines += ["", line]
        elif line not in packaged_lines:
            directive = line.partition("=")[0]
            lines += [f"{directive}=", line] if directive in _REPLACED_LISTS else [line]
    return "\n".join([*lines, ""])


def hidden_roots(unit: Unit) -> tuple[Path, ...]:
    """Return the directories that the service sees as empty, except for the paths that are bound into them."""
    homes = () if any(root.is_relative_to(path) for root in HOME_ROOTS for path in unit.writable) else HOME_ROOTS
    return homes if unit.is_watch else (*homes, *TMP_ROOTS)


def _mount_dependencies(unit: Unit) -> Iterator[str]:
    """Require the mounts of all paths, but only wait for those of optional ones. WantsMountsFor= needs systemd 256."""
    required = {STATE_ROOT / unit.name, *unit.readable, *unit.writable}.difference(unit.optional)
    covered = {parent for path in required for parent in path.parents}
    yield from (f"RequiresMountsFor={_quote(path)}" for path in sorted(required - covered))
    candidates = {point for path in unit.optional for point in (path, *path.parents)} - covered - required
    names = (_mount_unit_name(path) for path in sorted(candidates))
    yield from (f"After={name}" for name in names if len(name) <= _MAX_UNIT_NAME_CHARS)


def _mount_unit_name(path: Path) -> str:
    """Return the name of the unit that would mount *path*, like `systemd-escape --path --suffix=mount`."""
    escaped = re.sub(rb"^\.|[^\w:./]", lambda match: b"\\x%02x" % match[0][0], bytes(path).strip(b"/"))
    return f"{escaped.decode().replace('/', '-')}.mount"


def _file_system_settings(unit: Unit, writable: Sequence[Path]) -> Iterator[str]:
    hidden = hidden_roots(unit)
    readable = [path for path in (*unit.readable, unit.config.parent) if is_within(path, hidden)]
    readable = [path for path in _outermost(readable) if not is_within(path, writable)]
    bound = [path for path in writable if is_within(path, hidden)]
    yield _WATCH_FILE_SYSTEM if unit.is_watch else _OWN_FILE_SYSTEM
    if not any(root in hidden for root in HOME_ROOTS):
        yield "ProtectHome=no"
    else:
        yield "ProtectHome=tmpfs" if any(is_within(p, HOME_ROOTS) for p in (*readable, *bound)) else "ProtectHome=yes"
    yield from (f"BindReadOnlyPaths={_quote(path)}" for path in readable)
    for path in writable:
        prefix = "-" if path in unit.optional else ""
        if path in bound:
            yield f"BindPaths={_quote(f'{prefix}{path}')}"
        elif not unit.is_watch or is_within(path, _SYSTEM_ROOTS):
            yield f"ReadWritePaths={_quote(f'{prefix}{path}')}"


def is_within(path: Path, roots: Iterable[Path]) -> bool:
    return any(path.is_relative_to(root) for root in roots)


def _outermost(paths: Iterable[Path]) -> list[Path]:
    """Return the paths that are not inside another one, sorted."""
    unique = {path for path in paths if path.name}
    return sorted(path for path in unique if unique.isdisjoint(path.parents))


def _command_line(words: Sequence[str]) -> str:
    """systemd expands variables in the arguments, but not in the path of the executable."""
    return " ".join([_quote(words[0]), *(_quote(word.replace("$", "$$")) for word in words[1:])])


def _quote(word: str | Path) -> str:
    text = _escape(word)
    return text if re.fullmatch(r"[\w/.=@+-]+", text, re.ASCII) else f'"{text}"'


def _escape(word: str | Path) -> str:
    text = str(word)
    if not text.isprintable() or re.search(r"""["'\\]""", text):
        raise UsageError(
            f"a systemd unit cannot name {text!r}: use a path without quotes, backslashes and control characters"
        )
    return text.replace("%", "%%")
