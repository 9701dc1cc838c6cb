"""Derives an installation's files from the options of `tierd init`. It examines the host, but changes nothing."""

import os
import pwd
import re
import stat
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from tempfile import TemporaryDirectory

from tierd.base.errors import UsageError
from tierd.base.files import path_exists
from tierd.cli.commands.init.config_text import ENVIRONMENT_TEXT, Value, render_config
from tierd.cli.commands.init.program import Program
from tierd.cli.commands.init.unit import (
    HOME_ROOTS,
    STATE_ROOT,
    TMP_ROOTS,
    Unit,
    hidden_roots,
    is_within,
    render_drop_in,
    render_unit,
    unit_name,
)
from tierd.cli.common.environment_file import environment_file_of, find_environment_file, read_environment_file
from tierd.cli.common.file_ownership import named_files, written_directories
from tierd.config.command_line import CommandLineOptions
from tierd.config.default_location import DEFAULT_CONFIG, with_environment
from tierd.config.file_access import group_name, user_name
from tierd.config.load import SettingsError, load
from tierd.config.location_types import FilePath, FilePaths
from tierd.config.model import OWN, Settings, get_value
from tierd.config.modes import mode_of, source_of
from tierd.config.serving import load_for_serving
from tierd.config.setting_names import find_field

UNIT_DIRECTORY = Path("/etc/systemd/system")
_DROP_IN_NAME = "init.conf"
_HTTP_ADDRESS = "127.0.0.1:9644"
_USER_NAME = re.compile(r"[A-Za-z0-9_][A-Za-z0-9_.-]*")


@dataclass(frozen=True, slots=True)
class PlannedFile:
    path: Path
    mode: int
    text: str
    gid: int | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class Plan:
    settings: Settings
    unit: Unit
    unit_file: PlannedFile
    """The unit, or a drop-in for the package's unit."""
    config_files: tuple[PlannedFile, ...] = ()
    """The configuration and the environment file, unless they exist already."""
    directories: tuple[Path, ...]
    """The directories that must exist and belong to the service user."""
    owner: pwd.struct_passwd | None = None
    """The service user, if `init` itself gives it the new files and directories."""
    warnings: tuple[str, ...]

    @property
    def files(self) -> tuple[PlannedFile, ...]:
        return *self.config_files, self.unit_file

    def list_missing_directories(self) -> list[Path]:
        return [path for path in self.directories if not os.path.lexists(path)]


def make_plan(options: CommandLineOptions, program: Program, directory: Path | None, user: str | None) -> Plan:
    """Plan a new installation, in *directory* or else in /etc. Raise UsageError for invalid options or settings."""
    report = load_for_serving(_with_default_directories(options)).reject_refusals()
    given = _require_supported_mode(report.require_settings())
    from tierd.daemon.protection import list_listener_problems  # slow to import

    if problems := list_listener_problems(given, None):
        raise SettingsError(problems)
    text = render_config(given.mode, _collect_values(options, given), given.topics)
    plan = _plan_unit(_load_text(text), report.warnings, program, directory, user)
    owner = find_user(plan.unit.user) if directory is None and os.geteuid() == 0 else None
    gid = None if owner is None else owner.pw_gid
    config_files = (
        PlannedFile(plan.unit.config, 0o640, text, gid),
        PlannedFile(environment_file_of(plan.unit.config), 0o600 if gid is None else 0o640, ENVIRONMENT_TEXT, gid),
    )
    return replace(plan, config_files=config_files, owner=owner)


def make_unit_plan(program: Program, directory: Path | None, user: str | None) -> Plan:
    """Plan only the unit, for the configuration that exists in *directory* or else in /etc."""
    config = _config_path(directory)
    environment_file = find_environment_file(config)
    variables = {} if environment_file is None else read_environment_file(environment_file)
    report = load_for_serving(with_environment(CommandLineOptions(config=config), variables))
    settings = _require_supported_mode(report.require_settings())
    warnings = [*(refusal.detail for refusal in report.refusals), *report.warnings]
    return _plan_unit(settings, warnings, program, directory, user)


def _require_supported_mode(settings: Settings) -> Settings:
    if not mode_of(settings).writes_bucket:
        raise UsageError(f"init supports own, watch and mirror mode, not {settings.mode} mode")
    return settings


