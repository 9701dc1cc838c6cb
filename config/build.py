"""Converts the raw values of a `SettingsDraft` to typed `Settings`."""

from collections.abc import Mapping, Sequence
from typing import Any

from pydantic import ValidationError

from tierd.config.allowed_values import with_allowed
from tierd.config.location_types import FilePaths, Secret
from tierd.config.model import Settings
from tierd.config.problems import SettingsDraft
from tierd.config.setting_names import FIELDS, LISTENER_FIELDS, find_field
from tierd.config.watch import Properties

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
