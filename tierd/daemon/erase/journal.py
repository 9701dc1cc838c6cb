"""The journal of unfinished erasures, `<state>/erasures.json`. It exists only while there are any. Blocking."""

from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from tierd.base.errors import CorruptFile, StartRefused
from tierd.base.files import Disk, path_exists, write_atomically
from tierd.remote.format.documents import DocumentCodec
from tierd.remote.format.key_erasures import KeyErasure
from tierd.remote.object_keys import MAX_PROGRESS_BYTES
from tierd.tiering.erase.plan import Erasure


@dataclass(frozen=True, slots=True)
class _Document:
    erasures: tuple[Erasure, ...]


_CODEC = DocumentCodec(_Document, MAX_PROGRESS_BYTES)


class EraseJournal:
    def __init__(self, path: Path, disk: Disk) -> None:
        """Raises StartRefused if the file is corrupt, and OSError."""
        self._path = path
        self._disk = disk
        try:
            self.pending = _CODEC.load(path).erasures if path_exists(path) else ()
        except CorruptFile as error:
            raise StartRefused(f"{error}; delete the file, start tierd, and repeat `tierd erase`") from error

    def add(self, *erasures: Erasure) -> None:
        """Durably add all *erasures* at once, in place of those that they include. Raises DiskFull, OSError."""
        kept = (earlier for earlier in self.pending if not any(erasure.includes(earlier) for erasure in erasures))
        self._save([*kept, *erasures])

    def remove(self, erasure: Erasure) -> None:
        self._save([other for other in self.pending if other is not erasure])

    def _save(self, erasures: Sequence[Erasure]) -> None:
        if erasures:
            write_atomically(
                self._disk, self._path, _CODEC.encode_within_limits(_Document(tuple(erasures)), str(self._path))
            )
        elif path_exists(self._path):
            self._disk.unlink(self._path)
            self._disk.fsync_dir(self._path.parent)
        self.pending = tuple(erasures)


# --- The journal of key erasures, `<state>/key-erasures.json`. It also keeps the complete ones.


@dataclass(frozen=True, slots=True)
class _KeyDocument:
    erasures: tuple[KeyErasure, ...]


_KEY_CODEC = DocumentCodec(_KeyDocument, MAX_PROGRESS_BYTES)


class KeyErasureJournal:
    def __init__(self, path: Path, disk: Disk) -> None:
        """Raises StartRefused if the file is corrupt, and OSError."""
        self._path = path
        self._disk = disk
        try:
            self.erasures = _KEY_CODEC.load(path).erasures if path_exists(path) else ()
        except CorruptFile as error:
            raise StartRefused(f"{error}; delete the file, start tierd, and repeat the last `tierd erase`") from error

    def put(self, *erasures: KeyErasure) -> None:
        """Durably add *erasures*, or replace those with their ids. Raises DiskFull, OSError."""
        merged = tuple({erasure.erasure_id: erasure for erasure in (*self.erasures, *erasures)}.values())
        write_atomically(self._disk, self._path, _KEY_CODEC.encode_within_limits(_KeyDocument(merged), str(self._path)))
        self.erasures = merged
