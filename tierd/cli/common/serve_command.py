"""Completes the `tierd serve` command that a refused startup advises, with the options of the refused one."""

from collections.abc import Iterator
from contextlib import contextmanager

import click

from tierd.base.errors import WrongStartOptions

_EXCLUDED_BY = {"--recover": ("--lost",), "--lost": ("--recover",)}


@contextmanager
def completing_serve_command(context: click.Context) -> Iterator[None]:
    """The result has no secret, because the settings refuse those on a command line."""
    try:
        yield
    except WrongStartOptions as error:
        error.args = (error.describe(_list_kept_words(context, error)),)
        raise


def _list_kept_words(context: click.Context, error: WrongStartOptions) -> Iterator[str]:
    removed = {*error.remove, *(name for word in error.add for name in _EXCLUDED_BY.get(word, ()))}
    if "--recover" in removed and not context.params["promote"]:
        removed.add("--apply-retention")
    for option in context.command.params:
        name = max(option.opts, key=len)
        given = context.params.get(option.name or "")
        is_replaced = name in error.add and not option.multiple
        if given is None or given is False or is_replaced or name in removed:
            continue
        for value in given if option.multiple else [given]:
            yield from [name] if value is True else [name, str(value)]
