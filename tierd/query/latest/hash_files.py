"""Temporary files that divide the entries of a large table by hash, so that each part fits in memory. Blocking."""

import marshal
import struct
import sys
from collections.abc import Iterator
from contextlib import ExitStack
from tempfile import TemporaryFile
from typing import IO, Any

from tierd.storage.fs.temporary_directories import choose_scratch_parent

_FILE_BITS = 6
_LENGTH = struct.Struct("Q")
_MARSHAL_VERSION = 2
"""Later versions search for repeated objects, which takes time."""


class HashFiles:
    """An entry belongs to file `hash >> shift & mask`. The methods raise OSError."""

    def __init__(self, level: int) -> None:
        """The entries of a file of one *level* are divided again at the next one."""
        # A table in memory places its keys by the low bits of their hashes, so the high ones choose the file.
        self.shift = sys.hash_info.width - _FILE_BITS * (level + 1)
        self.count = 1 << _FILE_BITS
        self.mask = self.count - 1
        self.can_divide = self.shift >= 0
        """False if the hash has no further bits."""
        self.files: list[IO[bytes]] = []
        """Empty until the first write."""
        self._cleanup = ExitStack()

    def append(self, number: int, item: Any) -> None:
        if not self.files:
            directory = choose_scratch_parent()
            self.files = [self._cleanup.enter_context(TemporaryFile(dir=directory)) for _ in range(self.count)]  # noqa: SIM115
        data = marshal.dumps(item, _MARSHAL_VERSION)
        self.files[number].write(_LENGTH.pack(len(data)) + data)

    def close(self) -> None:
        self._cleanup.close()


def read_items(file: IO[bytes]) -> Iterator[Any]:
    """Yield what was appended to one of the files, in order."""
    file.seek(0)
    while header := file.read(_LENGTH.size):
        yield marshal.loads(file.read(*_LENGTH.unpack(header)))  # noqa: S302
