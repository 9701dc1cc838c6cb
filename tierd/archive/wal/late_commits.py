"""Finds segments which prove that the write-ahead log (WAL) had later objects than the bucket has. Blocking.

In own mode, a segment with a COMMIT marker is uploaded only after a cut has passed that marker
(`broker/transactions/cut_rules.py`). A marker beyond the last cut thus means that a later object is missing, as in a
copy of the bucket that took the WAL before the segments. Other partitions may then lack parts of the transaction.
"""

from collections.abc import Iterable, Sequence
from dataclasses import replace

from tierd.archive.catalog.remote_segment import RemoteSegment
from tierd.archive.segments.producer_state import read_seed
from tierd.archive.segments.remote_batches import remote_batches
from tierd.archive.wal.tail import WalTail, read_wal_tail
from tierd.base.errors import Archived, CorruptFile
from tierd.base.ids import PartitionId
from tierd.remote.errors import KeyMissing, NotFound, RequestRefused
from tierd.remote.metadata.claims import OwnerClaim
from tierd.remote.object_keys import WalPosition
from tierd.remote.store_factory import Bucket
from tierd.storage.format.batch import ControlType, parse_control
from tierd.storage.format.records import iter_records
from tierd.storage.format.snapshot_file import parse_snapshot


def check_for_late_commits(
    bucket: Bucket, tail: WalTail, claims: Sequence[OwnerClaim], segments: Iterable[RemoteSegment]
) -> WalTail:
    """Return *tail*, with an unknown end if one of the *segments* has such a marker. Raise RemoteUnavailable."""
    cut_ms = tail.cut_ms
    is_mirrored = any(claim.mirror and claim.epoch == tail.last.epoch for claim in claims)
    has_later_run = any(claim.topics and claim.epoch > tail.last.epoch for claim in claims)
    if cut_ms is None or tail.has_unknown_end or is_mirrored or has_later_run:
        return tail
    recent = (segment for segment in segments if (segment.largest_timestamp_ms or 0) >= cut_ms)
    late = [
        segment for segment in recent if segment.size_bytes and segment.next_base > find_cut_end(tail, segment.part)
    ]
    if not late:
        return tail
    has_writer_continued = read_wal_tail(bucket, claims).last > tail.last
    if has_writer_continued:
        return tail
    for segment in late:
        if _has_commit_since(bucket, segment, find_cut_end(tail, segment.part), cut_ms):
            return replace(tail, last=WalPosition(tail.last.epoch, tail.last.sequence + 1))
    return tail


def find_cut_end(tail: WalTail, part: PartitionId) -> int:
    """Return the log end offset at the last cut. The state omits a partition that had no records then."""
    state = tail.state.get(part)
    return 0 if state is None else state.log_end


def _has_commit_since(bucket: Bucket, segment: RemoteSegment, offset: int, time_ms: int) -> bool:
    """An unreadable segment proves nothing, and is reported by the code that needs its records."""
    try:
        producers = parse_snapshot(read_seed(bucket, segment).snapshot)
        if all(producer.coordinator_epoch is None for producer in producers):
            return False
        with remote_batches(bucket, segment) as batches:
            for _, header, batch in batches:
                is_late_marker = header.control and header.base_offset >= offset and header.max_timestamp_ms >= time_ms
                for record in iter_records(batch, header) if is_late_marker else ():
                    if parse_control(record)[0] == ControlType.COMMIT:
                        return True
    except (NotFound, CorruptFile, KeyMissing, Archived, RequestRefused):
        return False
    return False
