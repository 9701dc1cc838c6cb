"""`tierd copy`: makes a running daemon upload closed segments now."""

import click

from tierd.cli.common.control_client import send_request
from tierd.cli.common.options import dry_run_option, json_option, location_options
from tierd.cli.common.output import print_result, progress_bar
from tierd.cli.common.parameter_types import DurationType
from tierd.config.command_line import CommandLineOptions
from tierd.config.load import load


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

    --roll also uploads segments that wait for compaction. The bucket then keeps their superseded records.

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
