"""Selects the configuration file of a command that is given no location, and attaches the process environment."""

from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path

from tierd.config.command_line import CommandLineOptions
from tierd.config.environment import CONFIG_VARIABLE, PREFIX, variable_name

DEFAULT_CONFIG = Path("/etc/tierd/tierd.toml")
DIRECTORY_SETTINGS = frozenset({"data", "state", "watch.kafka.config", "watch.log.dirs"})
"""The settings from which the state directory follows."""


def with_environment(options: CommandLineOptions, environ: Mapping[str, str]) -> CommandLineOptions:
    """Return *options* with the TIERD_* variables of *environ*, and with the default file if they give no location."""
    variables = {name: value for name, value in environ.items() if name.upper().startswith(PREFIX)}
    options = replace(options, environment=variables)
    path = None if gives_location(options) else _find_default_config(variables)
    return options if path is None else replace(options, config=path, is_default_config=True)


def gives_location(options: CommandLineOptions) -> bool:
    """Whether the options name a configuration file, a directory or a bucket."""
    if options.data or any(
        x is not None for x in (options.config, options.state, options.kafka_config, options.remote)
    ):
        return True
    return any(text.partition("=")[0].strip() in {*DIRECTORY_SETTINGS, "remote.url"} for text in options.sets)


def selects_installation(options: CommandLineOptions) -> bool:
    """Whether a command that can also work on a bucket alone is to use a daemon's state directory."""
    if options.config or options.data or options.state:
        return True
    return not gives_location(options) and _has_directory(options.environment)


def _has_directory(variables: Mapping[str, str]) -> bool:
    return any(variables.get(variable_name(path), "").strip() for path in DIRECTORY_SETTINGS)


def _find_default_config(variables: Mapping[str, str]) -> Path | None:
    if CONFIG_VARIABLE in variables:
        return Path(variables[CONFIG_VARIABLE]) if variables[CONFIG_VARIABLE].strip() else None
    if _has_directory(variables):
        return None
    try:
        DEFAULT_CONFIG.lstat()
    except FileNotFoundError, NotADirectoryError:
        return None
    except OSError:
        pass  # The file may exist, so it must not be skipped. Reading it reports the error.
    return DEFAULT_CONFIG