def _config_path(directory: Path | None) -> Path:
    if directory is None:
        return DEFAULT_CONFIG
    if directory in (*HOME_ROOTS, *TMP_ROOTS) or directory.parent == Path("/home"):
        raise UsageError(f"the service would need access to all of {directory}: pass --dir {directory / 'tierd'}")
    return directory / DEFAULT_CONFIG.name


def _plan_unit(
    settings: Settings, warnings: Sequence[str], program: Program, directory: Path | None, user: str | None
) -> Plan:
    config = _config_path(directory)
    user, group = _choose_user(settings, user)
    home = STATE_ROOT / unit_name(is_watch=settings.is_watch)
    audit = [path.parent for path in named_files(settings, is_written=True)]
    directories = [*written_directories(settings), *(path for path in audit if not path_exists(path))]
    unit = Unit(
        is_watch=settings.is_watch,
        command=program.command,
        config=config,
        user=user,
        group=group,
        python_path=program.python_path,
        readable=_with_targets([*program.directories, config.parent, *named_files(settings, is_written=False)]),
        writable=_with_targets([*directories, *audit, *_link_parents(settings)]),
        optional=_with_targets(_optional_directories(settings)),
    )
    if any(is_within(path, [home]) for path in directories):
        directories.append(home)  # otherwise systemd would change the owner of everything in it
    return Plan(
        settings=settings,
        unit=unit,
        unit_file=_plan_unit_file(unit, program, directory),
        directories=tuple(sorted(set(directories))),
        warnings=tuple(dict.fromkeys([*warnings, *_find_warnings(settings, unit, program)])),
    )


def _plan_unit_file(unit: Unit, program: Program, directory: Path | None) -> PlannedFile:
    path = (directory or UNIT_DIRECTORY) / unit.file_name
    if directory is not None or not program.is_packaged:
        return PlannedFile(path, 0o644, render_unit(unit))
    if os.path.lexists(path):
        raise UsageError(
            f"nothing was written, because {path} would hide the package's unit: remove it first; "
            "to keep an existing configuration, see docs/start/install.md"
        )
    return PlannedFile(Path(f"{path}.d", _DROP_IN_NAME), 0o644, render_drop_in(unit))


def _with_default_directories(options: CommandLineOptions) -> CommandLineOptions:
    """Add the data and state directories. An existing `<data>.tierd` is kept, so that a daemon finds its registry."""
    names = {text.partition("=")[0].strip() for text in options.sets}
    placeholder = Path("/nonexistent")
    probe = load(replace(options, state=options.state or placeholder))
    home = STATE_ROOT / unit_name(is_watch=probe.is_watch)
    if not probe.data_dirs:
        options = replace(options, data=(home / "data",))
    if options.state or "state" in names:
        return options
    data = probe.watch.log_dirs[:1] if probe.is_watch else probe.data_dirs or options.data
    sibling = Path(f"{os.path.realpath(data[0])}.tierd")
    if os.path.isdir(sibling) or not (probe.is_watch or len(data) > 1 or os.path.ismount(data[0])):
        return replace(options, state=sibling)
    return replace(options, state=home if probe.is_watch else home / "state")


def _collect_values(options: CommandLineOptions, settings: Settings) -> dict[str, Value]:
    """Return what the file must set: the values as they were typed, except that paths are absolute."""
    values: dict[str, Value | None] = {"http.address": _HTTP_ADDRESS}
    for text in options.sets:
        path, _, value = text.partition("=")
        if (field := find_field(path := path.strip())) is not None:
            is_path = isinstance(field.setting.kind, FilePath | FilePaths)
            section = settings.listeners[path.split(".")[1]] if path.startswith("listeners.") else None
            field = field if section is None else replace(field, attributes=field.attributes[1:])
            values[path] = _format_paths(get_value(field, section or settings)) if is_path else value
    values |= {f"defaults.{name}": value for name, value in _typed_defaults(options, settings).items()}
    has_data = bool(options.data) or values.pop("data", None) is not None
    has_source = mode_of(settings).has_source
    implicit_address = str(settings.listener.address) if settings.has_default_listener else None
    dedicated: dict[str, Value | None] = {
        "mode": None if settings.mode == OWN else settings.mode,
        "data": None if settings.is_watch else _format_paths(settings.data_dirs),
        "state": str(settings.state_dir),
        "listener.address": options.listen or values.get("listener.address") or implicit_address,
        "listener.advertised": options.advertise,
        "remote.url": settings.remote.url,
        "node.id": options.node_id,
        "watch.kafka.config": _format_paths(settings.watch.kafka_config),
        "watch.log.dirs": _format_paths(settings.watch.log_dirs) if settings.is_watch and has_data else None,
        f"{settings.mode}.bootstrap": options.bootstrap if has_source else None,
        f"{settings.mode}.client.config": _format_paths(source_of(settings).client_config) if has_source else None,
    }
    values |= {path: value for path, value in dedicated.items() if value is not None}
    return {path: value for path, value in values.items() if value is not None}


