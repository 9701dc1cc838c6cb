"""Finds the bucket of a command that only reads it."""

from tierd.base.errors import StartRefused
from tierd.config.model import Settings


def add_stored_remote(settings: Settings) -> Settings:
    """Like `with_stored_remote`, but a bucket that is given by URL can be read even if the registry is unreadable."""
    from tierd.daemon.remote_binding import with_stored_remote  # slow to import

    try:
        return with_stored_remote(settings)
    except StartRefused, OSError:
        if settings.remote.url is None:
            raise
        return settings
