"""`tierd topics list|describe|create|alter|delete`: manages topics through the daemon's control socket."""

import sys
from collections.abc import Callable, Iterable, Mapping
from typing import TYPE_CHECKING, Any

import click

from tierd.base.errors import TierdError, UsageError
from tierd.base.exit_codes import Exit
from tierd.base.files import path_exists
from tierd.base.text import printable
from tierd.cli.commands.topics import output
from tierd.cli.commands.topics.setting_options import TopicChanges, parse_setting_name, setting_options
from tierd.cli.common.control_client import DaemonExited, NoStateDirectory, NotRunning, RequestFailed, send_request
from tierd.cli.common.options import dry_run_option, json_option, location_options, require_registry, yes_option
from tierd.cli.common.output import print_json
from tierd.cli.common.parameter_types import IntegerType
from tierd.config.command_line import CommandLineOptions
from tierd.config.load import load
from tierd.config.model import Settings
from tierd.config.modes import mode_of
from tierd.config.topic_names import MAX_CHARS
from tierd.config.topic_settings import MAX_PARTITIONS
from tierd.daemon.topics.read_only_modes import require_own_mode

if TYPE_CHECKING:
    from tierd.daemon.offline.topics import StoredTopics

_Document = dict[str, Any]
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
    return _print(document, as_json, output.format_list)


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
    document["notes"] += output.explain_mode(document)
    return _print(document, as_json, lambda topic: output.format_description(topic, show_all=show_all))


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
    return _print(document, as_json, output.format_creation)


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
        _echo(output.format_preview(document), err=bool(asks))
    if asks:
        if sys.stdin is None or not sys.stdin.isatty():
            raise UsageError("nothing was changed: this can delete records, so confirm it with --yes")
        if not click.confirm(f"{action.capitalize()} topic {document['name']}?", err=True):
            raise TierdError("nothing was changed")
    if applies:
        previewed = {key: document[key] for key in ("topic_id", "overrides")}
        _send_change(settings, f"{action} topic", dry_run=False, previewed=previewed, **fields)
    return _print(document | {"dry_run": dry_run}, as_json, lambda result: [output.format_outcome(result, action)])


def _send_change(settings: Settings, command: str, **fields: Any) -> _Document:
    try:
        return dict(send_request(settings.control_socket, command, **fields).result)
    except NotRunning as error:
        require_own_mode(settings.mode)
        if isinstance(error, NoStateDirectory):
            raise UsageError(f"{error}. If tierd has never run, start it with `tierd serve`") from error
        from tierd.daemon.offline.topics import StoredTopics  # slow to import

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
    from tierd.daemon.offline.topics import StoredTopics  # slow to import

    if mode_of(settings).owns_logs:
        require_registry(settings)
    return StoredTopics(settings)


def _print(document: _Document, as_json: bool, format_text: Callable[[Mapping[str, Any]], Iterable[str]]) -> int:
    if as_json:
        print_json(document)
    else:
        _echo(format_text(document))
    return Exit.DONE


def _echo(lines: Iterable[str], *, err: bool = False) -> None:
    for line in lines:
        click.echo(printable(line, _MAX_LINE_CHARS), err=err)
