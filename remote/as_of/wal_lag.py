"""Checks the end of the write-ahead log at a time. The WAL record lags, so it does not name the last objects."""

from itertools import takewhile

from tierd.base.errors import CorruptFile
from tierd.remote.as_of.version_index import KeyState, VersionIndex
from tierd.remote.as_of.version_reads import read_document
from tierd.remote.errors import NotFound, RequestRefused
from tierd.remote.features.versioning import ObjectVersion, VersionReader
from tierd.remote.object_keys import WAL_START, Keys, WalKey, WalPosition
from tierd.remote.wal.preamble import read_preamble_with
from tierd.remote.wal.record import WAL_RECORD


def may_lack_last_objects(index: VersionIndex, keys: Keys, record: KeyState) -> bool:
    """Return whether the object after the last known one is gone, so that it may have been stored by the time."""
    last = WAL_START if record.visible is None else _read_last(index.reader, record.visible)
    for state in index.scan(keys.wal_folder, keys.wal_object(last)):
        if isinstance(name := keys.parse(state.key), WalKey):
            if state.before is None and state.after is not None:
                return not _is_next_object(index.reader, state.after, name.position, last)
            last = name.position
    later = takewhile(lambda version: version.modified_ms > index.time_ms, record.newest)
    return any(_read_last(index.reader, version) > last for version in later)


def _read_last(reader: VersionReader, version: ObjectVersion) -> WalPosition:
    record, _ = read_document(reader, WAL_RECORD, version)
    return WAL_START if record is None else record.last


def _is_next_object(reader: VersionReader, version: ObjectVersion, position: WalPosition, last: WalPosition) -> bool:
    """Positions alone do not show this, because a run may skip numbers."""

    def get(start: int, stop: int) -> bytes:
        return reader.get(version.key, start, stop, version_id=version.version_id)

    if version.marker:
        return False
    try:
        previous = read_preamble_with(get, version.key, version.size, position).header.previous
    except NotFound, CorruptFile, RequestRefused:
        return False
    return previous is None or previous <= last
