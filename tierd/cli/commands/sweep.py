"""`tierd sweep`: makes a running daemon delete orphaned objects from the bucket."""

from collections.abc import Mapping
from typing import Any

import click

from tierd.base.clock import format_timestamp
from tierd.base.text import counted, printable
from tierd.cli.common.control_client import send_request
from tierd.cli.common.options import dry_run_option, json_option, location_options
from tierd.cli.common.output import print_json, progress_bar
from tierd.config.command_line import CommandLineOptions
from tierd.config.load import load
from tierd.status.text import format_lock, format_reason, format_refused_delete, size

_MAX_KEY_CHARS = 1024


@click.command("sweep", epilog="Example: tierd sweep --data data --dry-run")
@location_options
@click.option(
    "--purge-versions",
    is_flag=True,
    help="In a versioned bucket, also delete the old versions of objects that tierd has replaced or deleted.",
)
@dry_run_option
@json_option
def sweep(options: CommandLineOptions, purge_versions: bool, dry_run: bool, as_json: bool) -> int:
    """Delete orphaned objects: uncommitted segments, abandoned multipart uploads, and the remains of deleted topics.

    Only recognized objects that are at least a day old are deleted; the others are listed. Deletes that the bucket
    refused earlier are retried immediately. The daemon also sweeps once a day.

    The daemon completes the sweep even if this command is interrupted, and a repeated command joins it. After a restart
    of the daemon or an error of the bucket, a command that is repeated within a day continues where it stopped.

    Exits with 1 if the bucket refuses a delete, and with 5 if the bucket is not claimed.
    """
    socket = load(options).control_socket
    with progress_bar("sweep", shows_bytes=False) as update_progress:
        reply = send_request(socket, "sweep", on_progress=update_progress, dry_run=dry_run, purge=purge_versions)
    if as_json:
        print_json(reply.result)
    else:
        _print_report(reply.result, dry_run=dry_run, purge=purge_versions)
    return reply.exit


def _print_report(result: Mapping[str, Any], *, dry_run: bool, purge: bool) -> None:
    for row in result["leftovers"]:
        is_kept_version = row["kind"] == "old version" and not row["deleted"] and not row["refused"]
        summary = f"{'kept ' if is_kept_version else ''}{row['kind']}: {row['keys'][0]}"
        more = f" and {len(row['keys']) - 1} more" if len(row["keys"]) > 1 else ""
        refused = f"; the bucket refuses to delete it: {row['refused']}" if row["refused"] else ""
        lock = format_lock(row["until_ms"]) if refused else ""
        click.echo(f"{summary}{more}, {size(row['bytes'])}: {row['why']}{refused}{lock}")
    hidden = result["found"] - len(result["leftovers"])
    if hidden:
        click.echo(f"... and {hidden} more")
    label = "would be deleted" if dry_run else "deleted"
    click.echo(f"{label}: {result['deleted']} of {counted(result['found'], 'leftover')}, {size(result['bytes'])}")
    if result["unexplained"]:
        click.echo(f"kept {counted(result['unexplained'], 'unexplained leftover')} for you to review", err=True)
    if result["kept_version_bytes"]:
        _print_kept_versions(result)
    if result["versions"] and not purge:
        summary = f"{counted(result['versions'], 'noncurrent version')}, {size(result['version_bytes'])}"
        click.echo(f"the bucket holds {summary}: delete them with --purge-versions")
    for reason in () if purge else result["not_checked"]:  # a purge has it in `detail`
        click.echo(f"not checked: {reason}", err=True)
    if purge and result["versions"] is None and not result["detail"]:
        click.echo(
            "no old version was deleted: the bucket is not in S3, is not versioned, or denies reading that setting"
        )
    for refusal in result["delete_refused"]:
        click.echo(format_refused_delete(refusal), err=True)
    if result["detail"]:
        click.echo(format_reason(result["outcome"], result["detail"]), err=True)


def _print_kept_versions(result: Mapping[str, Any]) -> None:
    click.echo(f"kept {size(result['kept_version_bytes'])} of old versions")
    for damage in result["damage"]:
        click.echo(
            f"damage at {format_timestamp(damage['first_ms'])}: {counted(damage['changes'], 'change')} that tierd "
            f"cannot prove to be its own; first, {printable(damage['key'], _MAX_KEY_CHARS)} was {damage['why']}"
        )
    if result["damage"]:
        click.echo("--as-of reads the archive as it was just before; a lifecycle rule can expire these versions")
