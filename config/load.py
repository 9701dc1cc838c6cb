"""Builds `Settings` from the command line and tierd.toml, and reports all problems in one error.

The precedence, from highest to lowest, is a dedicated option such as --listen, then --set, the file, and the built-in
default. Relative paths in the file are resolved against its directory, and those on the command line against the
current directory.
"""

import re
import tomllib
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from difflib import get_close_matches
from pathlib import Path
from typing import Any

from pydantic import ValidationError

from tierd.base.errors import UsageError
from tierd.config.listeners import Endpoint
from tierd.config.location_types import FilePath, FilePaths, Secret, absolute, absolute_bucket
from tierd.config.mode_defaults import apply_mode_defaults
from tierd.config.model import SettingField, Settings, daemon_settings
from tierd.config.problems import SettingProblem, SettingsDraft, without_credentials
from tierd.config.topic_definitions import BY_NAME
from tierd.config.topic_names import find_name_error
from tierd.config.validation import find_conflicts
from tierd.config.watch import CLIENT, Properties, is_secret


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
    sets: tuple[str, ...] = ()
    """The KEY=VALUE argument of each --set."""


class SettingsError(UsageError):
    """The settings are invalid. The message has one line for each of `problems`."""

    def __init__(self, problems: list[SettingProblem]) -> None:
        super().__init__("\n".join(map(str, problems)))
        self.problems = tuple(problems)


def load(options: CommandLineOptions, *, base: Path | None = None, need_data: bool = False) -> Settings:
    """Return the daemon's settings, or raise SettingsError with every problem.

    This reads tierd.toml and, in watch mode, the Kafka broker's configuration. *base* replaces the current directory
    for relative paths on the command line. Commands that run a daemon pass *need_data*; for the others, a state
    directory is sufficient.
    """
    return _validate(_read_draft(options, base or Path.cwd()), need_data=need_data)


def load_for_reading(options: CommandLineOptions) -> Settings:
    """Like `load`, for a command that only reads the bucket. Use only `remote` and `state_dir` of the result.

    If the bucket's URL is given, the daemon's other settings need not work on this machine.
    """
    draft = _read_draft(options, Path.cwd())
    if not draft.daemon.keys() & {"data", "state", "watch.kafka.config", "watch.log.dirs"}:
        draft.daemon["state"] = Path("/nonexistent")
    if "remote.url" in draft.daemon:
        daemon = SettingsDraft(dict(draft.daemon))
        apply_mode_defaults(daemon, need_data=False)  # derives the state directory, which may have more settings
        bucket = {path: value for path, value in draft.daemon.items() if path.startswith("remote.")}
        draft = SettingsDraft(bucket | {"state": daemon.daemon["state"]}, problems=draft.problems)
    return _validate(draft, need_data=False)


def _read_draft(options: CommandLineOptions, cwd: Path) -> SettingsDraft:
    draft = SettingsDraft()
    if options.config is not None:
        _read_file(draft, absolute(options.config, cwd))
    for assignment in options.sets:
        _read_set(draft, assignment, cwd)
    _read_options(draft, options, cwd)
    return draft


def _validate(draft: SettingsDraft, *, need_data: bool) -> Settings:
    apply_mode_defaults(draft, need_data=need_data)
    settings = _build(draft)
    if settings is not None:
        draft.problems.extend(find_conflicts(settings))
    if settings is None or draft.problems:
        raise SettingsError(draft.problems)
    return settings


def _read_file(draft: SettingsDraft, path: Path) -> None:
    try:
        raw = tomllib.loads(path.read_text("utf-8"))
    except OSError as error:
        draft.wrong(str(path), None, f"cannot read the file: {error.strerror}")
        return
    except (tomllib.TOMLDecodeError, UnicodeDecodeError) as error:
        draft.wrong(str(path), None, f"invalid TOML: {error}")
        return
    defaults, topics = raw.pop("defaults", {}), raw.pop("topics", {})
    for name, value in _flatten(raw):
        _set_daemon_value(draft, name, value, path.parent)
    _read_topic_table(draft, "defaults", defaults, draft.defaults)
    if not isinstance(topics, dict):
        draft.wrong("topics", topics, 'must be a table for each topic: [topics."NAME"]')
        return
    for topic, table in topics.items():
        if _check_topic_name(draft, f'topics."{topic}"', topic):
            _read_topic_table(draft, f'topics."{topic}"', table, draft.topics.setdefault(topic, {}))


