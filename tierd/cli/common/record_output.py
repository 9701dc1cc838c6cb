"""What `tierd cat` and `tierd export` share: the option --encoding, and messages about the read."""

import click

from tierd.remote.status.failures import printable
from tierd.tiering.exporting.line_formats import Encoding

_MAX_MESSAGE_CHARS = 2000

encoding_option = click.option(
    "--encoding",
    type=click.Choice([encoding.value for encoding in Encoding]),
    default=Encoding.UTF8.value,
    callback=lambda _context, _option, value: Encoding(value),
    help="How keys and values are written; utf8 marks bytes that are not UTF-8. Default: utf8.",
)


def print_message(label: str, message: object) -> None:
    """Print a line to stderr. The message may contain text from the bucket."""
    click.echo(f"{label}: {printable(str(message), _MAX_MESSAGE_CHARS)}", err=True)
