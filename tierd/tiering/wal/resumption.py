"""Finds the offsets after which a new run, or a restarted tierer, may continue the write-ahead log. Blocking.

A new state repeats the promise of the previous one: that the objects from `since` on have the partition. If one of them
is missing, that would be false. The partition then gets no offset here, and the broker logs it again from the end of
its segments.
"""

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
    """Follow the chain of objects back to `first`, and return the position at which it breaks, or None.

    A hole in the sequence numbers may be a failed upload, so the header after it is asked for its predecessor.
    """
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