def _check_topic_name(draft: SettingsDraft, path: str, topic: str) -> bool:
    reason = find_name_error(topic)
    if reason is not None:
        draft.wrong(path, None, reason)
    return reason is None


def _flatten(table: Mapping[str, Any], prefix: str = "") -> Iterator[tuple[str, object]]:
    """Yield (dotted path, value). In TOML, bare dotted keys create nested tables and quoted ones do not."""
    for key, value in table.items():
        path = f"{prefix}{key}"
        if isinstance(value, dict):
            yield from _flatten(value, f"{path}.")
        else:
            yield path, value


def _set_daemon_value(draft: SettingsDraft, path: str, value: object, base: Path) -> None:
    field = _find_field(path)
    if field is None:
        draft.wrong(path, None, _describe_unknown(path, _FIELDS))
    elif path == "remote.url" and without_credentials(str(value)) != str(value):
        draft.wrong(path, value, _CREDENTIALS_IN_URL)
    elif path == "remote.s3.endpoint" and isinstance(value, str):
        draft.daemon[path] = without_credentials(value)  # botocore ignores them, and the endpoint appears in messages
    elif isinstance(field.setting.kind, Properties):
        _set_property(draft, field.setting.path, path, value)
    elif isinstance(field.setting.kind, FilePath | FilePaths) or path == "remote.url":
        draft.daemon[path] = _make_absolute(field, value, base)
    else:
        draft.daemon[path] = value


def _set_property(draft: SettingsDraft, table: str, path: str, value: object) -> None:
    """Set one entry of a table with free-form names, such as `watch.client`."""
    values = draft.daemon.setdefault(table, {})
    if path == table and value == "":
        return  # this is how an empty table is displayed
    if path == table or not isinstance(values, dict):
        draft.wrong(path, None, f"is a table: set {table}.NAME instead")
    else:
        values[path.removeprefix(f"{table}.")] = value


def _find_field(path: str) -> SettingField | None:
    """Return the field for *path*. `listeners.NAME.x` has the same definition as `listener.x`."""
    if path.startswith(f"{CLIENT}."):
        return _FIELDS[CLIENT]
    section, _, rest = path.partition(".")
    name, _, setting = rest.partition(".")
    if section == "listeners" and LISTENER_NAME.fullmatch(name):
        return _LISTENER_FIELDS.get(f"listener.{setting}")
    return _FIELDS.get(path)


def _make_absolute(field: SettingField, value: object, base: Path) -> object:
    """Make a path or `file:` URL absolute. Any other value is returned unchanged, for validation to reject."""
    if isinstance(field.setting.kind, FilePaths):
        paths = value if isinstance(value, list) else [value]
        return [_make_path_absolute(path, base) for path in paths]
    if field.setting.path == "remote.url":
        return absolute_bucket(value, base) if isinstance(value, str) else value
    return _make_path_absolute(value, base)


def _make_path_absolute(value: object, base: Path) -> object:
    return absolute(Path(value), base) if isinstance(value, str) and value else value


def _read_topic_table(draft: SettingsDraft, table_path: str, table: object, into: dict[str, str]) -> None:
    if not isinstance(table, dict):
        draft.wrong(table_path, table, "must be a table")
        return
    for name, value in _flatten(table):
        _set_topic_value(draft, f"{table_path}.{name}", name, value, into)


def _set_topic_value(draft: SettingsDraft, path: str, name: str, value: object, into: dict[str, str]) -> None:
    rule = BY_NAME.get(name)
    if rule is None:
        has_dotted_topic = path.startswith("topics.") and any(name.endswith(f".{known}") for known in BY_NAME)
        quote = "; a topic name with dots needs quotes" if has_dotted_topic else ""
        draft.wrong(path, None, _describe_unknown(name, BY_NAME) + quote)
        return
    try:
        into[name] = rule.kind.text(rule.kind.read(value))
    except ValueError as error:
        draft.wrong(path, value, f"{error} ({rule.kind.allowed})")


