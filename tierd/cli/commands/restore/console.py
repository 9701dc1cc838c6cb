"""Prints the warnings and the progress of a restore to standard error."""

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import asdict

import click

from tierd.archive.records.not_covered import NotCovered
from tierd.cli.common.output import progress_bar
from tierd.cli.common.read_notes import print_not_covered, print_unverified
from tierd.remote.status.unverified import UnverifiedRange
from tierd.tools.restore.restorer import RestoreProgress


class ConsoleListener:
    """The command's `RestoreListener`."""

    def warn(self, line: str) -> None:
        click.echo(line, err=True)

    def report_not_covered(self, notes: Sequence[NotCovered]) -> None:
        print_not_covered(notes)

    def report_unverified(self, ranges: Sequence[UnverifiedRange]) -> None:
        print_unverified(ranges)

    @contextmanager
    def show_progress(self) -> Iterator[Callable[[RestoreProgress], None]]:
        with progress_bar("restore") as update:
            yield lambda progress: update(asdict(progress) | {"bytes": progress.bytes or None})
