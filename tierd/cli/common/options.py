"""Options that several commands share, and the settings that they select."""

import os
import re
from collections.abc import Callable, Mapping
from dataclasses import fields
from functools import wraps
from pathlib import Path
from typing import Any

import click

from tierd.base.bounded_input import LimitExceeded, read_file
from tierd.base.clock import format_iso
from tierd.base.errors import StartRefused, UsageError
from tierd.base.files import path_exists
from tierd.cli.common.control_client import NoStateDirectory
from tierd.cli.common.parameter_types import (
    ChoiceType,
    IntegerType,
    ListType,
    LocalPathType,
    PathListType,
    TimeType,
    flatten,
)
from tierd.config import bucket
from tierd.config.command_line import CommandLineOptions, with_environment
from tierd.config.input_files import user_name
from tierd.config.model import MODE_NAMES, Settings
from tierd.config.state_files import REGISTRY
from tierd.remote.errors import AccessRefused

PATH = LocalPathType(path_type=Path, readable=False)
"""Readability is checked on open: click would use access(2), which ignores capabilities."""
READABLE_PATH = LocalPathType(path_type=Path)
"""An existing path that cannot be read is a usage error (exit code 2)."""

config_option = click.option(
    "-c",
    "--config",
    metavar="FILE",
    type=PATH,
    help="Configuration file. Without a location: $TIERD_CONFIG or /etc/tierd/tierd.toml.",
)
data_option = click.option(
    "--data",
    metavar="DIR",
    type=PathListType(PATH),
    multiple=True,
    callback=flatten,
    help="Data directory; may be repeated.",
)
state_option = click.option("--state", metavar="DIR", type=PATH, help="State directory. Default: <data>.tierd.")
set_option = click.option("--set", "sets", metavar="KEY=VALUE", multiple=True, help="Set any setting; may be repeated.")
remote_option = click.option("--remote", metavar="URL", help="s3://BUCKET/PREFIX/, az://CONTAINER/PREFIX/ or file:DIR.")
listen_option = click.option("--listen", metavar="HOST:PORT", help="Address for Kafka clients; port 0 picks any.")
advertise_option = click.option("--advertise", metavar="HOST:PORT", help="Address advertised to clients, if different.")
json_option = click.option("--json", "as_json", is_flag=True, help="Print the result as JSON.")
dry_run_option = click.option("--dry-run", is_flag=True, help="Show what would be done, without changing anything.")
yes_option = click.option(
    "-y", "--yes", is_flag=True, help="Do not ask for confirmation, which is impossible without a terminal."
)
topic_option = click.option(
    "--topic",
    "topics",
    metavar="PATTERN",
    type=ListType(),
    multiple=True,
    callback=flatten,
    help="Select matching topics; may be repeated.",
)
consistent_option = click.option(
    "--consistent/--no-consistent",
    default=None,
    help="End all partitions and groups at one point in time, the cut, or else recover everything inexactly. "
    "Default: on for whole topics that mirror or watch mode has archived.",
)
live_only_option = click.option(
    "--live-only/--no-live-only",
    default=None,
    help="Leave out the topics that did not exist at the cut, unless they are named. Default: on with a cut, unless "
    "--include-deleted is given.",
)
include_deleted_option = click.option(
    "--include-deleted", is_flag=True, help="Include deleted topics and records whose objects still exist."
)


def pass_options(command: Callable[..., int]) -> Callable[..., int]:
    """Collect the click parameters that are fields of CommandLineOptions, and pass them as the first argument.

    The environment is added, and so is the default configuration file if the parameters give no location.
    """

    @wraps(command)
    def wrapper(**values: Any) -> int:
        selected = {field.name: values.pop(field.name) for field in fields(CommandLineOptions) if field.name in values}
        options = with_environment(CommandLineOptions(**selected), os.environ)
        if options.config is not None:
            apply_environment_file(options.config)
        try:
            return command(with_environment(options, os.environ), **values)
        except AccessRefused as error:
            if (path := find_environment_file(options.config)) is not None:
                error.args = (f"{error}; credentials are read from {path}, unless the shell or the settings have them",)
            raise

    return wrapper


