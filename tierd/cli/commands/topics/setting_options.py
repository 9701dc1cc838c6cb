"""The options with which `tierd topics create` and `alter` take topic settings."""

from collections.abc import Callable, Iterable
from functools import wraps
from typing import Any

import click

from tierd.base.errors import UsageError
from tierd.base.text import printable
from tierd.config.allowed_values import with_allowed
from tierd.config.forgotten_units import find_forgotten_unit, lacks_unit
from tierd.config.topic_definitions import BY_NAME
from tierd.config.unknown_names import describe_unknown_topic_setting

TopicChanges = dict[str, str]
"""Validated values in Kafka's format, by setting name."""

_SHORTCUTS = {
    "retention": ("retention.ms", "DURATION", "How long records are kept, such as 7d; -1: forever."),
    "retention-bytes": ("retention.bytes", "SIZE", "Size limit of each partition; -1: none."),
    "local-retention": ("local.retention.ms", "DURATION", "How long uploaded records also stay on local disk."),
    "local-retention-bytes": ("local.retention.bytes", "SIZE", "Local size limit of each partition."),
    "cleanup-policy": ("cleanup.policy", "POLICY", "delete, compact or compact,delete."),
}
"""The setting, metavar and help of each option that stands for a setting."""
_MAX_ECHO_CHARS = 80
_MAX_VALUE_CHARS = 10_000


def setting_options(command: Callable[..., int]) -> Callable[..., int]:
    """Add --set and the shortcuts, and pass their values to *command* as `changes`."""

    @wraps(command)
    def wrapper(assignments: tuple[str, ...], **values: Any) -> int:
        pairs = [(name, text) for flag, (name, *_) in _SHORTCUTS.items() for text in values.pop(flag.replace("-", "_"))]
        for name, text in pairs:
            if name.endswith(".ms") and lacks_unit(text):  # the option's name, unlike the setting's, implies no unit
                flag, number = name.removesuffix(".ms").replace(".", "-"), printable(text.strip(), _MAX_ECHO_CHARS)
                remedy = f"write {number}d for days, {number}s for seconds, or {number}ms for milliseconds"
                raise UsageError(f"--{flag} {number} has no unit: {remedy}")
        return command(changes=_parse_values([*pairs, *map(_split, assignments)]), **values)

    decorated = click.option(
        "--set", "assignments", metavar="KEY=VALUE", multiple=True, help="Any topic setting; may be repeated."
    )(wrapper)
    for flag, (name, metavar, text) in reversed(_SHORTCUTS.items()):
        decorated = click.option(f"--{flag}", metavar=metavar, multiple=True, help=f"{text} Sets {name}.")(decorated)
    return decorated


def parse_setting_name(key: str, value: str | None = None) -> str:
    """Return the setting that *key* names, directly or as an option such as `local-retention`. Raise UsageError."""
    key = key.strip()
    if key in _SHORTCUTS:
        return _SHORTCUTS[key][0]
    if key not in BY_NAME:
        reason = describe_unknown_topic_setting(key[:_MAX_ECHO_CHARS])
        raise UsageError(f"{printable(key, _MAX_ECHO_CHARS)}: {reason} (see `tierd topics describe NAME --all`)")
    return key


def _split(assignment: str) -> tuple[str, str]:
    key, equals, text = assignment.partition("=")
    if not equals:
        raise UsageError("--set takes KEY=VALUE, such as --set segment.bytes=64MiB")
    return parse_setting_name(key, text), text.strip()


def _parse_values(pairs: Iterable[tuple[str, str]]) -> TopicChanges:
    changes: TopicChanges = {}
    for name, text in pairs:
        kind = BY_NAME[name].kind
        if len(text) > _MAX_VALUE_CHARS:
            raise UsageError(f"the value of {name} is longer than {_MAX_VALUE_CHARS} characters")
        try:
            value = kind.text(kind.read(text))
        except ValueError as error:
            reason = with_allowed(printable(str(error), 4 * _MAX_ECHO_CHARS), kind.allowed)
            raise UsageError(f"{name} = '{printable(text, _MAX_ECHO_CHARS)}': {reason}") from error
        if (unit_error := find_forgotten_unit(name, text, value)) is not None:
            raise UsageError(f"{name} = '{printable(text, _MAX_ECHO_CHARS)}': {unit_error}")
        if changes.setdefault(name, value) != value:
            raise UsageError(f"{name} is given twice, with different values")
    return changes
