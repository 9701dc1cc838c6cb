"""`tierd archive`: serves a bucket read-only to Kafka clients, without local logs."""

from dataclasses import replace

import click

from tierd.cli.commands.serve import allowing_retry, load_and_configure_logging, run_until_stopped
from tierd.cli.common.as_of_option import as_of_option
from tierd.cli.common.options import (
    READABLE_PATH,
    advertise_option,
    config_option,
    listen_option,
    pass_options,
    remote_option,
    set_option,
)
from tierd.config.command_line import CommandLineOptions
from tierd.config.model import ARCHIVE


@click.command("archive", epilog="Example: tierd archive --remote s3://my-bucket/logs/ --state state")
@config_option
@remote_option
@as_of_option
@click.option(
    "--state", metavar="DIR", type=READABLE_PATH, help="State directory, for group offsets and the read cache."
)
@listen_option
@advertise_option
@set_option
@pass_options
def archive(options: CommandLineOptions) -> int:
    """Serve a bucket read-only until SIGTERM. It may have been written by tierd or by Kafka with Aiven's plugin.

    The bucket is neither modified nor claimed, so its owner can keep writing to it. Prints `tierd ready on HOST:PORT`
    to stdout when clients can connect. Each time of --as-of needs its own state directory.
    """
    options = replace(options, mode=ARCHIVE)
    with allowing_retry():
        return run_until_stopped(load_and_configure_logging(options), options)