def location_options(command: Callable[..., int]) -> Callable[..., int]:
    """Add -c, --data and --state, which locate a daemon and its files, and apply `pass_options`."""
    return config_option(data_option(state_option(pass_options(command))))


def daemon_options(command: Callable[..., int]) -> Callable[..., int]:
    """Add every option that sets a setting of the daemon, and apply `pass_options`."""

    @location_options
    @listen_option
    @advertise_option
    @remote_option
    @click.option(
        "--mode",
        type=ChoiceType(MODE_NAMES),
        help="own (default): be the broker. archive: as `tierd archive`. watch: upload the Kafka logs in --data. "
        "mirror: fetch and upload the topics of the cluster at --bootstrap.",
    )
    @click.option(
        "--kafka-config",
        metavar="FILE",
        type=PATH,
        help="Watch mode: the broker's server.properties, for its log directories, node id and address.",
    )
    @click.option(
        "--node-id",
        metavar="N",
        type=IntegerType(0, 2**31 - 1),
        help="Node id; in watch mode, that of the Kafka broker.",
    )
    @click.option("--bootstrap", metavar="HOST:PORT", help="Watch and mirror mode: address of the Kafka cluster.")
    @click.option(
        "--client-config",
        metavar="FILE",
        type=PATH,
        help="Watch and mirror mode: client properties (Java or librdkafka) for TLS and SASL.",
    )
    @set_option
    @wraps(command)
    def wrapper(*arguments: Any, **values: Any) -> int:
        return command(*arguments, **values)

    return wrapper


def has_files(settings: Settings) -> bool:
    """Whether the state directory or a data directory exists. A mistyped path must not be reported as empty."""
    return path_exists(settings.state_dir) or any(path_exists(path) for path in settings.data_dirs)


def require_registry(settings: Settings) -> None:
    """Raise UsageError unless the state directory exists and has a registry."""
    if not path_exists(settings.state_dir):
        raise NoStateDirectory(settings.state_dir)
    if not path_exists(settings.state_dir / REGISTRY):
        raise UsageError(f"{settings.state_dir} is not a state directory: check --data, --state or -c")


def require_bucket_url(settings: Settings) -> str:
    if settings.remote.url is None:
        raise UsageError("no bucket given: pass --remote URL")
    return settings.remote.url


# --- `--as-of`, with which a command reads a versioned bucket as it was. `pass_options` passes it to the settings.
as_of_option = click.option(
    "--as-of",
    "as_of_ms",
    metavar="TIME",
    type=TimeType(),
    help="Read a versioned S3 bucket as it was at TIME, before objects were deleted or overwritten.",
)


def print_as_of_note(settings: Settings) -> None:
    """Give the context of the messages that follow. They come from readers, which do not know of the option."""
    if settings.as_of_ms is not None:
        click.echo(
            "note: the output, with any deadlines and the archive's end, describes the bucket as it was; "
            f"add --as-of {format_iso(settings.as_of_ms)} to any command that it suggests",
            err=True,
        )


# --- Finds the bucket of a command that only reads it.
def add_stored_remote(settings: Settings) -> Settings:
    """Like `with_stored_remote`, but a bucket that is given by URL can be read even if the registry is unreadable."""
    from tierd.daemon.remote_binding import with_stored_remote

    try:
        return with_stored_remote(settings)
    except StartRefused, OSError:
        if settings.remote.url is None:
            raise
        return settings


# --- Gives a command the service's credentials, from the file that the systemd unit names in EnvironmentFile=.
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
        *(names for names in (_AWS_CREDENTIALS, bucket.CREDENTIAL_VARIABLES) if any(map(environ.get, names)))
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
