"""The options that select and override settings, and their conversion to values of a `SettingsDraft`."""

import re
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path

from tierd.config.mode_defaults import find_source_table
from tierd.config.problems import SettingsDraft
from tierd.config.toml_file import CONFIG_VARIABLE, PREFIX, DraftWriter, variable_name
from tierd.config.topic_definitions import BY_NAME, REMOVED
from tierd.config.unknown_names import find_field, holds_secret

SET = "--set"


@dataclass(frozen=True, slots=True, kw_only=True)
class CommandLineOptions:
    """The options given on the command line. Those not given are None or empty."""

    config: Path | None = None
    data: tuple[Path, ...] = ()
    state: Path | None = None
    listen: str | None = None
    advertise: str | None = None
    remote: str | None = None
    mode: str | None = None
    kafka_config: Path | None = None
    node_id: int | None = None
    bootstrap: str | None = None
    client_config: Path | None = None
    sets: tuple[str, ...] = ()
    """The KEY=VALUE argument of each --set."""
    environment: Mapping[str, str] = field(default_factory=dict, repr=False, hash=False)
    """The TIERD_* variables to read settings from. `with_environment` fills it."""
    is_default_config: bool = False
    """Whether `config` is TIERD_CONFIG or /etc/tierd/tierd.toml, because no location was given."""
    is_standalone: bool = False
    """Whether the command has directories of its own, as `restore` does. The environment and the default file then do
    not contribute the directories, mode and addresses of the daemon that they describe."""
    is_foreign_config: bool = False
    """Whether `config` is the file of another daemon. A standalone command then treats it like the default file."""
    as_of_ms: int | None = None


def read_command_line(draft: SettingsDraft, options: CommandLineOptions, cwd: Path) -> None:
    """Apply each --set, and then the dedicated options."""
    for assignment in options.sets:
        _read_set(DraftWriter(draft, SET, cwd), assignment)
    if options.mode is not None:
        DraftWriter(draft, "--mode", cwd).set_daemon_value("mode", options.mode)
    source = find_source_table(draft)
    given: list[tuple[str, str, object]] = [
        ("--data", "data", list(map(str, options.data)) or None),
        ("--state", "state", str(options.state) if options.state else None),
        ("--listen", "listener.address", options.listen),
        ("--advertise", "listener.advertised", options.advertise),
        ("--remote", "remote.url", options.remote),
        ("--kafka-config", "watch.kafka.config", str(options.kafka_config) if options.kafka_config else None),
        ("--node-id", "node.id", options.node_id),
        ("--bootstrap", f"{source}.bootstrap", options.bootstrap),
        ("--client-config", f"{source}.client.config", str(options.client_config) if options.client_config else None),
    ]
    for option, path, value in given:
        if value is not None:
            DraftWriter(draft, option, cwd).set_daemon_value(path, value)


def _read_set(writer: DraftWriter, text: str) -> None:
    draft = writer.draft
    path, equals, value = text.partition("=")
    path = path.strip()
    name = re.split(r"[\s:]", path)[0]  # what follows another separator may be a secret
    if not equals or not path or name != path:
        draft.wrong(f"--set {name}", None, "expected KEY=VALUE")
    elif path in BY_NAME or path.startswith("defaults."):
        writer.set_topic_value(path, path.removeprefix("defaults."), value, draft.set_overrides)
        draft.sources[f"defaults.{path.removeprefix('defaults.')}"] = SET
    elif path.startswith("topics."):
        _set_topic(writer, path, value)
    elif (setting := find_field(path)) is not None and holds_secret(setting, path):
        draft.sources[path] = SET
        why = "other users can see secrets on a command line: put it in tierd.toml or the environment"
        draft.wrong(path, None, why)
    else:
        writer.set_daemon_value(path, value)


def _set_topic(writer: DraftWriter, path: str, value: str) -> None:
    rest = path.removeprefix("topics.")
    name = max((name for name in (*BY_NAME, *REMOVED) if rest.endswith(f".{name}")), key=len, default=None)
    if name is None:
        writer.draft.wrong(path, None, "expected topics.TOPIC.SETTING=VALUE")
        return
    topic = rest.removesuffix(f".{name}").strip("\"'")
    if writer.check_topic_name(path, topic):
        writer.set_topic_value(path, name, value, writer.draft.topics.setdefault(topic, {}))
        writer.draft.sources[f'topics."{topic}".{name}'] = SET


# --- Selects the configuration file of a command that is given no location, and attaches the process environment.
DEFAULT_CONFIG = Path("/etc/tierd/tierd.toml")
DIRECTORY_SETTINGS = frozenset({"data", "state", "watch.kafka.config", "watch.log.dirs"})
"""The settings from which the state directory follows."""


def with_environment(options: CommandLineOptions, environ: Mapping[str, str]) -> CommandLineOptions:
    """Return *options* with the TIERD_* variables of *environ*, and with the default file if they give no location."""
    variables = {name: value for name, value in environ.items() if name.upper().startswith(PREFIX)}
    options = replace(options, environment=variables)
    path = None if gives_location(options) else _find_default_config(variables)
    return options if path is None else replace(options, config=path, is_default_config=True)


def gives_location(options: CommandLineOptions) -> bool:
    """Whether the options name a configuration file, a directory or a bucket."""
    if options.data or any(
        x is not None for x in (options.config, options.state, options.kafka_config, options.remote)
    ):
        return True
    return any(text.partition("=")[0].strip() in {*DIRECTORY_SETTINGS, "remote.url"} for text in options.sets)


def selects_installation(options: CommandLineOptions) -> bool:
    """Whether a command that can also work on a bucket alone is to use a daemon's state directory."""
    if options.config or options.data or options.state:
        return True
    return not gives_location(options) and _has_directory(options.environment)


def _has_directory(variables: Mapping[str, str]) -> bool:
    return any(variables.get(variable_name(path), "").strip() for path in DIRECTORY_SETTINGS)


def _find_default_config(variables: Mapping[str, str]) -> Path | None:
    if CONFIG_VARIABLE in variables:
        return Path(variables[CONFIG_VARIABLE]) if variables[CONFIG_VARIABLE].strip() else None
    if _has_directory(variables):
        return None
    try:
        DEFAULT_CONFIG.lstat()
    except FileNotFoundError, NotADirectoryError:
        return None
    except OSError:
        pass  # The file may exist, so it must not be skipped. Reading it reports the error.
    return DEFAULT_CONFIG
