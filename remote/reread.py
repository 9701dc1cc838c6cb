"""Bytes may change on their way, and not every answer has a checksum: what does not parse is read again first."""

import logging
from collections.abc import Callable
from typing import TypeVar

from tierd.base.errors import CorruptFile

log = logging.getLogger(__name__)

T = TypeVar("T")

_READS = 3


def reread(read: Callable[[], T]) -> T:
    """What *read* gives. Raises CorruptFile only when it does so each time, anything else at once."""
    for _ in range(_READS - 1):
        try:
            return read()
        except CorruptFile as error:
            log.info("read once more: %s", error)
    return read()
