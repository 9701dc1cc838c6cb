"""Finds the offsets after which a new run may continue the WAL. Blocking."""

from tierd.archive.wal.tail import WalTail
from tierd.base.errors import CorruptFile
from tierd.base.ids import PartitionId
from tierd.remote.errors import NotFound
from tierd.remote.object_keys import WAL_START, WalPosition
from tierd.remote.store import ObjectStore
from tierd.remote.wal.cut import LoggedEnd
from tierd.remote.wal.preamble import read_preamble


def list_logged_ends(store: ObjectStore, tail: WalTail) -> dict[PartitionId, LoggedEnd]:
    """Return the ends of the partitions whose objects are all there. Raise RemoteUnavailable."""
    missing = _find_last_missing(store, tail)
    return {
        part: LoggedEnd(row.logged_end, row.leader_epoch)
        for part, row in tail.state.items()
        if missing is None or missing < row.since
    }


def _find_last_missing(store: ObjectStore, tail: WalTail) -> WalPosition | None:
    """Follow the confirmed objects back to `first`. A header is read only where the numbers have a hole."""
    first = WAL_START if tail.record is None else tail.record.first
    position = tail.state_position
    while position != WAL_START and position >= first:
        if position not in tail.objects:
            return position
        previous = WalPosition(position.epoch, position.sequence - 1)
        if previous not in tail.objects:
            try:
                previous = read_preamble(store, tail.objects[position], position).header.previous or WAL_START
            except (NotFound, CorruptFile):
                return position
        if previous >= position:
            return position
        position = previous
    return None
