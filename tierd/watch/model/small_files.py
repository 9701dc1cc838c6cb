"""Reads small files with few system calls, because each call passes the GIL to another thread."""

import os
from pathlib import Path

_READ_BYTES = 16_384


def read_small_file(path: Path) -> bytes:
    """Like `Path.read_bytes`, with four system calls instead of nine. Raises OSError."""
    fd = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
    try:
        return b"".join(iter(lambda: os.read(fd, _READ_BYTES), b""))
    except OSError as error:
        error.filename = str(path)
        raise
    finally:
        os.close(fd)
