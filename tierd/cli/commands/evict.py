"""`tierd evict`: makes a running daemon delete local segments that are in the bucket."""

import click

from tierd.cli.common.control_client import send_request
from tierd.cli.common.options import dry_run_option, json_option, location_options
from tierd.cli.common.output import print_result, progress_bar
from tierd.config.command_line import CommandLineOptions
from tierd.config.load import load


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
