"""Finds segments which prove that the write-ahead log (WAL) had later objects than the bucket has. Blocking.

In own mode, a segment with a COMMIT marker is uploaded only after a cut has passed that marker
(`broker/transactions/cut_rules.py`). A marker beyond the last cut thus means that a later object is missing, as in a
copy of the bucket that took the WAL before the segments. Other partitions may then lack parts of the transaction.
"""

from collections.abc import Callable, Iterable, Sequence
from dataclasses import replace
from functools import partial
from typing import NamedTuple

from tierd.archive.catalog.remote_segment import RemoteSegment
from tierd.archive.segments.open_transactions import read_producers
from tierd.archive.segments.remote_batches import remote_batches
from tierd.archive.wal.tail import WalTail, read_wal_tail
from tierd.base.errors import Archived, CorruptFile
from tierd.base.ids import PartitionId
from tierd.remote.errors import KeyMissing, NotFound, RequestRefused
from tierd.remote.metadata.claims import OwnerClaim, is_mirror_run
from tierd.remote.object_keys import WalPosition
from tierd.remote.store_factory import Bucket
from tierd.storage.format.batch import is_commit_marker


class _LastCut(NamedTuple):
    """The last instant of the newest run that the WAL shows. Without an object of that run, it is the run's start."""

    time_ms: int
    find_end: Callable[[PartitionId], int]
    next_position: WalPosition


def check_for_late_commits(
    bucket: Bucket, tail: WalTail, claims: Sequence[OwnerClaim], list_since: Callable[[int], Iterable[RemoteSegment]]
) -> WalTail:
    """Return *tail*, with an unknown end if a segment has such a marker. Raise RemoteUnavailable.

    *list_since* returns the segments that may be late, and have a timestamp from the given time on.
    """
    if (cut := _find_last_cut(tail, claims)) is None:
        return tail
    late = [segment for segment in list_since(cut.time_ms) if segment.next_base > cut.find_end(segment.part)]
    if not late:
        return tail
    has_writer_continued = read_wal_tail(bucket, claims).last > tail.last
    if has_writer_continued:
        return tail
    for segment in late:
        if _has_commit_since(bucket, segment, cut.find_end(segment.part), cut.time_ms):
            return replace(tail, last=cut.next_position, is_continued=False)
    return tail


def _find_last_cut(tail: WalTail, claims: Sequence[OwnerClaim]) -> _LastCut | None:
    """Return None if the end is already unknown, or if the uploads of the newest run did not wait for cuts."""
    if tail.has_unknown_end:
        return None
    epoch = tail.last.epoch
    run = next((claim for claim in reversed(claims) if claim.topics and claim.epoch > epoch), None)
    if run is not None:
        waits_for_cuts = run.writes_wal and not run.mirror
        start = _LastCut(run.claimed_ms, lambda part: run.first_append(part) or 0, WalPosition(run.epoch, 1))
        return start if waits_for_cuts else None
    if tail.cut_ms is None or is_mirror_run(claims, epoch):
        return None
    return _LastCut(tail.cut_ms, partial(find_cut_end, tail), WalPosition(epoch, tail.last.sequence + 1))


def find_cut_end(tail: WalTail, part: PartitionId) -> int:
    """Return the log end offset at the last cut. The state omits a partition that had no records then."""
    state = tail.state.get(part)
    return 0 if state is None else state.log_end


def _has_commit_since(bucket: Bucket, segment: RemoteSegment, offset: int, time_ms: int) -> bool:
    """An unreadable segment proves nothing, and is reported by the code that needs its records."""
    try:
        producers = read_producers(bucket, segment)
        if all(producer.coordinator_epoch is None for producer in producers):
            return False
        with remote_batches(bucket, segment) as batches:
            for _, header, batch in batches:
                is_late = header.base_offset >= offset and header.max_timestamp_ms >= time_ms
                if is_late and is_commit_marker(header, batch):
                    return True
    except NotFound, CorruptFile, KeyMissing, Archived, RequestRefused:
        return False
    return False
