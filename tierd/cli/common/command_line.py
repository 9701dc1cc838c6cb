"""The running command as the user typed it, for messages that suggest a variant of it."""

import re

import click

from tierd.base.shell_command import Option, ShellCommand, Variable
from tierd.config.file_access import repeat_sudo
from tierd.config.problems import without_credentials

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
