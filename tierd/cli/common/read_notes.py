"""The messages about a read that the commands share."""

import sys
from collections.abc import Mapping, Sequence

import click

from tierd.archive.records.not_covered import NotCovered, NotCoveredKind, summarize_not_covered
from tierd.archive.records.unverified import summarize_unverified
from tierd.remote.status.failures import printable
from tierd.remote.status.unverified import UnverifiedRange

_MAX_MESSAGE_CHARS = 2000


def print_message(label: str, message: object) -> None:
    """Print a line to stderr. The message may contain text from the bucket."""
    # A progress bar replaces `sys.stderr` to print above itself, and click's own stream would bypass that.
    click.echo(f"{label}: {printable(str(message), _MAX_MESSAGE_CHARS)}", file=sys.stderr, err=True)


def join_not_covered(by_topic: Mapping[str, Sequence[NotCovered]]) -> list[NotCovered]:
    """Return the notes of several reads, except those about an earlier topic that was read too."""
    notes = (note for notes in by_topic.values() for note in notes)
    return [note for note in notes if note.kind is not NotCoveredKind.EARLIER_TOPIC or note.topic not in by_topic]


def print_not_covered(notes: Sequence[NotCovered]) -> None:
    for line in summarize_not_covered([note for note in notes if note.kind is not NotCoveredKind.COMPACTED_START]):
        print_message("note", line)
    for line in summarize_not_covered([note for note in notes if note.kind is NotCoveredKind.COMPACTED_START]):
        print_message("WARNING", line)


def print_unverified(ranges: Sequence[UnverifiedRange]) -> None:
    for line in summarize_unverified(ranges):
        print_message("note", line)
