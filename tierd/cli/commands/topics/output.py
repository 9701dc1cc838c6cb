"""Formats the documents of `tierd topics` as lines of text. The caller escapes them for the terminal."""

from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from tierd.base.clock import format_timestamp
from tierd.base.text import counted
from tierd.cli.common.output import format_offsets, plain_table
from tierd.config.cleanup_policy import CleanupPolicy
from tierd.config.modes import describe_mode
from tierd.config.topic_definitions import BY_NAME
from tierd.config.topic_precedence import Source
from tierd.config.units import show_bytes, show_ms
from tierd.status.text import size

_Document = Mapping[str, Any]

_MAIN_SETTINGS = frozenset(
    {"cleanup.policy", "retention.ms", "retention.bytes", "local.retention.ms", "local.retention.bytes"}
    | {"remote.storage.enable", "segment.bytes", "tierd.archive.max.age.ms", "tierd.delete.delay.ms"}
)
"""`describe` shows these even if they have their built-in value."""
_SOURCES: Mapping[str, str] = {Source.TOPIC: "topic (command or client)"}
_MAX_ROWS = 12
"""A preview lists this many partitions or errors. Its totals include all of them."""


def format_list(document: _Document) -> Iterator[str]:
    rows = [
        [
            topic["name"],
            str(topic["partitions"]),
            _format_cleanup(topic, document["mode"]),
            _format_limits(topic, "retention") if CleanupPolicy.parse(topic["cleanup_policy"]).has_retention else "-",
            _format_limits(topic, "local_retention") if topic["tiered"] else "local only",
        ]
        for topic in document["topics"]
    ]
    columns = ["topic", "partitions", "cleanup", "retention", "local retention"]
    yield from plain_table(columns, rows, {1}) if rows else ["no topics"]
    yield from (f"note: {note}" for note in document["notes"])


def _belongs_to_kafka(topic: _Document, mode: str) -> bool:
    return describe_mode(mode).has_source and not topic["internal"]


def _format_cleanup(topic: _Document, mode: str) -> str:
    """Kafka's policy decides whether general limits apply."""
    policy = topic["kafka_cleanup_policy"] if _belongs_to_kafka(topic, mode) else topic["cleanup_policy"]
    return "unknown" if policy is None else policy or "-"


def _format_limits(topic: _Document, key: str) -> str:
    time_ms, size_bytes = topic[f"{key}_ms"], topic[f"{key}_bytes"]
    if time_ms is None:
        return "set in Kafka"
    limits = [show(limit) for show, limit in ((show_ms, time_ms), (show_bytes, size_bytes)) if limit >= 0]
    return ", ".join(limits) or "unlimited"


def explain_mode(topic: _Document) -> list[str]:
    """Return the notes that say what the settings mean in watch, mirror or archive mode."""
    if topic["internal"]:
        return []
    if not describe_mode(topic["mode"]).writes_bucket:
        return ["archive mode deletes nothing, and does not know the configuration file of the bucket's writer"]
    if not describe_mode(topic["mode"]).has_source:
        return []
    missing = ["Kafka's settings for this topic are unknown; see kafka-configs.sh"] if topic["kafka"] is None else []
    return ["tierd's settings apply to the archive, and Kafka's to the log on the brokers", *missing]


def format_description(topic: _Document, *, show_all: bool) -> Iterator[str]:
    yield f"topic {topic['name']}: {counted(topic['partitions'], 'partition')}, id {topic['topic_id'] or 'unknown'}"
    settings = dict(topic["settings"])
    if (
        not show_all
        and _belongs_to_kafka(topic, topic["mode"])
        and topic["cleanup_policy"] == CleanupPolicy.DELETE.value
    ):
        del settings["cleanup.policy"]  # tierd's own would be taken for Kafka's, which follows
    shown = {
        name: setting
        for name, setting in settings.items()
        if show_all or name in _MAIN_SETTINGS or setting["source"] != Source.BUILT_IN
    }
    yield from _format_settings(shown)
    if hidden := len(settings) - len(shown):
        yield f"{counted(hidden, 'more setting has its', 'more settings have their')} built-in value (--all)"
    if (kafka := topic["kafka"]) is not None:
        yield f"in Kafka at {format_timestamp(kafka['taken_ms'])}: replication factor {kafka['replication_factor']}"
        yield from _format_settings(kafka["settings"])
    yield from (f"note: {note}" for note in topic["notes"])


def _format_settings(settings: Mapping[str, _Document]) -> Iterator[str]:
    rows = [[name, _format_value(name, setting), _format_source(setting)] for name, setting in settings.items()]
    return plain_table(["setting", "value", "source"], rows, ())


def _format_source(setting: _Document) -> str:
    source = _SOURCES.get(setting["source"], setting["source"])
    return f"{source}; {setting['derived']}" if setting["derived"] else source


