"""`tierd resume`: makes a running daemon continue uploading after `tierd pause`."""

import click

from tierd.cli.client import send_request
from tierd.cli.places import dry_run_option, json_option, location_options
from tierd.cli.screen import print_json, size
from tierd.config.load import CommandLineOptions, load


@click.command("resume", epilog="Example: tierd resume --data data")
@location_options
@dry_run_option
@json_option
def resume(options: CommandLineOptions, dry_run: bool, as_json: bool) -> int:
    """Resume copying to the bucket, oldest segments first."""
    socket = load(options).control_socket
    reply = send_request(socket, "resume", dry_run=dry_run)
    result = reply.result
    if as_json:
        print_json(result)
    else:
        label = ("would be resumed" if dry_run else "resumed") if result["changed"] else "copying was not paused"
        click.echo(f"{label}: {result['segments']} closed segments to be copied, {size(result['bytes'])}")
    return reply.exit
