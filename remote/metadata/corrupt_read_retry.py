"""Retries a read whose result cannot be parsed. Data may be corrupted in transit, and not every response has a CRC."""

import logging
from collections.abc import Callable

from tierd.base.errors import CorruptFile

log = logging.getLogger(__name__)


_READS = 3


def retry_if_corrupt[T](read: Callable[[], T]) -> T:
    """Return the result of *read*. Raise CorruptFile only if every attempt does; raise other errors immediately."""
    for _ in range(_READS - 1):
        try:
            return read()
        except CorruptFile as error:
            log.info("reading again after a parse error: %s", error)
    return read()