def _format_value(name: str, setting: _Document | None) -> str:
    if setting is None:
        return "not set"
    value = setting["value"]
    if isinstance(value, str):
        return value or '""'
    kind = BY_NAME[name].kind
    parsed = kind.read_kafka(str(value))
    return "unlimited" if parsed is None else kind.show(parsed)


def format_creation(topic: _Document) -> Iterator[str]:
    outcome = "already exists" if not topic["changed"] else "would be created" if topic["dry_run"] else "created"
    names = sorted({"retention.ms", *topic["overrides"], *(["local.retention.ms"] if topic["tiered"] else [])})
    values = ", ".join(f"{name}={_format_value(name, topic['settings'][name])}" for name in names)
    yield f"topic {topic['name']} {outcome}: {counted(topic['partitions'], 'partition')}, {values}"
    policy = topic["settings"]["cleanup.policy"]["value"]
    if not CleanupPolicy.parse(policy).has_retention:
        yield f"note: retention.ms does not apply, because cleanup.policy is {policy or 'empty'}"


def format_preview(preview: _Document) -> Iterator[str]:
    """Describe what `alter` or `delete` changes, and which records it removes."""
    if preview["partitions"] != preview["partitions_before"]:
        yield f"partitions: {preview['partitions_before']} -> {preview['partitions']} (keys move to other partitions)"
    for change in preview["changes"]:
        yield _format_change(change["name"], change["before"], change["after"])
    yield from (f"warning: {risk}" for risk in preview["risks"])
    for reason in preview["unknown"][:_MAX_ROWS]:
        yield f"warning: cannot determine which records are affected: {reason}"
    if preview["deleted"]:
        yield from _format_deleted(preview)
    if preview["evicted"]:
        yield "evicted from local disk once they are uploaded; these records stay readable from the bucket:"
        yield from _format_ranges(preview["name"], preview["evicted"])
    if not (preview["unknown"] or preview["deleted"] or preview["evicted"]):
        if preview["shortens_retention"]:
            yield "no segment is beyond the new retention limit yet"
        elif preview["shortens_local_retention"]:
            yield "no segment is evicted yet; evicted records stay readable from the bucket"
        elif preview["changed"] and preview["risks"] and not preview["changes"]:
            yield "the topic has no records"


def _format_change(name: str, before: _Document | None, after: _Document | None) -> str:
    origin = after and (after["derived"] or (after["source"] != Source.TOPIC and after["source"]))
    return f"{name}: {_format_value(name, before)} -> {_format_value(name, after)}{f' ({origin})' if origin else ''}"


def _format_deleted(preview: _Document) -> Iterator[str]:
    yield "records to be deleted:" if not preview["unknown"] else "records to be deleted, at least:"
    yield from _format_ranges(preview["name"], preview["deleted"])
    if local_only := sum(row["local_only_bytes"] for row in preview["deleted"]):
        yield f"{size(local_only)} exist only on local disk and cannot be recovered"
    if any(row["remote_bytes"] or row["local_bytes"] > row["local_only_bytes"] for row in preview["deleted"]):
        if delay_ms := preview["delete_delay_ms"]:
            yield (
                f"the objects are removed from the bucket after {show_ms(delay_ms)} (tierd.delete.delay.ms); "
                "until then, `tierd restore --include-deleted` recovers them"
            )
        else:
            yield "the objects are removed from the bucket at once (tierd.delete.delay.ms is 0)"


def _format_ranges(topic: str, rows: Sequence[_Document]) -> Iterator[str]:
    for row in rows[:_MAX_ROWS]:
        yield f"  {topic}-{row['partition']}: {format_offsets(row['start'], row['stop'])}, {_format_contents([row])}"
    if len(rows) > _MAX_ROWS:
        yield f"  ... and {counted(len(rows) - _MAX_ROWS, 'more partition')} (--json lists all)"
    if len(rows) > 1:
        yield f"  total: {counted(sum(row['stop'] - row['start'] for row in rows), 'offset')}, {_format_contents(rows)}"


def _format_contents(rows: Sequence[_Document]) -> str:
    """Format the size in each tier and the time range."""
    local, remote = (sum(row[key] for row in rows) for key in ("local_bytes", "remote_bytes"))
    parts = [f"{size(local)} on local disk"] if local or not remote else []
    if remote:
        parts.append(f"{size(remote)} in the bucket")
    oldest, newest = ([row[key] for row in rows] for key in ("min_timestamp_ms", "max_timestamp_ms"))
    if None not in newest:
        since = "up" if None in oldest else f"from {format_timestamp(min(oldest))}"
        parts.append(f"{since} to {format_timestamp(max(newest))}")
    return ", ".join(parts)


def format_outcome(result: _Document, action: str) -> str:
    if result["topic_id"] is None:
        return f"topic {result['name']} does not exist"
    if not result["changed"]:
        return f"topic {result['name']} already has these settings"
    return f"topic {result['name']} {'would be ' if result['dry_run'] else ''}{action.removesuffix('e')}ed"
