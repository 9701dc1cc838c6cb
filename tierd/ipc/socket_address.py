"""Works around the 108-byte limit on the path of a Unix socket."""

import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

_MAX_DIRECT_BYTES = 100


@contextmanager
def socket_address(path: Path) -> Iterator[str]:
    """Yield an address for binding or connecting to *path*. It is valid only inside the `with` block.

    A long path is addressed through its directory's descriptor. Raises OSError if the directory does not exist.
    """
    directory = os.open(path.parent, os.O_PATH | os.O_DIRECTORY)
    try:
        yield str(path) if len(os.fsencode(path)) < _MAX_DIRECT_BYTES else f"/proc/self/fd/{directory}/{path.name}"
    finally:
        os.close(directory)
