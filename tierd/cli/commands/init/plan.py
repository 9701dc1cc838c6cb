"""Derives an installation's files from the options of `tierd init`. It examines the host, but changes nothing."""

import os
import pwd
import re
import stat
from collections.abc import Iterator
from dataclasses import dataclass, replace
from pathlib import Path
from tempfile import TemporaryDirectory

from tierd.base.errors import UsageError
from tierd.cli.commands.init.config_text import ENVIRONMENT_TEXT, WAL_INTERVAL, Value, render_config
from tierd.cli.commands.init.program import Program
from tierd.cli.commands.init.unit import (
    HOME_ROOTS,
    STATE_ROOT,
    TMP_ROOTS,
    Unit,
    hidden_roots,
    is_within,
    render_unit,
    unit_name,
)
from tierd.cli.common.environment_file import environment_file_of
from tierd.cli.common.file_ownership import named_files, written_directories
from tierd.config.default_location import DEFAULT_CONFIG
from tierd.config.file_access import group_name, user_name
from tierd.config.load import CommandLineOptions, load
from tierd.config.location_types import FilePath, FilePaths
from tierd.config.model import OWN, Settings, get_value
from tierd.config.modes import mode_of, source_of
from tierd.config.serving import load_for_serving
from tierd.config.setting_names import find_field

UNIT_DIRECTORY = Path("/etc/systemd/system")
_HTTP_ADDRESS = "127.0.0.1:9644"
_USER_NAME = re.compile(r"[A-Za-z0-9_][A-Za-z0-9_.-]*")


@dataclass(frozen=True, slots=True)
class PlannedFile:
    path: Path
    mode: int
    text: str


@dataclass(frozen=True, slots=True, kw_only=True)
class Plan:
    settings: Settings
    unit: Unit
    config_file: PlannedFile
    environment_file: PlannedFile
    unit_file: PlannedFile
    directories: tuple[Path, ...]
    """The directories that must exist and belong to the service user."""
    warnings: tuple[str, ...]

    @property
    def files(self) -> tuple[PlannedFile, ...]:
        return self.config_file, self.environment_file, self.unit_file


def make_plan(options: CommandLineOptions, program: Program, directory: Path | None, user: str | None) -> Plan:
    """Plan the files, in *directory* or else in /etc. Raise UsageError for invalid options or settings."""
    if directory is not None and (directory in (*HOME_ROOTS, *TMP_ROOTS) or directory.parent == Path("/home")):
        raise UsageError(f"the service would need access to all of {directory}: pass --dir {directory / 'tierd'}")
    report = load_for_serving(_with_default_directories(options))
    given = report.require_settings()
    if not mode_of(given).writes_bucket:
        raise UsageError(f"init supports own, watch and mirror mode, not {given.mode} mode")
    text = render_config(given.mode, _collect_values(options, given), given.topics)
    settings = _load_text(text)
    config = DEFAULT_CONFIG if directory is None else directory / DEFAULT_CONFIG.name
    user, group = _choose_user(settings, user)
    home = STATE_ROOT / unit_name(is_watch=settings.is_watch)
    audit = [path.parent for path in named_files(settings, is_written=True)]
    directories = [*written_directories(settings), *(path for path in audit if not path.exists())]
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
        config_file=PlannedFile(config, 0o640, text),
        environment_file=PlannedFile(environment_file_of(config), 0o600, ENVIRONMENT_TEXT),
        unit_file=PlannedFile((directory or UNIT_DIRECTORY) / f"{unit.name}.service", 0o644, render_unit(unit)),
        directories=tuple(sorted(set(directories))),
        warnings=tuple(dict.fromkeys([*report.warnings, *_find_warnings(settings, unit, program)])),
    )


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
    values: dict[str, Value | None] = {"http.address": _HTTP_ADDRESS, "remote.compression": "zstd"}
    if mode_of(settings).owns_logs and settings.remote.url is not None:
        values["remote.wal.interval.ms"] = WAL_INTERVAL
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
    dedicated: dict[str, Value | None] = {
        "mode": None if settings.mode == OWN else settings.mode,
        "data": None if settings.is_watch else _format_paths(settings.data_dirs),
        "state": str(settings.state_dir),
        "listener.address": options.listen or values.get("listener.address") or str(settings.listener.address),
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
