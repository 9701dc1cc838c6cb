"""Reads the files that settings and options name, in bounded memory (docs/reference/limits.md).

Every refusal is an OSError whose `strerror` is the reason, so callers report it like any other unreadable file.
"""

import errno
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from tierd.base.bounded_input import LimitExceeded, read_file
from tierd.base.files import is_regular_file, open_memory_file

MAX_TOML_BYTES = 4 * 1024 * 1024
MAX_PROPERTIES_BYTES = 4 * 1024 * 1024
MAX_CREDENTIAL_BYTES = 4 * 1024 * 1024
"""The limit for keys, certificates, CA bundles, JWKS and passwords."""


def read_input_file(path: Path, max_bytes: int) -> bytes:
    """Return the content of a file, a device, or a pipe such as that of a process substitution."""
    try:
        raw = read_file(path, max_bytes)
    except LimitExceeded as error:
        raise OSError(errno.EFBIG, error.reason, str(path)) from None
    if not raw and path.is_fifo():
        reason = "the pipe is empty: its writer failed, or it was read before (a pipe can be read only once)"
        raise OSError(errno.ENODATA, reason, str(path))
    return raw


def read_properties_text(path: Path, encoding: str = "latin-1") -> str:
    """Read a properties file. Latin-1 is Java's default. Raises OSError or ValueError."""
    return read_input_file(path, MAX_PROPERTIES_BYTES).decode(encoding)


@contextmanager
def bounded_path(path: Path, max_bytes: int) -> Iterator[str]:
    """Yield a name under which a library that reads without a limit, such as OpenSSL, can safely open the file."""
    raw = read_input_file(path, max_bytes)
    if is_regular_file(path):
        yield str(path)
        return
    with open_memory_file() as copy:
        copy.write(raw)
        copy.flush()
        yield f"/proc/self/fd/{copy.fileno()}"