def _read_set(draft: SettingsDraft, text: str, base: Path) -> None:
    path, equals, value = text.partition("=")
    path = path.strip()
    name = re.split(r"[\s:]", path)[0]  # what follows another separator may be a secret
    if not equals or not path or name != path:
        draft.wrong(f"--set {name}", None, "expected KEY=VALUE")
    elif path in BY_NAME:
        _set_topic_value(draft, path, path, value, draft.set_overrides)
    elif path.startswith("defaults."):
        _set_topic_value(draft, path, path.removeprefix("defaults."), value, draft.set_overrides)
    elif path.startswith("topics."):
        _set_topic(draft, path, value)
    elif (field := _find_field(path)) is not None and _is_secret(field, path):
        draft.wrong(
            path, None, "other users can see secrets on a command line: put it in tierd.toml or the environment"
        )
    elif field is not None:
        _set_daemon_value(draft, path, value, base)
    else:
        draft.wrong(path, None, _describe_unknown(path, {**_FIELDS, **BY_NAME}))


def _is_secret(field: SettingField, path: str) -> bool:
    kind = field.setting.kind
    return isinstance(kind, Secret) or (isinstance(kind, Properties) and is_secret(path))


def _set_topic(draft: SettingsDraft, path: str, value: str) -> None:
    rest = path.removeprefix("topics.")
    name = max((name for name in BY_NAME if rest.endswith(f".{name}")), key=len, default=None)
    if name is None:
        draft.wrong(path, None, "expected topics.TOPIC.SETTING=VALUE")
        return
    topic = rest.removesuffix(f".{name}").strip("\"'")
    if _check_topic_name(draft, path, topic):
        _set_topic_value(draft, path, name, value, draft.topics.setdefault(topic, {}))


def _read_options(draft: SettingsDraft, options: CommandLineOptions, cwd: Path) -> None:
    given: dict[str, object] = {
        "data": list(map(str, options.data)) or None,
        "state": str(options.state) if options.state else None,
        "listener.address": options.listen,
        "listener.advertised": options.advertise,
        "remote.url": options.remote,
        "mode": options.mode,
        "watch.kafka.config": str(options.kafka_config) if options.kafka_config else None,
        "node.id": options.node_id,
        "watch.bootstrap": options.bootstrap,
    }
    for path, value in given.items():
        if value is not None:
            _set_daemon_value(draft, path, value, cwd)


def _build(draft: SettingsDraft) -> Settings | None:
    nested: dict[str, Any] = {}
    for path, value in draft.daemon.items():
        if not path.startswith("listeners."):
            _set_nested(nested, _FIELDS[path].attributes, value)
    nested["listeners"] = _build_listeners(draft.daemon)
    try:
        return Settings(**nested, defaults=draft.defaults, set_overrides=draft.set_overrides, topics=draft.topics)
    except ValidationError as error:
        for detail in error.errors(include_url=False):
            path = _path_of(tuple(map(str, detail["loc"])))
            field = _find_field(path)
            assert field is not None
            # skip values that a named listener only inherits; they are reported once, for `[listener]`
            if path in draft.daemon:
                given = None if isinstance(field.setting.kind, Secret | Properties) else detail["input"]
                reason = detail["msg"].removeprefix("Value error, ")
                draft.wrong(path, given, f"{reason} ({field.setting.kind.allowed})")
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
        for path, field in _LISTENER_FIELDS.items():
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


def _describe_unknown(name: str, known: Mapping[str, object]) -> str:
    """The message for an unknown setting. Callers omit its value, which may be a secret under a misspelled name."""
    if name in BY_NAME:
        return 'is a topic setting: put it under [defaults] or [topics."NAME"]'
    close = get_close_matches(name, known, n=1)
    return f"unknown setting; did you mean {close[0]}?" if close else "unknown setting"


_CREDENTIALS_IN_URL = (
    "the URL must not contain credentials; set remote.s3.access.key.id and remote.s3.secret.access.key in tierd.toml,"
    " or AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY in the environment"
)
LISTENER_NAME = re.compile("[A-Z][A-Z0-9_-]*")
_ENDPOINT = {where.setting for where in daemon_settings(Endpoint)}
_FIELDS: Mapping[str, SettingField] = {where.setting.path: where for where in daemon_settings()}
_BY_ATTRIBUTES = {where.attributes: path for path, where in _FIELDS.items()}
_LISTENER_FIELDS = {path: where for path, where in _FIELDS.items() if where.setting in _ENDPOINT}
