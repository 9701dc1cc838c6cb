"""The running command as the user typed it, and the variants of it that tierd suggests."""

import re
from collections.abc import Container, Iterator
from contextlib import contextmanager
from pathlib import Path

import click

from tierd.base.errors import WrongStartOptions
from tierd.base.text import Option, ShellCommand, Variable
from tierd.config.input_files import repeat_sudo
from tierd.config.problems import without_credentials

# --- The running command as the user typed it, for messages that suggest a variant of it.
BUCKET_OPTIONS = ("-c", "--config", "--remote", "--set")
LOCATION_OPTIONS = (*BUCKET_OPTIONS, "--data", "--state")
"""They locate a daemon or its bucket."""
_URL_OPTIONS = ("--schema-registry", "--set", "-X")


def parse_running_command() -> ShellCommand:
    """A value that may be secret becomes a shell variable."""
    context = click.get_current_context()
    known = (option for option in context.command.params if isinstance(option, click.Option))
    with_value = {spelling for option in known if not option.is_flag for spelling in option.opts}
    arguments: list[str] = []
    options: list[Option] = []
    words = iter(context.obj[1:])
    for word in words:
        name, _, value = word.partition("=")
        if word == "--":
            arguments += words
        elif word in with_value:
            options.append(_hide_secret(word, next(words)))
        elif word[:2] in with_value:
            options.append(_hide_secret(word[:2], word[2:]))
        elif name in with_value:
            options.append(_hide_secret(name, value))
        elif word.startswith("-") and word != "-":
            options.append((word,))
        else:
            arguments.append(word)
    return ShellCommand(f"{repeat_sudo()}tierd {context.command.name}", tuple(arguments), tuple(options))


def build_location_command(name: str) -> ShellCommand:
    """Return the command *name* with those options of the running one that locate the bucket."""
    return ShellCommand(f"{repeat_sudo()}tierd {name}").with_options_of(parse_running_command(), LOCATION_OPTIONS)


def _hide_secret(option: str, value: str) -> Option:
    """Replace a URL that has credentials with a shell variable.

    `--set` and `-X` refuse secrets, but not one that is part of a URL.
    """
    if option not in _URL_OPTIONS or without_credentials(value) == value:
        return option, value
    setting = "" if option == "--schema-registry" else value.partition("=")[0]
    variable = re.sub(r"\W", "_", setting or option.lstrip("-"), flags=re.ASCII).upper()
    return option, Variable(variable, prefix=setting and f"{setting}=")


# --- Completes the `tierd serve` command that a refused startup advises, with the options of the refused one.
_ONE_TIME_OPTIONS = ("--lost", "--recover", "--take-over", "--apply-retention", "--no-consistent")
_URL = re.compile(r"https?://.*")


@contextmanager
def completing_serve_command(context: click.Context) -> Iterator[None]:
    """The result has no secret, because the settings refuse those on a command line."""
    try:
        yield
    except WrongStartOptions as error:
        error.args = (error.describe(_list_kept_words(context, error), prefix=repeat_sudo()),)
        raise


def list_lasting_options(context: click.Context) -> tuple[str, ...]:
    """Return the words for a later startup. `--promote` stays, because the others may be those of the mirror."""
    return tuple(_list_words(context, _ONE_TIME_OPTIONS))


def _list_kept_words(context: click.Context, error: WrongStartOptions) -> Iterator[str]:
    removed = set(error.remove)
    if "--recover" in error.add:
        removed.add("--lost")
    if {"--recover", "--promote"}.isdisjoint([*error.add, *_list_words(context, removed)]):
        removed |= {"--apply-retention", "--no-consistent"}
    return _list_words(context, removed, error.add)


def _list_words(context: click.Context, removed: Container[str], added: Container[str] = ()) -> Iterator[str]:
    for option in context.command.params:
        name = max(option.opts, key=len)
        given = context.params.get(option.name or "")
        is_replaced = name in added and not option.multiple
        if given is None or given is False or is_replaced or name in removed:
            continue
        for value in given if option.multiple else [given]:
            yield name
            if value is not True:
                yield _format_value(value)


def _format_value(value: object) -> str:
    if isinstance(value, Path):
        return str(value.absolute())
    return _URL.sub(lambda url: without_credentials(url[0]), str(value))
