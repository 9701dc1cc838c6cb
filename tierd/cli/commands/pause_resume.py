"""`tierd pause` and `tierd resume`: make a running daemon stop and continue uploading segments."""

import time
from collections.abc import Mapping
from typing import Any

import click

from tierd.base.text import counted
from tierd.cli.common.control_client import send_request
from tierd.cli.common.options import dry_run_option, json_option, location_options
from tierd.cli.common.output import print_json
from tierd.config.command_line import CommandLineOptions
from tierd.config.load import load
from tierd.status.text import size


@click.command("pause", epilog="Example: tierd pause --data data --why 'network maintenance'")
@location_options
@click.option("--why", default="", metavar="TEXT", help="Reason, shown by `tierd status` during the pause.")
@dry_run_option
@json_option
def pause(options: CommandLineOptions, why: str, dry_run: bool, as_json: bool) -> int:
    """Pause uploads until `tierd resume`. The pause survives restarts.

    Uploads in progress are cancelled and start over after the pause. The write-ahead log stops too, and with it own
    mode's backup of group offsets. Remote reads, retention, eviction and other metadata updates continue. Producers can
    write as long as there is free disk space, except with acks=all to topics with tierd.acks.durability=bucket.
    """
    socket = load(options).control_socket
    reply = send_request(socket, "pause", why=why, since_ms=time.time_ns() // 1_000_000, dry_run=dry_run)
    if as_json:
        print_json(reply.result)
    else:
        click.echo(_format_result(reply.result, dry_run=dry_run))
        if why and not reply.result["changed"] and why != (current := reply.result["why"]):
            click.echo(f"the pause keeps its reason ({current!r}); to change it, resume and pause again", err=True)
    if topics := reply.result["bucket_topics"]:
        effect = "topics with tierd.acks.durability=bucket reject writes with acks=all until `tierd resume`"
        click.echo(f"warning: {effect}: {', '.join(topics)}", err=True)
    return reply.exit


def _format_result(result: Mapping[str, Any], *, dry_run: bool) -> str:
    label = ("would be paused" if dry_run else "paused") if result["changed"] else "already paused"
    active = f", {counted(result['under_way'], 'upload')} in progress" if result["under_way"] else ""
    return f"{label}: {_format_backlog(result)}{active}"


def _format_backlog(result: Mapping[str, Any]) -> str:
    return f"{counted(result['segments'], 'closed segment')} to be uploaded, {size(result['bytes'])}"


@click.command("resume", epilog="Example: tierd resume --data data")
@location_options
@dry_run_option
@json_option
def resume(options: CommandLineOptions, dry_run: bool, as_json: bool) -> int:
    """Resume uploads, oldest segments first."""
    socket = load(options).control_socket
    reply = send_request(socket, "resume", dry_run=dry_run)
    result = reply.result
    if as_json:
        print_json(result)
    else:
        label = ("would be resumed" if dry_run else "resumed") if result["changed"] else "uploads were not paused"
        click.echo(f"{label}: {_format_backlog(result)}")
    return reply.exit
