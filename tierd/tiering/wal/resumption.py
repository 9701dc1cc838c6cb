"""Finds the offsets after which a new run, or a restarted tierer, may continue the write-ahead log. Blocking.

A new state repeats the promise of the previous one: that the objects from `since` on have the partition. If one of them
is missing, that would be false. The partition then gets no offset here, and the broker logs it again from the end of
its segments.
"""

from collections.abc import Sequence

from tierd.archive.wal.later_runs import LaterRuns
from tierd.archive.wal.tail import WalTail
from tierd.base.errors import CorruptFile
from tierd.base.ids import PartitionId
from tierd.remote.errors import NotFound
from tierd.remote.metadata.claims import OwnerClaim
from tierd.remote.object_keys import WAL_START, WalPosition
from tierd.remote.store import ObjectStore
from tierd.remote.wal.cut import LoggedEnd
from tierd.remote.wal.preamble import read_preamble
from tierd.remote.wal.tables import PartitionState


def list_logged_ends(store: ObjectStore, tail: WalTail) -> dict[PartitionId, LoggedEnd]:
    """Return the ends of the partitions whose objects are all there. Raise RemoteUnavailable."""
    missing = _find_last_missing(store, tail)
    return {
        part: LoggedEnd(row.logged_end, row.leader_epoch)
        for part, row in tail.state.items()
        if missing is None or missing < row.since
    }


def list_inherited_rows(tail: WalTail, claims: Sequence[OwnerClaim]) -> dict[PartitionId, PartitionState]:
    """Return the rows with which the next state begins.

    A log that a later run has begun at offset 0, as after a promotion's cut, is in no cut until it has a record. Its
    old row would pass for one of that run, and promise the records that the run has superseded.
    """
    later = LaterRuns(claims, tail.state_position.epoch)
    return {part: row for part, row in tail.state.items() if later.find_first_append(part) > 0}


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
            except NotFound, CorruptFile:
                return position
        if previous >= position:
            return position
        position = previous
    return None
