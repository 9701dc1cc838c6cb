"""A set of object keys that is kept in a temporary file, and read one folder at a time."""

import threading
from collections import defaultdict
from collections.abc import Iterable, Iterator
from pathlib import Path
from tempfile import gettempdir

from tierd.archive.inventory.segment_table import create_block_store
from tierd.archive.listing.packed_sequence import PackedSequence

_MAX_BUFFERED_KEYS = 10_000


class FolderKeys:
    """Any thread may add keys, until they are read."""

    def __init__(self) -> None:
        store = create_block_store(Path(gettempdir()))
        self._stored = defaultdict[str, PackedSequence[str]](lambda: PackedSequence(store, str, str))
        self._buffered: list[str] = []
        self._lock = threading.Lock()

    def update(self, keys: Iterable[str]) -> None:
        for key in keys:
            with self._lock:
                self._buffered.append(key)
                if len(self._buffered) >= _MAX_BUFFERED_KEYS:
                    self._flush()

    def iter_folders(self) -> Iterator[set[str]]:
        """Yield the keys of each folder."""
        self._flush()
        return map(set, self._stored.values())

    def _flush(self) -> None:
        by_folder = defaultdict[str, list[str]](list)
        for key in self._buffered:
            by_folder[key.rpartition("/")[0]].append(key)
        for folder, keys in by_folder.items():
            self._stored[folder].add_block(keys)
        self._buffered.clear()
