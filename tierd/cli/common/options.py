"""Options that several commands share, and the settings that they select."""

import os
from collections.abc import Callable
from dataclasses import fields
from functools import wraps
from pathlib import Path
from typing import Any

import click

from tierd.base.errors import UsageError
from tierd.base.files import path_exists
from tierd.cli.common.control_client import NoStateDirectory
from tierd.cli.common.environment_file import apply_environment_file, find_environment_file
from tierd.cli.common.parameter_types import ChoiceType, IntegerType, ListType, LocalPathType, PathListType, flatten
from tierd.config.command_line import CommandLineOptions
from tierd.config.default_location import with_environment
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
