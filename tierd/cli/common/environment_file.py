"""Gives a command the service's credentials, from the file that the systemd unit names in EnvironmentFile=."""

import os
import re
from collections.abc import Mapping
from pathlib import Path

import click

from tierd.base.bounded_input import LimitExceeded, read_file
from tierd.config import azure
from tierd.config.file_access import user_name

MAX_BYTES = 1024 * 1024
_ASSIGNMENT = re.compile(
    r"""^[ \t]*(?:[#;].*|(\w+)[ \t]*=[ \t]*(?:'([^']*)'|"((?:[^"\\]|\\[\s\S])*)"|((?:[^\\\n]|\\[\s\S])*)))""",
    re.MULTILINE | re.ASCII,
)
_EXPORT = re.compile(r"[ \t]*export[ \t]+(\w{1,100})=", re.ASCII)
_MAX_REPORTED_LINES = 10
_APPLIED = re.compile(r"(AWS|AZURE)_\w+|REQUESTS_CA_BUNDLE|TIERD_(?!CONFIG$)\w+|(?i:(https?|no)_proxy)")
_AWS_CREDENTIALS = frozenset(
    {"AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY", "AWS_SESSION_TOKEN"}
    | {"AWS_PROFILE", "AWS_DEFAULT_PROFILE", "AWS_WEB_IDENTITY_TOKEN_FILE"}
)


def environment_file_of(config: Path) -> Path:
    """Return the path of the environment file that belongs to a configuration file: tierd.env for tierd.toml."""
    return config.with_suffix(".env")


def find_environment_file(config: Path | None) -> Path | None:
    """Return the environment file that commands read with *config*, if it exists."""
    if config is None or config.suffix != ".toml":
        return None
    return path if os.path.exists(path := environment_file_of(config)) else None


def parse_environment_file(text: str) -> dict[str, str]:
    """Parse assignments as systemd does. Other lines are skipped."""
    variables = {}
    for name, single_quoted, double_quoted, bare in _ASSIGNMENT.findall(text):
        if name:
            variables[name] = (
                single_quoted
                + re.sub(r'\\(?:\n|(["\\`$]))', r"\1", double_quoted)
                + re.sub(r"\\(?:\n|(.))", r"\1", bare.rstrip())
            )
    return variables


def select_variables(variables: Mapping[str, str], environ: Mapping[str, str]) -> dict[str, str]:
    """Return the variables to add to *environ*. Its own take precedence, and two sets of credentials are not mixed."""
    kept = set(environ).union(
        *(names for names in (_AWS_CREDENTIALS, azure.CREDENTIAL_VARIABLES) if any(map(environ.get, names)))
    )
    return {
        name: value
        for name, value in variables.items()
        if _APPLIED.fullmatch(name) and name not in kept and "\0" not in value
    }


def apply_environment_file(config: Path) -> None:
    """Add the variables of *config*'s environment file, if there is one, to this process until the command ends."""
    if (path := find_environment_file(config)) is None:
        return
    added = select_variables(read_environment_file(path), os.environ)
    os.environ.update(added)
    click.get_current_context().call_on_close(lambda: [os.environ.pop(name, None) for name in added])


def read_environment_file(path: Path) -> dict[str, str]:
    """Return the variables that the file assigns. One that cannot be read or trusted has none."""
    return parse_environment_file(_read(path))


def find_ignored_lines(path: Path) -> list[str]:
    """Return a warning for each of the first lines that start with `export`. No warning contains a value."""
    unassigned = _ASSIGNMENT.sub(lambda match: "\n" * match[0].count("\n"), _read(path, quiet=True))
    return [
        f"{path}, line {number}: {match[1]} is ignored, as it is by systemd: remove `export`"
        for number, line in enumerate(unassigned.split("\n"), 1)
        if (match := _EXPORT.match(line))
    ][:_MAX_REPORTED_LINES]


def _read(path: Path, *, quiet: bool = False) -> str:
    try:
        owner = path.stat().st_uid
    except OSError:
        return ""
    try:
        if owner in (0, os.geteuid()):  # AWS variables can name a program to run, so the file must be trusted
            return read_file(path, MAX_BYTES).decode("utf-8-sig", "surrogateescape")
        reason = f"it belongs to user {user_name(owner)}, not to root or this user"
    except LimitExceeded as error:
        reason = error.reason
    except OSError as error:
        reason = str(error.strerror)
    if not quiet and ("INVOCATION_ID" not in os.environ or os.isatty(2)):  # systemd has read the file for a service
        click.echo(f"warning: ignoring {path}: {reason}", err=True)
    return ""
