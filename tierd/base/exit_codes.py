"""The exit codes of all commands, and the mapping from errors to exit codes."""

from enum import IntEnum

from tierd.base.errors import RemoteUnavailable, StartRefused, TierdError, UsageError


class Exit(IntEnum):
    """The exit codes of tierd's commands. Scripts depend on these numbers."""

    DONE = 0
    FAILED = 1
    USAGE = 2
    """Invalid arguments or settings."""
    PINNED = 3
    """Work is left for a later run, such as data that cannot be uploaded yet because of an open transaction."""
    REFUSED = 4
    """Startup was refused: directory locked, bucket claimed by another instance, or wrong bucket."""
    BUCKET_SILENT = 5
    """The bucket is unavailable."""


_BY_ERROR: tuple[tuple[type[TierdError], Exit], ...] = (
    (UsageError, Exit.USAGE),
    (StartRefused, Exit.REFUSED),
    (RemoteUnavailable, Exit.BUCKET_SILENT),
)


def exit_code_for(error: TierdError) -> Exit:
    return next((code for kind, code in _BY_ERROR if isinstance(error, kind)), Exit.FAILED)
