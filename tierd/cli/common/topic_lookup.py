"""Resolves one topic's settings for `tierd config show`: the given configuration, plus the topic's own settings."""

from typing import Any

from tierd.base.errors import TierdError
from tierd.base.text import printable
from tierd.cli.common.control_client import NotRunning, send_request
from tierd.config.model import Settings
from tierd.config.modes import mode_of
from tierd.config.topic_definitions import json_value
from tierd.config.topic_precedence import EffectiveSetting

_MAX_NOTE_CHARS = 1_000


def resolve_topic(settings: Settings, name: str) -> tuple[list[EffectiveSetting], str | None]:
    """Return the topic's settings, and a note unless the running daemon uses exactly these values."""
    defaults = settings.topic_defaults
    try:
        topic = _describe(settings, name)
    except (TierdError, OSError) as error:
        found = defaults.in_force_watched(name) if mode_of(settings).follows_cluster else defaults.in_force(name)
        return found, printable(f"assuming that the topic has no settings of its own: {error}", _MAX_NOTE_CHARS)
    found = defaults.in_force(name, topic["overrides"], adopted=topic["adopted"])
    if mode_of(settings).follows_cluster:
        found = defaults.in_force_watched(name)
    if not topic["running"]:
        return found, "; ".join(topic["notes"])
    actual = {key: setting["value"] for key, setting in topic["settings"].items()}
    different = [s.name for s in found if s.name in actual and actual[s.name] != json_value(s.name, s.text)]
    if not different:
        return found, None
    return found, f"the running daemon has other values for {', '.join(different)}; see `tierd topics describe`"


def _describe(settings: Settings, name: str) -> dict[str, Any]:
    try:
        return dict(send_request(settings.control_socket, "describe topic", name=name, kafka=False).result)
    except NotRunning:
        from tierd.daemon.offline.topics import StoredTopics  # slow to import

        stored = StoredTopics(settings)
        if all(row.name != name for row in stored.registered):
            raise
        return stored.describe(name, needs_kafka=False)
