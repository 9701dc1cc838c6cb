"""Recognizes tierd's deletes of WAL objects: the WAL record of that time must have released them. Blocking."""

from bisect import bisect_right
from collections.abc import Iterable, Iterator
from functools import cache, cached_property

from tierd.archive.versions.changes import Change, History, has_same_content, list_history, read_document
from tierd.remote.features.versioning import ObjectVersion, VersionReader
from tierd.remote.object_keys import WAL_START, Keys, WalKey, WalPosition
from tierd.remote.wal.record import WAL_RECORD


class WalEvidence:
    """The versions of the WAL record, which are listed on first use. Thread-safe."""

    def __init__(self, reader: VersionReader, keys: Keys) -> None:
        self._reader = reader
        self._keys = keys
        self._read_first_once = cache(self._read_first)

    def find_foreign_changes(self, changes: Iterable[Change]) -> Iterator[Change]:
        """Yield the *changes* of objects that were still needed. One read of the record explains many of them."""
        first = WAL_START
        for change in sorted(changes, key=lambda change: change.time_ms):
            name = self._keys.parse(change.key)
            assert isinstance(name, WalKey)
            if name.position >= first:
                first = self.find_first_needed(change.time_ms)
            if name.position >= first and not has_same_content(self._reader, change):
                yield change

    def find_first_needed(self, time_ms: int) -> WalPosition:
        """Return `first` of the last readable record up to *time_ms*."""
        count = bisect_right(self._history, time_ms, key=lambda version: version.modified_ms)
        found = (self._read_first_once(self._history[index]) for index in reversed(range(count)))
        return next(filter(None, found), WAL_START)

    @cached_property
    def _history(self) -> History:
        return list_history(self._reader, self._keys.wal_record)

    def _read_first(self, version: ObjectVersion) -> WalPosition | None:
        record = read_document(self._reader, WAL_RECORD, version)
        return None if record is None else record.first
