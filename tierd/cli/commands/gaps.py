"""`tierd gaps`: lists offset ranges that are missing from the bucket, accepts their loss, and acknowledges notices."""

import getpass
import os
import socket
from datetime import UTC, datetime
from typing import Any

import click

from tierd.base.text import printable
from tierd.cli.common.control_client import Reply, send_request
from tierd.cli.common.options import dry_run_option, json_option, location_options
from tierd.cli.common.output import format_offsets, print_json
from tierd.cli.common.parameter_types import OffsetRangeType, TopicOrPartitionType
from tierd.config.command_line import CommandLineOptions
from tierd.config.load import load
from tierd.remote.format.views import GapHolder, HoldState, describe_holders


@click.group("gaps", epilog="Example: tierd gaps list --data data")
def gaps() -> None:
    """List offset ranges that are missing from the bucket, and resolve their reports."""


@gaps.command("list", epilog="Example: tierd gaps list --data data")
@location_options
@json_option
def list_(options: CommandLineOptions, as_json: bool) -> int:
    """List the missing offset ranges, including those already accepted."""
    reply = send_request(load(options).control_socket, "gaps")
    _print_gaps(reply, as_json=as_json)
    if not reply.result and not as_json:
        click.echo("no known gaps; `tierd verify --heal` looks for missing segments in the bucket", err=True)
    return reply.exit


@gaps.command("accept", epilog="Example: tierd gaps accept orders-0 --data data --why 'deleted by mistake'")
@click.argument("partition", metavar="TOPIC[-PARTITION]", type=TopicOrPartitionType())
@location_options
@click.option("--offsets", metavar="FIRST-LAST", type=OffsetRangeType(), help="Accept only this range. Default: all.")
@click.option("--why", metavar="TEXT", required=True, help="Reason for the loss; stored in the bucket.")
@click.option("--who", metavar="NAME", help="Who accepts the loss. Default: USER@HOST.")
@dry_run_option
@json_option
def accept(
    options: CommandLineOptions,
    partition: tuple[str, tuple[str, int] | None],
    offsets: tuple[int, int] | None,
    why: str,
    who: str | None,
    dry_run: bool,
    as_json: bool,
) -> int:
    """Permanently give up the records of a gap.

    This cannot be undone: objects that are put back later are not used. `tierd verify` then passes, and consumers skip
    the offsets instead of waiting.

    TOPIC selects all partitions, including those of deleted topics of that name. `logs-7` is partition 7 of `logs` if
    that exists, and otherwise the topic `logs-7`.

    Offsets that are still on local disk or in the write-ahead log cannot be accepted, because tierd uploads them again.
    The remaining objects of the affected segments stay in the bucket. In watch mode, check with --dry-run that no other
    node holds the offsets.
    """
    if not why.strip():
        raise click.UsageError("--why must not be empty")
    name, parsed = partition
    if offsets and parsed is None:
        raise click.UsageError(f"--offsets needs TOPIC-PARTITION, such as {name}-0")
    reply = send_request(
        load(options).control_socket,
        "accept_gap",
        topic=name if parsed is None else parsed[0],
        partition=None if parsed is None else parsed[1],
        name=None if parsed is None or offsets else name,
        start=offsets[0] if offsets else None,
        stop=offsets[1] if offsets else None,
        why=why,
        who=who or _user_at_host(),
        dry_run=dry_run,
    )
    _print_gaps(reply, as_json=as_json, label="would be accepted" if dry_run else "accepted")
    return reply.exit


@gaps.command("acknowledge", epilog="Example: tierd gaps acknowledge orders --data data --why 'replayed'")
@click.argument("topic")
@location_options
@click.option("--why", metavar="TEXT", required=True, help="What was done about it; stored in the bucket.")
@click.option("--who", metavar="NAME", help="Who acknowledges it. Default: USER@HOST.")
@dry_run_option
@json_option
def acknowledge(
    options: CommandLineOptions, topic: str, why: str, who: str | None, dry_run: bool, as_json: bool
) -> int:
    """End a report, without giving up any records.

    `tierd status` stops reporting the unverified ranges, the displaced records and the reused offsets of TOPIC. Unlike
    `tierd gaps accept`, this gives up nothing: the records stay in the archive, and `verify` and reads keep showing
    unverified ranges.

    TOPIC may have been deleted. The name under which displaced records are kept selects only those. In watch mode, run
    it on any node; the others follow within remote.refresh.interval.ms.
    """
    if not why.strip():
        raise click.UsageError("--why must not be empty")
    socket_path = load(options).control_socket
    reply = send_request(socket_path, "acknowledge", topic=topic, why=why, who=who or _user_at_host(), dry_run=dry_run)
    if as_json:
        print_json(reply.result)
        return reply.exit
    label = "would be acknowledged" if dry_run else "acknowledged"
    for row in reply.result:
        detail = row.get("detail") or f"{format_offsets(row['start'], row['stop'])}, kept as {row['kept_as']}"
        click.echo(printable(f"{row['topic']}-{row['partition']} (topic id {row['topic_id']}): {label}: {detail}"))
    return reply.exit


@gaps.command("vouch", epilog="Example: tierd gaps vouch orders")
@click.argument("topic")
@location_options
@dry_run_option
@json_option
def vouch(options: CommandLineOptions, topic: str, dry_run: bool, as_json: bool) -> int:
    """Upload the stranded pins of TOPIC, although the cluster has not confirmed their records.

    For watch mode: run it on the node whose `tierd status` reports them. Records that contradict the archive are kept
    as a displaced topic, so nothing is overwritten.
    """
    reply = send_request(load(options).control_socket, "vouch", topic=topic, dry_run=dry_run)
    if as_json:
        print_json(reply.result)
        return reply.exit
    label = "would be uploaded" if dry_run else "uploaded"
    for row in reply.result:
        offsets = format_offsets(row["start"], row["stop"])
        click.echo(printable(f"{row['topic']}-{row['partition']}: {offsets}: {label} from {row['pin_folder']}"))
    click.echo(
        f"Records that contradict the archive are kept as a topic named {printable(topic)}.displaced-ID. "
        "`tierd status` then reports it within a minute, with the remaining steps."
    )
    return reply.exit


def _user_at_host() -> str:
    try:
        user = getpass.getuser()
    except KeyError, OSError:  # a uid without a passwd entry, as in a container
        user = f"uid {os.getuid()}"
    return f"{user}@{socket.gethostname()}"


def _print_gaps(reply: Reply, *, as_json: bool, label: str = "accepted") -> None:
    """Print rows with the fields of `GapRow`. `stop` is exclusive."""
    if as_json:
        print_json(reply.result)
        return
    for row in reply.result:
        why = printable(row["why"])
        detail = f"{label} by {printable(row['who'])}{_accepted_at(row)}: {why}" if row["accepted"] else why
        if row.get("purged_by"):
            detail = f"no loss: {why}"
        elif holders := [GapHolder(**{**held, "state": HoldState(held["state"])}) for held in row.get("held_by", ())]:
            status = f"{detail}; consumers may skip them, although" if row["accepted"] else "not in the bucket yet:"
            detail = f"{status} {describe_holders(row['start'], row['stop'], holders)}"
        click.echo(f"{row['topic']}-{row['partition']}: {format_offsets(row['start'], row['stop'])}: {detail}")


def _accepted_at(row: dict[str, Any]) -> str:
    ms = row["accepted_ms"]
    try:
        return "" if ms is None else datetime.fromtimestamp(ms / 1000, UTC).strftime(", %Y-%m-%d %H:%M UTC")
    except OverflowError, ValueError, OSError:
        return ""
