"""`tierd topics list|describe|create|alter|delete`: manages topics through the daemon's control socket."""

import sys
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from functools import wraps
from typing import TYPE_CHECKING, Any

import click

from tierd.base.clock import format_timestamp
from tierd.base.errors import Exit, TierdError, UsageError
from tierd.base.files import path_exists
from tierd.base.text import counted, printable
from tierd.cli.common.control_client import DaemonExited, NoStateDirectory, NotRunning, RequestFailed, send_request
from tierd.cli.common.options import dry_run_option, json_option, location_options, require_registry, yes_option
from tierd.cli.common.output import format_offsets, plain_table, print_json
from tierd.cli.common.parameter_types import IntegerType
from tierd.config.cleanup_policy import CleanupPolicy
from tierd.config.command_line import CommandLineOptions
from tierd.config.load import load
from tierd.config.model import Settings
from tierd.config.modes import describe_mode, mode_of
from tierd.config.toml_file import with_allowed
from tierd.config.topic_definitions import BY_NAME, find_forgotten_unit, lacks_unit
from tierd.config.topic_names import MAX_CHARS
from tierd.config.topic_precedence import Source
from tierd.config.topic_settings import MAX_PARTITIONS
from tierd.config.units import show_bytes, show_ms
from tierd.config.unknown_names import describe_unknown_topic_setting
from tierd.daemon.topics.read_only_modes import require_own_mode
from tierd.status.text import size

if TYPE_CHECKING:
    from tierd.daemon.offline.topics import StoredTopics

# --- The options with which `tierd topics create` and `alter` take topic settings.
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


def parse_setting_name(key: str) -> str:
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
    return parse_setting_name(key), text.strip()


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


# --- The subcommands and their options.
_Result = dict[str, Any]
_MAX_LINE_CHARS = 2_000
_PARTITIONS = IntegerType(1, MAX_PARTITIONS)


def _check_name(context: click.Context, parameter: click.Parameter, name: str) -> str:
    """Reject a name that cannot be echoed. The daemon applies Kafka's rules."""
    if not name.isprintable() or len(name) > 2 * MAX_CHARS:
        raise click.BadParameter(f"'{printable(name, 60)}' is too long or has control characters")
    return name


_name_argument = click.argument("name", callback=_check_name)
_if_exists_option = click.option("--if-exists", is_flag=True, help="Succeed if the topic does not exist.")


@click.group("topics", epilog="Example: tierd topics create orders --partitions 6 --retention 30d")
def topics() -> None:
    """List, describe, create, alter or delete topics. Changes need a running daemon and apply at once."""


@topics.command("list", epilog="Example: tierd topics list --data data")
@click.option("--internal", is_flag=True, help="Include internal topics, such as __consumer_offsets.")
@location_options
@json_option
def list_(options: CommandLineOptions, internal: bool, as_json: bool) -> int:
    """List the topics with their partition counts and retention. The daemon need not be running."""
    settings = _load(options)
    try:
        document = send_request(settings.control_socket, "list topics").result
    except NotRunning:
        document = _stored_topics(settings).list_topics()
    document["topics"] = [row for row in document["topics"] if internal or not row["internal"]]
    return _print(document, as_json, format_list)


@topics.command("describe", epilog="Example: tierd topics describe orders --data data")
@_name_argument
@click.option("--all", "show_all", is_flag=True, help="Show every setting. --json always does.")
@location_options
@json_option
def describe(options: CommandLineOptions, name: str, show_all: bool, as_json: bool) -> int:
    """Show the settings in force for topic NAME, and the source of each. The daemon need not be running."""
    settings = _load(options)
    try:
        document = send_request(settings.control_socket, "describe topic", name=name, kafka=True).result
    except NotRunning:
        document = _stored_topics(settings).describe(name)
    document["notes"] += explain_mode(document)
    return _print(document, as_json, lambda topic: format_description(topic, show_all=show_all))


@topics.command("create", epilog="Example: tierd topics create orders --partitions 6 --retention 30d")
@_name_argument
@click.option("--partitions", metavar="N", type=_PARTITIONS, help="Partition count. Default: num.partitions.")
@click.option(
    "--replication-factor",
    metavar="N",
    type=IntegerType(-1, 2**15 - 1),
    default=1,
    help="Values above 1 need tierd.accept.any.replication.factor. tierd keeps one replica.",
)
@setting_options
@click.option("--if-not-exists", is_flag=True, help="Succeed if the topic exists, and leave it unchanged.")
@location_options
@dry_run_option
@json_option
def create(options: CommandLineOptions, changes: TopicChanges, as_json: bool, **fields: Any) -> int:
    """Create topic NAME. Settings that are not given follow the daemon's defaults."""
    document = _send_change(_load(options), "create topic", config=changes, **fields)
    return _print(document, as_json, format_creation)


