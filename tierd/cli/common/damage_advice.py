"""Adds advice about old versions to a command that has found objects missing or corrupt.

Every reading command imports this module, so the search itself is imported only after a failure.
"""

import os
from collections.abc import Iterator
from contextlib import contextmanager

import click

from tierd.base.errors import ArchiveIncomplete, CorruptFile, TierdError
from tierd.config.model import Settings
from tierd.remote.errors import NotFound


@contextmanager
def advising_on_damage(settings: Settings) -> Iterator[None]:
    """Append the advice to the message of an error that deleted or overwritten objects can cause."""
    try:
        yield
    except TierdError as error:
        if may_be_damage(error):
            error.args = ("\n".join([str(error), *_advise(settings, has_produced=False, is_certain=True)]),)
        raise


def print_damage_advice(settings: Settings, *, has_produced: bool = False, is_certain: bool = False) -> None:
    """Print advice on damage that a command has reported in its result.

    *has_produced* states that a replay has used its targets.

    Missing offsets may never have been uploaded, as when Kafka's retention has deleted them first. So unless the damage
    *is_certain*, print nothing if the old versions show none.
    """
    for line in _advise(settings, has_produced=has_produced, is_certain=is_certain):
        click.echo(line, err=True)


def may_be_damage(error: BaseException | None) -> bool:
    if isinstance(error, CorruptFile):
        return not os.path.exists(error.where)  # otherwise it is a local file
    return isinstance(error, ArchiveIncomplete | NotFound) or (
        isinstance(error, TierdError) and may_be_damage(error.__cause__)
    )


def _has_readable_versions(url: str) -> bool:
    from tierd.remote.features.server import describe_backend

    return describe_backend(url).has_readable_versions


def _advise(settings: Settings, *, has_produced: bool, is_certain: bool) -> list[str]:
    url = settings.remote.url
    if url is None or not _has_readable_versions(url):
        return []
    from tierd.cli.common.damage_report import describe_old_versions

    return list(describe_old_versions(settings, url, has_produced=has_produced, is_certain=is_certain))
