"""Completes the `tierd serve` command that a refused startup advises, with the options of the refused one."""

import re
from collections.abc import Container, Iterator
from contextlib import contextmanager
from pathlib import Path

import click

from tierd.base.errors import WrongStartOptions
from tierd.config.file_access import repeat_sudo
from tierd.config.problems import without_credentials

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
