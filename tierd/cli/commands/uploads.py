"""`tierd copy`, `evict`, `pause`, `resume`, `refetch` and `sweep`: control a running daemon's work on its bucket."""

import time
from collections.abc import Mapping
from typing import Any

import click

from tierd.base.clock import format_timestamp
from tierd.base.text import counted, printable
from tierd.cli.common.control_client import send_request
from tierd.cli.common.options import dry_run_option, json_option, location_options
from tierd.cli.common.output import format_offsets, plain_table, print_document, print_json, print_result, progress_bar
from tierd.cli.common.parameter_types import DurationType
from tierd.config.command_line import CommandLineOptions
from tierd.config.load import load
from tierd.status.text import format_lock, format_reason, format_refused_delete, size


# --- `tierd copy`: makes a running daemon upload closed segments now.
@click.command("copy", epilog="Example: tierd copy --data data --roll --wait")
@location_options
@click.option("--wait", is_flag=True, help="Wait until every segment that can be uploaded is in the bucket.")
@click.option("--timeout", "timeout_ms", metavar="DURATION", type=DurationType(plain_unit="s"),
              help="With --wait: how long to wait, such as 5m. A plain number is seconds.")  # fmt: skip
@click.option("--roll", is_flag=True, help="Also upload active segments; in watch mode, their stable part.")
@dry_run_option
@json_option
def copy(
    options: CommandLineOptions, wait: bool, timeout_ms: int | None, roll: bool, dry_run: bool, as_json: bool
) -> int:
    """Upload all eligible closed segments now.

    Without --wait, the uploads are queued and the command returns. With --wait, the exit code is 0 only if all closed
    segments and all metadata are in the bucket; failed deletes do not affect it. --dry-run neither rolls nor uploads.
    In watch mode, run it on every node: each uploads the partitions that its broker leads.

    In mirror mode, --wait --roll first fetches up to the source's current end.

    Exits with 3 if some segments cannot be uploaded yet; they are listed with the reason.
    """
    if timeout_ms is not None and not wait:
        raise click.UsageError("--timeout requires --wait")
    socket = load(options).control_socket
    with progress_bar("copy") as update_progress:
        reply = send_request(
            socket, "copy", on_progress=update_progress, wait=wait, roll=roll, timeout_ms=timeout_ms, dry_run=dry_run
        )
    label = "would be uploaded" if dry_run else "uploaded" if wait else "queued"
    print_result(label, reply, left_label="not uploaded", as_json=as_json)
    return reply.exit


# --- `tierd evict`: makes a running daemon delete local segments that are in the bucket.
@click.command("evict", epilog="Example: tierd evict --data data --dry-run")
@location_options
@dry_run_option
@json_option
def evict(options: CommandLineOptions, dry_run: bool, as_json: bool) -> int:
    """Remove the local copy of every uploaded segment, regardless of local retention.

    Segments that are not uploaded yet are kept, which is not an error. Exits with 3 if offsets are lost (see
    `tierd gaps list`), and with 5 if the bucket is not claimed.
    """
    socket = load(options).control_socket
    with progress_bar("evict") as update_progress:
        reply = send_request(socket, "evict", on_progress=update_progress, dry_run=dry_run)
    label = "would be evicted" if dry_run else "evicted"
    print_result(label, reply, left_label="not evicted", as_json=as_json)
    return reply.exit


# --- `tierd pause` and `tierd resume`: make a running daemon stop and continue uploading segments.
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


# --- `tierd refetch`: makes a mirror start a new history of a topic that is truncated or incomplete.
@click.command("refetch", epilog="Example: tierd refetch orders --data data --dry-run")
@click.argument("topic")
@location_options
@dry_run_option
@json_option
def refetch(options: CommandLineOptions, topic: str, dry_run: bool, as_json: bool) -> int:
    """Fetch a topic again, after a truncation, a loss in the bucket, an unverified range or missed tombstones.

    The mirror uploads what it has of TOPIC, including the truncated records, and the archive keeps that under the old
    topic id. Then all partitions are fetched again, under a new id. Nothing is deleted from the bucket. Offsets that
    the source no longer has are only in the old history. Offsets that `tierd erase` or retention has removed are
    skipped, unless the source may have reused them.
    """
    reply = send_request(load(options).control_socket, "refetch", topic=topic, dry_run=dry_run)
    print_document(reply.result, as_json, _print_text)
    return reply.exit


def _print_text(result: dict[str, Any]) -> None:
    keys = ("partition", "state", "position", "new_start")
    rows = [[str(row[key]) for key in keys] for row in result["partitions"]]
    for line in plain_table(("partition", "state", "old history ends before", "new history starts at"), rows, (2, 3)):
        click.echo(line)
    for row in result["partitions"]:
        if row["log_start"] > row["new_start"]:
            offsets = format_offsets(row["new_start"], row["log_start"])
            note = (
                f"{result['topic']}-{row['partition']}: the new history includes {offsets}, which may have been reused"
            )
            click.echo(f"note: {note}; if you had erased them, erase them again", err=True)
    action = "would be fetched again" if result["dry_run"] else "is fetched again"
    click.echo(f"{result['topic']} {action}; the archive keeps the old history as {result['topic_id']}")


# --- `tierd sweep`: makes a running daemon delete orphaned objects from the bucket.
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
