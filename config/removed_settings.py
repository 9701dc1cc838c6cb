"""The settings that earlier releases had. Each is refused (see `problems.Refusal`), and a daemon ignores it."""

REMOVED: dict[str, str] = {
    "tierd.validate.records": "delete it, because every produced record is validated",
    "watch.compacted": "delete it, because compacted topics are archived unless watch.topics.exclude names them",
}
"""What to do instead, as one sentence, by the name of the daemon or topic setting."""


def describe_removed(name: str) -> str:
    return f"this setting was removed: {REMOVED[name]}"
