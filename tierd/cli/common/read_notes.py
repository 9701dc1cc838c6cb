"""The messages and the progress of a read that the commands share."""

import sys
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING

import click

from tierd.base.text import printable
from tierd.query.records.not_covered import NotCovered, NotCoveredKind, summarize_not_covered, summarize_unverified
from tierd.query.records.selection import Selection
from tierd.remote.format.notices import UnverifiedRange

if TYPE_CHECKING:
    from rich.progress import Progress

    from tierd.query.records.reader import RecordReader

_MAX_MESSAGE_CHARS = 2000


def print_message(label: str, message: object) -> None:
    """Print a line to stderr. The message may contain text from the bucket."""
    # A progress bar replaces `sys.stderr` to print above itself, and click's own stream would bypass that.
    click.echo(f"{label}: {printable(str(message), _MAX_MESSAGE_CHARS)}", file=sys.stderr, err=True)


def scan_keys(reader: RecordReader, bars: Progress, label: str) -> None:
    """Prepare *reader* with a progress bar."""
    task = bars.add_task(label, total=reader.total_bytes, detail="scanning keys")
    try:
        reader.prepare(lambda: bars.update(task, completed=reader.done_bytes))
    finally:
        bars.remove_task(task)


def join_not_covered(by_topic: Mapping[str, Sequence[NotCovered]]) -> list[NotCovered]:
    """Return the notes of several reads, except those about an earlier topic that was read too."""
    notes = (note for notes in by_topic.values() for note in notes)
    return [note for note in notes if note.kind is not NotCoveredKind.EARLIER_TOPIC or note.topic not in by_topic]


def print_not_covered(notes: Sequence[NotCovered], selection: Selection | None = None) -> None:
    """Print the notes, then the warnings, and then what makes a read of *selection* fail."""

    def choose_label(kind: NotCoveredKind) -> str:
        if selection is not None and kind.is_failure(selection):
            return "tierd"
        return "WARNING" if kind.is_warning else "note"

    for label in ("note", "WARNING", "tierd"):
        for line in summarize_not_covered([note for note in notes if choose_label(note.kind) == label]):
            print_message(label, line)


def print_unverified(ranges: Sequence[UnverifiedRange]) -> None:
    for line in summarize_unverified(ranges):
        print_message("note", line)
