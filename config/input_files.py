"""Reads the files that settings and options name, in bounded time and memory (docs/reference/limits.md).

Every refusal is an OSError whose `strerror` is the reason, so callers report it like any other unreadable file.
"""

import codecs
import errno
import os
import select
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from tierd.base.bounded_input import LimitExceeded, describe_excess, read_file
from tierd.base.files import is_regular_file, open_memory_file

MAX_TOML_BYTES = 4 * 1024 * 1024
MAX_PROPERTIES_BYTES = 4 * 1024 * 1024
MAX_CREDENTIAL_BYTES = 4 * 1024 * 1024
"""The limit for keys, certificates, CA bundles, JWKS and passwords."""
_WRITER_WAIT_MS = 30_000


def read_input_file(path: Path, max_bytes: int) -> bytes:
    """Return the content of a file, a device, or a pipe such as that of a process substitution."""
    if path.is_fifo():
        return _read_pipe(path, max_bytes)
    try:
        return read_file(path, max_bytes)
    except LimitExceeded as error:
        raise OSError(errno.EFBIG, error.reason, str(path)) from None


def _read_pipe(path: Path, max_bytes: int) -> bytes:
    """A plain open would wait forever for a writer. One that has opened the pipe may take any time."""
    with open(path, "rb", opener=lambda name, flags: os.open(name, flags | os.O_NONBLOCK)) as pipe:
        poller = select.poll()
        poller.register(pipe, select.POLLIN)
        is_ready = bool(poller.poll(_WRITER_WAIT_MS))
        os.set_blocking(pipe.fileno(), True)
        raw = pipe.read(max_bytes + 1)
    if len(raw) > max_bytes:
        raise OSError(errno.EFBIG, describe_excess(max_bytes), str(path))
    if not raw:
        closed = "the pipe is empty: its writer failed, or it was read before (a pipe can be read only once)"
        unopened = f"no process opened the pipe for writing within {_WRITER_WAIT_MS // 1000} seconds"
        raise OSError(errno.ENODATA, closed if is_ready else unopened, str(path))
    return raw


def decode_text(raw: bytes, encoding: str) -> str:
    """Decode *raw* as its byte order mark says, or as *encoding* if it has none. Raise UnicodeDecodeError."""
    if raw.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)):
        return raw.decode("utf-16")
    return raw.decode("utf-8-sig" if raw.startswith(codecs.BOM_UTF8) else encoding)


def read_properties_text(path: Path, encoding: str = "latin-1") -> str:
    """Read a properties file. Without a byte order mark it has *encoding*, or else Latin-1, which is Java's default.

    Raises OSError or ValueError.
    """
    raw = read_input_file(path, MAX_PROPERTIES_BYTES)
    try:
        return decode_text(raw, encoding)
    except UnicodeDecodeError:
        return decode_text(raw, "latin-1")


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
