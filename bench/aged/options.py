"""The options that the commands of this package share."""

from collections.abc import Callable
from pathlib import Path

import click

from bench.aged.archive import MAX_PARTITIONS
from bench.aged.generate import DEFAULT_CACHE
from bench.archive.proxy import CLOUD


def archive_options(command: Callable[..., None]) -> Callable[..., None]:
    directory = click.Path(file_okay=False, path_type=Path)
    for option in (
        click.option("--archives", default=DEFAULT_CACHE, type=directory, help="Where generated archives are kept."),
        click.option("--latency-ms", default=CLOUD.latency_ms, type=float, help="Delay of each request."),
        click.option("--totals/--no-totals", default=True, help="Release 0.2.0 wrote page references without totals."),
        click.option("--segments", default=1_000_000, type=click.IntRange(1), help="Of all partitions together."),
        click.option("--partitions", default=100, type=click.IntRange(1, MAX_PARTITIONS)),
    ):
        command = option(command)
    return command
