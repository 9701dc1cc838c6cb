"""Builds `Settings` from the command line, tierd.toml and the environment, and reports all problems in one error.

The precedence, from highest to lowest, is a dedicated option such as --listen, then --set, the file, the environment,
and the built-in default. Relative paths in the file are resolved against its directory, and all others against the
current directory. The process environment and /etc are read only through `command_line.with_environment`.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from pydantic import ValidationError

from tierd.base.errors import UsageError
from tierd.base.text import printable
from tierd.config.command_line import DIRECTORY_SETTINGS, CommandLineOptions, read_command_line
from tierd.config.input_files import advise_on_denied_access
from tierd.config.location_types import FilePaths, Secret
from tierd.config.mode_defaults import apply_disk_defaults, apply_mode_defaults, find_ignored_settings
from tierd.config.model import WATCH, Settings
from tierd.config.problems import Refusal, SettingProblem, SettingsDraft
from tierd.config.source_cluster import Properties
from tierd.config.toml_file import CONFIG_VARIABLE, parse_file, read_environment, read_tables, with_allowed
from tierd.config.unknown_names import FIELDS, LISTENER_FIELDS, find_field
from tierd.config.urls import absolute
from tierd.config.validation import apply_safety_rules, find_conflicts
from tierd.config.warnings import find_unexpanded_references


class SettingsError(UsageError):
    """The settings are invalid. The message has one line for each of `problems`."""

    def __init__(self, problems: list[SettingProblem]) -> None:
        super().__init__("\n".join(map(str, problems)))
        self.problems = tuple(problems)


@dataclass(frozen=True, slots=True)
class NotCompared:
    """Why the settings could not be compared with the state directory."""

    cause: str
    remedy: str | None = None

    @property
    def reason(self) -> str:
        return f"the settings were not compared with the state directory: {self.cause}"

    def __str__(self) -> str:
        return self.reason if self.remedy is None else f"{self.reason}; {self.remedy}"


@dataclass(frozen=True, slots=True, kw_only=True)
class SettingsReport:
    """The outcome of loading the settings."""

    settings: Settings | None
    """None if they could not be loaded."""
    problems: tuple[SettingProblem, ...]
    refusals: tuple[Refusal, ...] = ()
    """They do not make `require_settings` fail."""
    warnings: tuple[str, ...]
    sources: Mapping[str, str]
    """The origin of each value that was given, by path."""
    not_compared: NotCompared | None = None
    """Set if the comparison with the state directory was impossible. It is also the last of the `warnings`."""

    def require_settings(self) -> Settings:
        """Return the settings, or raise SettingsError with every problem."""
        if self.settings is None or self.problems:
            raise SettingsError(list(self.problems))
        return self.settings

    def reject_refusals(self) -> SettingsReport:
        """Return the report with the refusals among its problems, for a command that accepts or rejects settings."""
        return replace(self, problems=(*self.problems, *(refusal.problem for refusal in self.refusals)))


def load(options: CommandLineOptions, *, base: Path | None = None, need_data: bool = False) -> Settings:
    """Return the daemon's settings, or raise SettingsError with every problem.

    This reads tierd.toml and, in watch mode, the Kafka broker's configuration. *base* replaces the current directory
    for relative paths on the command line. Commands that run a daemon pass *need_data*; for the others, a state
    directory is sufficient.
    """
    return load_report(options, base=base, need_data=need_data).require_settings()


def load_report(options: CommandLineOptions, *, base: Path | None = None, need_data: bool = False) -> SettingsReport:
    """Like `load`, but return the problems, with the warnings about the sources and the origin of each value."""
    return _validate(_read_draft(options, base or Path.cwd()), options.as_of_ms, need_data=need_data)


def load_for_reading(options: CommandLineOptions) -> Settings:
    """Like `load`, for a command that only reads the bucket. Use only `remote` and `state_dir` of the result.

    If the bucket's URL is given, the daemon's other settings need not work on this machine.
    """
    draft = _read_draft(options, Path.cwd())
    if not draft.daemon.keys() & DIRECTORY_SETTINGS:
        draft.daemon["state"] = Path("/nonexistent")
    if "remote.url" in draft.daemon:
        daemon = SettingsDraft(dict(draft.daemon), sources=dict(draft.sources))
        apply_mode_defaults(daemon, need_data=False)  # derives the state directory, which may have more settings
        bucket = {path: value for path, value in draft.daemon.items() if path.startswith("remote.")}
        bucket["state"] = daemon.daemon["state"]
        draft = SettingsDraft(bucket, problems=draft.problems, sources=draft.sources, is_incomplete=draft.is_incomplete)
    return _validate(draft, options.as_of_ms, need_data=False).require_settings()


def load_for_restore(options: CommandLineOptions, to: Path) -> Settings:
    """Like `load`, with the data directory *to*.

    The file's state directory and mode apply only if it describes a daemon that will serve *to*.
    """
    cwd = Path.cwd()
    in_file = _read_draft(CommandLineOptions(config=options.config), cwd).daemon
    data_dirs = in_file.get("data")
    has_other_data = isinstance(data_dirs, list) and absolute(to, cwd) not in data_dirs
    is_foreign = has_other_data or in_file.get("mode") == WATCH
    return load(replace(options, data=(to,), is_standalone=True, is_foreign_config=is_foreign))


def _read_draft(options: CommandLineOptions, cwd: Path) -> SettingsDraft:
    draft = SettingsDraft()
    read_environment(draft, options.environment, cwd, skips_installation=options.is_standalone)
    if options.config is not None:
        _read_file(draft, absolute(options.config, cwd), options)
    read_command_line(draft, options, cwd)
    return draft


def _read_file(draft: SettingsDraft, path: Path, options: CommandLineOptions) -> None:
    try:
        tables = parse_file(path)
    except OSError as error:
        reason = f"cannot read the file: {error.strerror}{_explain_default_file(options, error)}"
        if isinstance(error, PermissionError) and not options.is_default_config:
            reason += f"; {advise_on_denied_access(path)}"
    except ValueError as error:
        reason = str(error)
        if path.suffix == ".properties":
            reason = "not a TOML file; pass a Kafka broker's configuration with --mode watch --kafka-config FILE"
    else:
        is_of_other_daemon = options.is_default_config or options.is_foreign_config
        read_tables(draft, tables, path.parent, skips_installation=options.is_standalone and is_of_other_daemon)
        return
    draft.wrong(str(path), None, reason)
    draft.is_incomplete = True


def _explain_default_file(options: CommandLineOptions, error: OSError) -> str:
    if not options.is_default_config:
        return ""
    origin = f"{CONFIG_VARIABLE} names it" if CONFIG_VARIABLE in options.environment else "it is the default file"
    remedy = "run this command as the service's user" if isinstance(error, PermissionError) else "correct that"
    return f"; {origin}: {remedy}, or pass -c, --data or --remote"


def _validate(draft: SettingsDraft, as_of_ms: int | None, *, need_data: bool) -> SettingsReport:
    settings, given = None, list(draft.sources)  # before the mode adds and replaces values
    check_counts(draft)
    if not draft.is_incomplete:  # otherwise the missing values would be reported as further problems
        draft.warnings.extend(find_unexpanded_references(draft))
        apply_mode_defaults(draft, need_data=need_data)
        settings = build_settings(draft)
    if settings is not None and as_of_ms is not None:
        settings = settings.model_copy(update={"as_of_ms": int(as_of_ms)})
    if settings is not None:
        settings = apply_disk_defaults(settings, draft.daemon)
        for problem in find_conflicts(settings):
            draft.add_problem(problem)
        draft.warnings.extend(find_ignored_settings(settings, given))
        settings = apply_safety_rules(settings.model_copy(update={"refusals": tuple(draft.refusals)}), draft.sources)
    return SettingsReport(
        settings=None if draft.problems else settings,
        problems=tuple(draft.problems),
        refusals=tuple(draft.refusals) if settings is None else settings.refusals,
        warnings=tuple(printable(line, 1000) for line in draft.warnings),
        sources=draft.sources,
    )


# --- Converts the raw values of a `SettingsDraft` to typed `Settings`.
_MAX_ITEMS = 1000
_BY_ATTRIBUTES = {field.attributes: path for path, field in FIELDS.items()}


def check_counts(draft: SettingsDraft) -> None:
    """Refuse more listeners or paths than can be compared pairwise, and mark *draft* as incomplete in that case."""
    counts = {"listeners": len({path.split(".")[1] for path in draft.daemon if path.startswith("listeners.")})}
    for path, field in FIELDS.items():
        if isinstance(field.setting.kind, FilePaths) and isinstance(paths := draft.daemon.get(path), list):
            counts[path] = len(paths)
    for path, count in counts.items():
        if count > _MAX_ITEMS:
            draft.wrong(path, None, f"{count} entries are more than the limit of {_MAX_ITEMS}")
            draft.is_incomplete = True


def build_settings(draft: SettingsDraft) -> Settings | None:
    """Return the settings, or None after recording each invalid value in *draft*."""
    nested: dict[str, Any] = {}
    for path, value in draft.daemon.items():
        if not path.startswith("listeners."):
            _set_nested(nested, FIELDS[path].attributes, value)
    nested["listeners"] = _build_listeners(draft.daemon)
    try:
        return Settings(
            **nested,
            environment_defaults=draft.environment_defaults,
            defaults=draft.defaults,
            set_overrides=draft.set_overrides,
            topics=draft.topics,
        )
    except ValidationError as error:
        for detail in error.errors(include_url=False):
            path = _path_of(tuple(map(str, detail["loc"])))
            field = find_field(path)
            assert field is not None
            # skip values that a named listener only inherits; they are reported once, for `[listener]`
            if path in draft.daemon:
                given = None if isinstance(field.setting.kind, Secret | Properties) else detail["input"]
                reason = detail["msg"].removeprefix("Value error, ")
                draft.wrong(path, given, with_allowed(reason, field.setting.kind.allowed))
        return None


def _set_nested(nested: dict[str, Any], attributes: Sequence[str], value: object) -> None:
    *parents, last = attributes
    table = nested
    for name in parents:
        table = table.setdefault(name, {})
    table[last] = value


def _build_listeners(daemon: Mapping[str, object]) -> dict[str, dict[str, Any]]:
    """Return the values of each named listener, which inherits TLS and SASL settings from `[listener]`."""
    names = {path.split(".")[1] for path in daemon if path.startswith("listeners.")}
    listeners: dict[str, dict[str, Any]] = {}
    for name in sorted(names):
        table = listeners[name] = {}
        for path, field in LISTENER_FIELDS.items():
            own = f"listeners.{name}.{path.removeprefix('listener.')}"
            shared = path if len(field.attributes) > 2 else own
            if own in daemon or shared in daemon:
                _set_nested(table, field.attributes[1:], daemon[own if own in daemon else shared])
    return listeners


def _path_of(attributes: tuple[str, ...]) -> str:
    if attributes[0] != "listeners":
        return _BY_ATTRIBUTES[attributes]
    _, name, *rest = attributes
    return f"listeners.{name}." + _BY_ATTRIBUTES[("listener", *rest)].removeprefix("listener.")
