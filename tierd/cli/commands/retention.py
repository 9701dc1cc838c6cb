"""`tierd retention`: previews which segments retention will delete, when, and why."""

import re
from collections.abc import Iterator, Mapping
from dataclasses import replace
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import click

from tierd.base.clock import format_timestamp
from tierd.base.text import ShellCommand, counted
from tierd.cli.common.control_client import NotRunning, RequestFailed, send_request
from tierd.cli.common.options import has_files, json_option, location_options, require_bucket_url
from tierd.cli.common.output import format_offsets, print_document
from tierd.cli.common.parameter_types import DurationType
from tierd.config.command_line import CommandLineOptions
from tierd.config.load import SettingsError, load
from tierd.config.model import Settings
from tierd.config.modes import describe_mode, find_stored_mode
from tierd.config.state_files import REGISTRY
from tierd.config.topic_definitions import TOTAL_LIMITS
from tierd.config.topic_settings import DAY_MS
from tierd.config.units import show_ms
from tierd.status.text import size


@click.command("retention", epilog="Example: tierd retention --data data --within 7d")
@location_options
@click.option("--remote", metavar="URL", help="Preview this bucket alone; no local state is needed.")
@click.option(
    "--set",
    "sets",
    metavar="KEY=VALUE",
    multiple=True,
    help="Assume a setting, unless a daemon answers; may be repeated.",
)
@click.option("--dry-run", is_flag=True, expose_value=False, help="Has no effect: this command never changes anything.")
@click.option("--topic", "topics", metavar="NAME", multiple=True, help="Show only this topic; may be repeated.")
@click.option("--within", metavar="DURATION", type=DurationType(), default=DAY_MS, help="Look-ahead time. Default: 1d.")
@json_option
def retention(options: CommandLineOptions, topics: tuple[str, ...], within: int, as_json: bool) -> int:
    """Show which segments will be deleted from local disk and from the bucket, when, and under which limit.

    Nothing is changed, and the forecast assumes no new writes. If the daemon is stopped, its files are read. With
    --remote, in archive mode, and for a stopped daemon in watch mode, the command reads only the bucket and applies the
    retention settings of its writer.
    """
    document, *others = [_preview(options, within, topic) for topic in dict.fromkeys(topics) or (None,)]
    for other in others:
        document["partitions"] = [*document["partitions"], *other["partitions"]]
        document["unread"] = list(dict.fromkeys([*document["unread"], *other["unread"]]))
        document["trouble"] = document["trouble"] or other["trouble"]
    print_document(document, as_json, _print_preview)
    return 0


def _preview(options: CommandLineOptions, within_ms: int, topic: str | None) -> dict[str, Any]:
    if options.remote is None:
        return _preview_daemon(_load_limits(options), within_ms, topic)
    with TemporaryDirectory(prefix="tierd-") as empty_state:
        settings = _load_limits(replace(options, data=(), state=Path(empty_state), is_standalone=True))
        return _preview_remote(settings, within_ms, topic)


def _load_limits(options: CommandLineOptions) -> Settings:
    """Fail on a refused limit, because a preview without it would say that nothing expires."""
    settings = load(options)
    if problems := [refusal.problem for refusal in settings.refusals if refusal.problem.path.endswith(TOTAL_LIMITS)]:
        raise SettingsError(problems)
    return settings


def _preview_daemon(settings: Settings, within_ms: int, topic: str | None) -> dict[str, Any]:
    try:
        return dict(send_request(settings.control_socket, "retention", within_ms=within_ms, topic=topic).result)
    except NotRunning:
        if not find_stored_mode(settings).owns_logs:
            return _preview_remote(settings, within_ms, topic)
        if not has_files(settings):
            raise
    except RequestFailed:
        if describe_mode(_read_stored_mode(settings)).writes_bucket:  # only the bucket's writer applies retention
            raise
        return _preview_remote(settings, within_ms, topic) | {"running": True}
    from tierd.daemon.offline.retention import preview_stored_state

    return preview_stored_state(settings, within_ms, topic)


def _read_stored_mode(settings: Settings) -> str | None:
    from tierd.broker.partitions.registry import Registry
    from tierd.daemon.registry_state import stored_mode

    with Registry.open_read_only(settings.state_dir / REGISTRY) as registry:
        return None if registry is None else stored_mode(registry)


def _preview_remote(settings: Settings, within_ms: int, topic: str | None) -> dict[str, Any]:
    from tierd.cli.common.bucket_scan import scan_bucket
    from tierd.daemon.offline.retention import preview_bucket
    from tierd.daemon.remote_binding import with_stored_remote

    settings = with_stored_remote(settings)
    with scan_bucket(settings, require_bucket_url(settings)) as inventory:
        return preview_bucket(settings, inventory, within_ms, topic)


def _print_preview(document: Mapping[str, Any]) -> None:
    now_ms, partitions = document["now_ms"], document["partitions"]
    if document.get("assumed"):
        click.echo(f"note: {document['assumed']}")
    if document["trouble"]:
        click.echo(f"retention is not running: {document['trouble']}")
    for reason in document["unread"]:
        click.echo(f"not included: {reason}", err=True)
    for partition in partitions:
        for line in _format_partition(partition, now_ms):
            click.echo(f"{partition['topic']}-{partition['partition']}: {line}")
    disk, bucket, log = (sum(row[f"{tier}_bytes"] for row in partitions) for tier in ("local", "remote", "log"))
    period = f"within {show_ms(document['within_ms'])}" if document["within_ms"] else "now"
    if not (disk or bucket or log):
        click.echo(f"nothing expires {period}")
        return
    click.echo(
        f"to be deleted {period}: {size(disk)} locally, {size(bucket)} in the bucket; logs shrink by {size(log)}"
    )


def _format_partition(partition: Mapping[str, Any], now_ms: int) -> Iterator[str]:
    for row in partition["rows"]:
        tier = "local disk" if row["tier"] == "local" else "the bucket"
        summary = f"{format_offsets(row['start'], row['stop'])} are deleted from {tier}, {size(row['bytes'])}"
        yield f"{summary}: {row['rule']}, {_format_due(row['at_ms'], now_ms)}"
    if partition["more"]:
        yield f"... and {counted(partition['more'], 'more segment')}"
    if partition["log_start_then"] != partition["log_start"]:
        yield f"the log start offset moves from {partition['log_start']} to {partition['log_start_then']}"
    if partition["future_segments"]:
        summary = f"{counted(partition['future_segments'], 'segment has', 'segments have')} timestamps in the future"
        yield f"{summary}, up to {_format_due(partition['future_ms'], now_ms)}: retention uses the last append time"
    retained = partition["stays"]
    if retained is not None and not retained["copied"] and retained["due_ms"] is not None:
        name = f"{partition['topic']}-{partition['partition']}"
        summary = f"{format_offsets(retained['start'], retained['stop'])} stay on local disk until they are uploaded"
        why = ShellCommand("tierd why", (name,))
        yield f"{summary}; {retained['rule']} is due {_format_due(retained['due_ms'], now_ms)} ({why})"


def _format_due(at_ms: int | None, now_ms: int) -> str:
    if at_ms is None:
        return "when the bucket's owner deletes it"
    if at_ms <= now_ms:
        return "now"
    return re.sub(r":\d\d UTC$", " UTC", format_timestamp(at_ms))
