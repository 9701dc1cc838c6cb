"""Builds the text of messages, and the commands that they print for an operator. No I/O."""

import shlex
from collections.abc import Container, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import PurePath

# --- Text helpers for messages and settings.
_MAX_INT64_DIGITS = 19


def counted(count: int, singular: str, plural: str | None = None) -> str:
    """Return the count and its noun: `1 segment`, `2 segments`. *plural* defaults to *singular* plus "s".

    Both forms may be phrases, so that a verb agrees: `counted(n, "segment is", "segments are")`.
    """
    return f"{count} {singular if count == 1 else plural or singular + 's'}"


def list_some(names: Sequence[str], limit: int = 5) -> str:
    """Return the first *limit* names, and the number of the others: `a, b and 3 more`."""
    return ", ".join(names[:limit]) + (f" and {len(names) - limit} more" if names[limit:] else "")


def printable(text: str, max_chars: int = 1_000) -> str:
    """Escape the control characters of *text* and limit its length."""
    escaped = "".join(char if char.isprintable() else repr(char)[1:-1] for char in text[:max_chars])
    return escaped if len(text) <= max_chars else f"{escaped}..."


def parse_unsigned(text: str | None) -> int | None:
    """Return the value of a Kafka setting of type long. Return None if it is missing, negative or not a number."""
    if text is None or not text.isdecimal() or len(text) > _MAX_INT64_DIGITS:
        return None
    return int(text)


# --- Builds the commands that tierd prints for an operator to run. No I/O.
# Build every printed command with `ShellCommand`, so that it runs as it is printed, whatever its names and paths are.
# `tierd/cli/common/command_line.py` provides the running command, from which others take their connection options.
@dataclass(frozen=True, slots=True)
class Variable:
    """A word with a value that is secret or unknown. The shell refuses the command until the variable is set."""

    name: str
    prefix: str = ""
    suffix: str = ""


Word = str | PurePath | Variable
Option = tuple[str] | tuple[str, Word]
"""A flag, or an option and its value."""
OptionChanges = Mapping[str, Word | Sequence[Word] | bool | None]
"""By option: its value, its values if it is repeated, True for a flag, and False or None to omit it."""


@dataclass(frozen=True, slots=True)
class ShellCommand:
    """A command that tierd prints for an operator to run. `str` returns the command, quoted for a shell."""

    program: str
    """With its subcommands, such as `tierd topics alter`. It is not quoted."""
    arguments: tuple[Word, ...] = ()
    options: tuple[Option, ...] = ()

    def with_options(self, changes: OptionChanges) -> ShellCommand:
        """Return the command with the options in *changes* replaced. They follow the others."""
        kept = [option for option in self.options if option[0] not in changes]
        added = [option for name, value in changes.items() for option in _expand_option(name, value)]
        return replace(self, options=(*kept, *added))

    def with_options_of(self, other: ShellCommand, names: Container[str]) -> ShellCommand:
        """Return the command with those options of *other* that are in *names*."""
        carried = [option for option in other.options if option[0] in names]
        return replace(self, options=(*self.options, *carried))

    def __str__(self) -> str:
        """An argument such as the topic `-dash` would be read as an option, so all arguments then follow `--`."""
        arguments = [quote(word) for word in self.arguments]
        options = [quote(word) for option in self.options for word in option]
        if any(map(_may_be_option, self.arguments)):
            return " ".join([self.program, *options, "--", *arguments])
        return " ".join([self.program, *arguments, *options])

    def format_for_each(self, name: str, values: Iterable[str]) -> str:
        """Return a loop that runs the command with each of *values* in the variable *name*."""
        return f"for {name} in {' '.join(map(quote, values))}; do {self}; done"


def format_topic_command(subcommand: str, topic: str, options: OptionChanges | None = None) -> str:
    """Return `tierd SUBCOMMAND TOPIC` in backquotes, for a sentence."""
    return f"`{ShellCommand(f'tierd {subcommand}', (topic,)).with_options(options or {})}`"


def quote(word: Word) -> str:
    """Control characters and bytes that are not UTF-8 are written as escapes, which bash and zsh read back."""
    if isinstance(word, Variable):
        prefix = word.prefix and quote(word.prefix)
        suffix = word.suffix and quote(word.suffix)
        return f'{prefix}"${{{word.name}:?}}"{suffix}'
    text = str(word)
    if text.isprintable():
        return shlex.quote(text)
    return "$'" + "".join(f"\\x{byte:02x}" for byte in text.encode(errors="surrogateescape")) + "'"


def _expand_option(name: str, value: Word | Sequence[Word] | bool | None) -> list[Option]:
    if value is None or isinstance(value, bool):
        return [(name,)] if value else []
    if isinstance(value, str | PurePath | Variable):
        return [(name, value)]
    return [(name, word) for word in value]


def _may_be_option(word: Word) -> bool:
    return isinstance(word, Variable) or str(word).startswith("-")
