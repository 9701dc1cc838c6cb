"""Allocates ports below the ephemeral range, for servers that cannot pick their own or must keep it across restarts.

Each process reserves its own block by binding the block's first port, so concurrent test runs do not collide.
"""

import atexit
import functools
import itertools
import socket
from collections.abc import Iterator
from random import SystemRandom

FIRST, LAST, EACH = 12_000, 22_000, 200


def free_ports(count: int, *, paired_offset: int = 0) -> list[int]:
    """Return free ports. Each port plus *paired_offset* is free too.

    A port is reused only after all others in the block.
    """
    found: list[int] = []
    for port in itertools.islice(_own(), EACH):
        if _is_free(port) and _is_free(port + paired_offset):
            found.append(port)
        if len(found) == count:
            return found
    raise AssertionError(f"no {count} free ports")


@functools.cache
def _own() -> Iterator[int]:
    """Reserve a block and return an endless cycle of its ports."""
    for first in SystemRandom().sample(range(FIRST, LAST, EACH), (LAST - FIRST) // EACH):
        held = socket.socket()
        try:
            held.bind(("127.0.0.1", first))
        except OSError:
            held.close()
        else:
            atexit.register(held.close)
            return itertools.cycle(range(first + 1, first + EACH))
    raise AssertionError("all blocks of ports are reserved by other processes")


def _is_free(port: int) -> bool:
    with socket.socket() as probe:
        try:
            probe.bind(("127.0.0.1", port))
        except OSError:
            return False
    return True
