"""`tierd refetch`: makes a mirror start a new history of a topic that is truncated or incomplete."""

from typing import Any

import click

from tierd.cli.common.control_client import send_request
from tierd.cli.common.options import dry_run_option, json_option, location_options
from tierd.cli.common.output import format_offsets, plain_table, print_document
from tierd.config.command_line import CommandLineOptions
from tierd.config.load import load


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