def _typed_defaults(options: CommandLineOptions, settings: Settings) -> dict[str, str]:
    typed = {
        name.strip().removeprefix("defaults."): value for name, _, value in (s.partition("=") for s in options.sets)
    }
    return {name: typed.get(name, value) for name, value in settings.set_overrides.items()}


def _format_paths(value: object) -> Value | None:
    if isinstance(value, tuple):
        return str(value[0]) if len(value) == 1 else [str(path) for path in value]
    return None if value is None else str(value)


def _load_text(text: str) -> Settings:
    """Load the new file, so that the unit describes what the service will really use."""
    with TemporaryDirectory(prefix="tierd-") as directory:
        path = Path(directory) / DEFAULT_CONFIG.name
        path.write_text(text, "utf-8", "backslashreplace")
        return load(CommandLineOptions(config=path), need_data=True)


def _choose_user(settings: Settings, given: str | None) -> tuple[str, str]:
    """Return the user and group. The default is the owner of Kafka's logs, or of tierd's own if they exist."""
    if given is not None and not _USER_NAME.fullmatch(given):
        raise UsageError(f"--user {given!r} is not a user name")
    paths = settings.watch.log_dirs if settings.is_watch else (settings.state_dir, *settings.data_dirs)
    owners = [path.stat().st_uid for path in paths if os.path.isdir(path)]
    owners = [uid for uid in owners if uid != 0 or settings.is_watch]
    user = given or (user_name(owners[0]) if owners else "kafka" if settings.is_watch else "tierd")
    entry = find_user(user)
    return user, user if entry is None else group_name(entry.pw_gid)


def find_user(user: str) -> pwd.struct_passwd | None:
    try:
        return pwd.getpwuid(int(user)) if user.isdigit() else pwd.getpwnam(user)
    except KeyError:
        return None


def _optional_directories(settings: Settings) -> list[Path]:
    """Return the directories whose disk may be missing at startup, because there are several."""
    if settings.is_watch:
        return [*settings.watch.pin_dirs, *_link_parents(settings)] if len(settings.watch.log_dirs) > 1 else []
    return list(settings.data_dirs) if len(settings.data_dirs) > 1 else []


def _link_parents(settings: Settings) -> Iterator[Path]:
    """Yield the common parent of each log directory and its pins. Hard links cannot cross mounts."""
    for log_dir, pin_dir in zip(settings.watch.log_dirs, settings.watch.pin_dirs, strict=False):
        yield log_dir
        yield Path(os.path.commonpath([os.path.realpath(log_dir), os.path.realpath(pin_dir)]))


def _with_targets(paths: list[Path]) -> list[Path]:
    """Add the paths that symbolic links lead to."""
    return [*paths, *(Path(os.path.realpath(path)) for path in paths)]


def _find_warnings(settings: Settings, unit: Unit, program: Program) -> Iterator[str]:
    if settings.remote.url is None:
        yield "no bucket given, so records stay on the local disk; set remote.url to upload them"
    entry = find_user(unit.user)
    uid, gid = (None, None) if entry is None else (entry.pw_uid, entry.pw_gid)
    hidden = hidden_roots(unit)
    for path in (*program.directories, unit.config.parent.parent, *(path.parent for path in unit.writable)):
        # The parents of a bound path are new directories that everyone may enter.
        checked = [path] * (path in program.directories) if is_within(path, hidden) else [*path.parents, path]
        for directory in filter(os.path.isdir, checked):
            status = directory.stat()
            allowed = stat.S_IXOTH | (stat.S_IXGRP if status.st_gid == gid else 0)
            if uid not in (0, status.st_uid) and not status.st_mode & allowed:
                yield f"user {unit.user} cannot enter {directory}, which the service needs; allow that with chmod o+x"