@topics.command("alter", epilog="Example: tierd topics alter orders --retention 7d --reset segment.bytes")
@_name_argument
@click.option("--partitions", metavar="N", type=_PARTITIONS, help="New partition count. It can only be increased.")
@setting_options
@click.option("--reset", metavar="KEY", multiple=True, help="Return a setting to its default; may be repeated.")
@_if_exists_option
@yes_option
@location_options
@dry_run_option
@json_option
def alter(options: CommandLineOptions, changes: TopicChanges, reset: tuple[str, ...], **fields: Any) -> int:
    """Change the settings of topic NAME, or add partitions.

    A change that can delete records, such as a shorter retention, shows what would be deleted and asks for
    confirmation. Without a terminal, it needs --yes and otherwise exits with 2.
    """
    names = [parse_setting_name(key) for key in reset]
    if both := changes.keys() & names:
        raise UsageError(f"{min(both)} is both set and reset")
    if not changes and not names and fields["partitions"] is None:
        raise click.UsageError("nothing to change: pass --retention, --partitions, --set, --reset or a similar option")
    return _confirm_and_apply(_load(options), "alter", config=changes, reset=names, **fields)


@topics.command("delete", epilog="Example: tierd topics delete orders --data data")
@_name_argument
@_if_exists_option
@yes_option
@location_options
@dry_run_option
@json_option
def delete(options: CommandLineOptions, **fields: Any) -> int:
    """Delete topic NAME with its records. Its objects stay in the bucket for tierd.delete.delay.ms.

    Shows what would be deleted and asks for confirmation. Without a terminal, it needs --yes and otherwise exits
    with 2.
    """
    return _confirm_and_apply(_load(options), "delete", **fields)


def _confirm_and_apply(
    settings: Settings, action: str, *, yes: bool, dry_run: bool, as_json: bool, **fields: object
) -> int:
    """Preview a change, have it confirmed if it can lose data, and apply it to the topic that was previewed."""
    document = _send_change(settings, f"{action} topic", dry_run=True, **fields)
    applies = document["changed"] and not dry_run
    asks = applies and document["risks"] and not yes
    if asks or not as_json:
        _echo(format_preview(document), err=bool(asks))
    if asks:
        if sys.stdin is None or not sys.stdin.isatty():
            raise UsageError("nothing was changed: this can delete records, so confirm it with --yes")
        if not click.confirm(f"{action.capitalize()} topic {document['name']}?", err=True):
            raise TierdError("nothing was changed")
    if applies:
        previewed = {key: document[key] for key in ("topic_id", "overrides")}
        _send_change(settings, f"{action} topic", dry_run=False, previewed=previewed, **fields)
    return _print(document | {"dry_run": dry_run}, as_json, lambda result: [format_outcome(result, action)])


def _send_change(settings: Settings, command: str, **fields: Any) -> _Result:
    try:
        return dict(send_request(settings.control_socket, command, **fields).result)
    except NotRunning as error:
        require_own_mode(settings.mode)
        if isinstance(error, NoStateDirectory):
            raise UsageError(f"{error}. If tierd has never run, start it with `tierd serve`") from error
        from tierd.daemon.offline.topics import StoredTopics

        require_own_mode(StoredTopics(settings).mode)
        advice = 'To change a setting before the next startup, put it under [topics."NAME"] in tierd.toml'
        raise TierdError(f"{error}, and repeat the command. {advice}") from error
    except DaemonExited as error:
        raise RequestFailed(f"{error}; check the result with `tierd topics describe`", error.exit) from error


def _load(options: CommandLineOptions) -> Settings:
    if options.config is not None and "=" in options.config.name and not path_exists(options.config):
        raise UsageError("--config names the configuration file; give a topic setting as --set KEY=VALUE")
    return load(options)


def _stored_topics(settings: Settings) -> StoredTopics:
    from tierd.daemon.offline.topics import StoredTopics

    if mode_of(settings).owns_logs:
        require_registry(settings)
    return StoredTopics(settings)


def _print(document: _Result, as_json: bool, format_text: Callable[[Mapping[str, Any]], Iterable[str]]) -> int:
    if as_json:
        print_json(document)
    else:
        _echo(format_text(document))
    return Exit.DONE


def _echo(lines: Iterable[str], *, err: bool = False) -> None:
    for line in lines:
        click.echo(printable(line, _MAX_LINE_CHARS), err=err)


# --- Formats the documents of `tierd topics` as lines of text. The caller escapes them for the terminal.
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
    is_default_policy = topic["cleanup_policy"] == CleanupPolicy.DELETE.value
    if is_default_policy and not show_all and _belongs_to_kafka(topic, topic["mode"]):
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
