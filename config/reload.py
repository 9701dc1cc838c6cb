"""Configuration reload: which settings a running daemon applies ("live" settings), and which need a restart.

A live setting affects neither guarantees given to clients nor data already on disk or in the bucket.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Any, Final

from tierd.config.listeners import Endpoint
from tierd.config.load import SettingsError
from tierd.config.model import NOT_SET, Settings, daemon_settings, format_value, get_value
from tierd.config.topic_definitions import BY_NAME
from tierd.config.validation import find_conflicts

LIVE: Final = (
    "tierd.disk.evict.bytes",
    "tierd.disk.drop.bytes",
    "tierd.disk.slow.bytes",
    "mirror.fetch.bytes.per.second",
    "remote.upload.bytes.per.second",
    "remote.download.bytes.per.second",
    "remote.requests.per.second",
    "remote.retry.max.ms",
    "remote.sweep.interval.ms",
    "remote.index.",
    "remote.verify.",
    "prices.",
)
"""The paths of the live settings. An entry that ends in a dot is a prefix."""


UNCHANGED: Final = "the settings are invalid, so nothing was changed"


def is_live(path: str) -> bool:
    return any(path == entry or (entry.endswith(".") and path.startswith(entry)) for entry in LIVE)


@dataclass(frozen=True, slots=True)
class Change:
    path: str
    before: str
    """Formatted for display, like `after`, except that topic settings are in Kafka's format."""
    after: str
    live: bool
    """Whether it takes effect without a restart."""

    def __str__(self) -> str:
        is_topic_setting = not self.live and self.path.startswith(("defaults.", "topics."))
        advice = " (`tierd topics alter` changes a topic at once)" if is_topic_setting else ""
        return f"{self.path}: {self._with_unit(self.before)} -> {self._with_unit(self.after)}{advice}"

    def _with_unit(self, text: str) -> str:
        name = self.path.rpartition('".' if self.path.startswith("topics.") else "defaults.")[2]
        if name not in BY_NAME or name == self.path or text == NOT_SET:
            return text
        kind = BY_NAME[name].kind
        return kind.show(kind.read_kafka(text))


def find_changes(now: Settings, wanted: Settings) -> tuple[Change, ...]:
    """Return the differences between the running settings *now* and the reloaded ones."""
    before, after = dict(_all_values(now)), dict(_all_values(wanted))
    unset = (None, NOT_SET)
    return tuple(
        Change(path, before.get(path, unset)[1], after.get(path, unset)[1], is_live(path))
        for path in dict.fromkeys((*before, *after))
        if before.get(path, unset)[0] != after.get(path, unset)[0]
    )


def apply_live_settings(now: Settings, wanted: Settings) -> Settings:
    """Return *now* with the live settings of *wanted*. Raise SettingsError if that combination is invalid."""
    settings = now.model_copy(update={"is_disk_slow_default": wanted.is_disk_slow_default})
    for field in daemon_settings():
        if is_live(field.setting.path):
            settings = _replace_setting(settings, field.attributes, get_value(field, wanted))
    problems = list(find_conflicts(settings))
    if problems:
        raise SettingsError(problems)
    return settings


def _replace_setting(section: Any, attributes: Sequence[str], value: object) -> Any:
    """Return a copy of *section* with the setting at *attributes* replaced by *value*."""
    name, *below = attributes
    return section.model_copy(update={name: _replace_setting(getattr(section, name), below, value) if below else value})


def _all_values(settings: Settings) -> Iterator[tuple[str, tuple[object, str]]]:
    """Yield (path, (value, displayed value)) for every setting."""
    yield from _section_values(settings, "")
    for name, endpoint in settings.listeners.items():
        yield from _section_values(endpoint, f"listeners.{name}.")
    tables = {
        "defaults": settings.defaults,
        **{f'topics."{topic}"': values for topic, values in settings.topics.items()},
    }
    for table_path, table in tables.items():
        for name, text in table.items():
            yield f"{table_path}.{name}", (text, text)


def _section_values(section: Settings | Endpoint, prefix: str) -> Iterator[tuple[str, tuple[object, str]]]:
    for field in daemon_settings(type(section)):
        path, value = field.setting.path, get_value(field, section)
        yield prefix + (path.removeprefix("listener.") if prefix else path), (value, format_value(field, value))
