"""The typed values behind the lines that `cat` prints to its standard error, because it has no JSON document."""

from collections import defaultdict

from simulation.kernel import kernel
from tierd.base.text import printable
from tierd.cli.commands import cat
from tierd.cli.common.read_notes import _MAX_MESSAGE_CHARS

_values = defaultdict(list)
"""By process."""


def install():
    print_message, print_not_covered = cat.print_message, cat.print_not_covered

    def record_message(label, message):
        _values[kernel.task.process].append(message)
        print_message(label, message)

    def record_not_covered(notes, selection):
        _values[kernel.task.process].extend(notes)
        print_not_covered(notes, selection)

    cat.print_message, cat.print_not_covered = record_message, record_not_covered


def list_printed(process, value_type):
    """A value counts only if the user has seen it, in whatever words."""
    values = (value for value in _values[process] if isinstance(value, value_type))
    return [value for value in values if printable(str(value), _MAX_MESSAGE_CHARS) in process.err]
