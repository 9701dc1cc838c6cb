"""Options by which every verb finds a daemon and its files."""

from collections.abc import Callable
from pathlib import Path
from typing import Any

import click

from tierd.base.errors import Usage
from tierd.config.load import Options, load
from tierd.config.model import Settings

Verb = Callable[..., Any]
PLACE = click.Path(path_type=Path, readable=False)
"""Whoever opens it says when that fails: click would ask access(2), which knows nothing of capabilities."""


def place_options(verb: Verb) -> Verb:
    """--data, --state and -c; the verb gets them as `data`, `state` and `config`."""
    for option in (
        click.option("--state", metavar="DIR", type=PLACE, help="State directory; by default <data>.tierd."),
        click.option("--data", metavar="DIR", type=PLACE, multiple=True, help="Data directory; may be repeated."),
        click.option("-c", "--config", metavar="FILE", type=PLACE, help="tierd.toml."),
    ):
        verb = option(verb)
    return verb


json_option = click.option("--json", "as_json", is_flag=True, help="JSON on stdout.")
dry_run_option = click.option("--dry-run", is_flag=True, help="Only say what would be done, with bytes.")


def settings_at(config: Path | None, data: tuple[Path, ...], state: Path | None) -> Settings:
    """Raises SettingsError when no place is named."""
    return load(Options(config=config, data=data, state=state))


def has_files(settings: Settings) -> bool:
    """Whether the state directory or a data directory exists. A mistyped path must not be reported as empty."""
    return settings.state_dir.exists() or any(path.exists() for path in settings.data_dirs)


def require_bucket_url(settings: Settings) -> str:
    if settings.remote.url is None:
        raise Usage("no bucket given: pass --remote URL")
    return settings.remote.url
