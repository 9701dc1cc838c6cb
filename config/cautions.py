"""Warnings about values that are valid, but that probably do not mean what their author intended."""

from collections.abc import Iterator

from tierd.config.location_types import FilePath, FilePaths
from tierd.config.model import Settings
from tierd.config.problems import SettingsDraft, quote_value
from tierd.config.setting_names import find_field
from tierd.config.topic_definitions import BY_NAME
from tierd.config.topic_settings import KIB

_URLS = ("remote.url", "remote.s3.endpoint", "remote.s3.proxy")
_IMPLAUSIBLE = {
    "local.retention.ms": range(2, 1000),
    "local.retention.bytes": range(2, KIB),
    "segment.ms": range(1000),
    "tierd.archive.max.age.ms": range(1, 100),
    "tierd.delete.delay.ms": range(1, 100),
}
"""The values that suggest a forgotten unit, and lose no record. A local retention of 0 or 1 evicts at once."""


def find_unexpanded_references(draft: SettingsDraft) -> Iterator[str]:
    """Yield a warning for each given path or URL that contains `${`. Call this before defaults are derived."""
    for path, value in draft.daemon.items():
        field = find_field(path)
        is_location = path in _URLS or (field is not None and isinstance(field.setting.kind, FilePath | FilePaths))
        if is_location and "${" in str(value):
            yield (
                f"{path} = {quote_value(value)}: ${{...}} is not expanded, so it is part of the name; to use a "
                "variable, move any data that is stored under this name, and replace the setting with TIERD_*"
            )


def find_missing_units(settings: Settings) -> Iterator[str]:
    defaults = {**settings.environment_defaults, **settings.defaults, **settings.set_overrides}
    tables = {"": defaults} | {f'topics."{topic}".': values for topic, values in settings.topics.items()}
    for prefix, values in tables.items():
        for name, implausible in _IMPLAUSIBLE.items():
            if name in values and (number := int(values[name])) in implausible:
                unit, example = ("milliseconds", "d") if name.endswith(".ms") else ("bytes", "GiB")
                remedy = f'add a unit, such as "{number}{example}"' if number else "-1 means unlimited"
                shown = BY_NAME[name].kind.show(number)
                yield f"{prefix}{name} is only {shown}; a plain number is in {unit}: {remedy}"
