"""Decides what a recovery takes from the write-ahead log (WAL). It downloads no batches.

`tiering/wal/writer.py` explains the whole rule and its terms. A recovery must never look complete when it is not. If it
only collected the objects that it finds, a lost object would go unnoticed. So it first derives from the newest readable
state (`tail.py`) and the segments (`stored_logs.py`) which offsets the objects *must* have. `conversion.py` then turns
the objects into segments, and every planned offset that it does not get is reported as lost.

For example, let a partition's segments end at 100, and let its state have `logged_end` 180 and `log_end` 200:

    0 to 99     are in segments. If a recent one is missing, that is a *hole*, which the WAL may be able to fill.
    100 to 179  are *added*: the WAL must have them.
    180 to 199  are *unlogged*: they were assigned, but had not reached the bucket.

Three things reduce the plan. Deleted and retired topics, and offsets below the log start offset, are left out, so that
nothing deleted or erased comes back. So are the gaps that were accepted as lost earlier. Finally, the offsets from a
later run's first append on belong to that run (`LaterRuns`).

    Event                                 What the recovery does
    An earlier object, or a chunk of      It reports the added offsets that no other object has as lost, and keeps the
    one, is missing or corrupt            later ones. `segment_builder.py` hides the transactions that may lack a part.
    The newest object is missing, or its  It uses the newest state that is readable, in an object or in the WAL record.
    state is corrupt                      If that is an earlier one, it reports the end of every partition as unknown.
    The newest objects were deleted       It reports the same if a segment has a later commit (`find_cut_end`).
    before anything named them            Otherwise they look unwritten, so a recovery states the time of its cut.
    A fenced run's object arrived after   It ignores the object, which is *void* (`tail.py`). Nothing in it was
    the successor's listing               acknowledged as being in the bucket.
    A running daemon deletes an object    It reads the heads again before it reports a loss (`confirm_losses`), and
    during the recovery                   starts over if the records have only moved.
    The bucket does not respond, or a     It fails, because that proves no loss.
    decryption key is missing

remote/PROTOCOLS.md ("Recovering from the WAL") has the protocol.
"""

import logging
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import TYPE_CHECKING, NamedTuple

from tierd.base.errors import Archived, CorruptFile, RemoteUnavailable
from tierd.base.ids import PartitionId
from tierd.base.offset_ranges import Span, intersect, subtract
from tierd.reader.catalog.remote_segment import RemoteSegment
from tierd.reader.listing.folders import PartitionKey
from tierd.reader.segments.log_stream import remote_batches
from tierd.reader.segments.transactions import read_producers
from tierd.reader.wal.stored_logs import StoredLog, read_stored_logs
from tierd.reader.wal.tail import WalTail, expects_wal, has_wal_keys, read_intact_claim, read_last_run, read_wal_tail
from tierd.remote.errors import KeyMissing, NotFound, RequestRefused
from tierd.remote.format.claims import OwnerClaim, is_mirror_run, list_claimed_epochs, list_runs_ignoring_wal
from tierd.remote.format.heads import ALL_OFFSETS
from tierd.remote.format.wal.tables import PartitionState, to_row_key
from tierd.remote.object_keys import WAL_START, WalPosition
from tierd.remote.store import ObjectInfo
from tierd.remote.stores.factory import Bucket
from tierd.storage.format.batch import is_commit_marker

if TYPE_CHECKING:
    from tierd.reader.wal.downloads import WalObject

log = logging.getLogger(__name__)

_ATTEMPTS = 5


class WalChanged(RemoteUnavailable):
    """A running daemon has moved records of the plan into segments or later objects. Start again with a new plan."""


@dataclass(frozen=True, slots=True, kw_only=True)
class PartitionPlan:
    """What the WAL contributes to one partition."""

    part: PartitionId
    topic: str
    stored: StoredLog
    """What the bucket has of the partition without the WAL."""
    since: WalPosition
    """The partition's ranges in earlier objects are ignored."""
    log_start: int
    """The offsets below this one are deleted or erased, according to the head or the WAL."""
    end: int
    """The end offset of the segments and the WAL together. It is not below `log_start`."""
    added: Sequence[Span]
    """The offsets after `stored.end` that the WAL must have."""
    holes: Sequence[Span]
    """Missing offsets below `stored.end`. A conversion fills each that the WAL still has completely."""
    unlogged: Span | None
    """Offsets that were assigned, but had not reached the bucket."""
    reused: Span | None
    """Offsets of the WAL that a run of release 0.2.0 has assigned again. They are not converted."""

    @property
    def key(self) -> PartitionKey:
        return PartitionKey(self.topic, self.part.topic_id, self.part.partition)


@dataclass(frozen=True, slots=True, kw_only=True)
class WalPlan:
    tail: WalTail
    claims: Sequence[OwnerClaim]
    partitions: Mapping[PartitionId, PartitionPlan]
    """The selected partitions of live topics in the WAL's state, including those to which it adds nothing."""
    outside_state: Mapping[PartitionId, StoredLog]
    """The other selected partitions that were read. They had no records at the cut."""

    @property
    def cut_ms(self) -> int | None:
        return self.tail.cut_ms

    @property
    def first(self) -> WalPosition:
        """The earlier objects are released, and may disappear at any time."""
        return WAL_START if self.tail.record is None else self.tail.record.first

    @property
    def has_unknown_end(self) -> bool:
        """Whether the newest object is lost, and no later run has decided where the logs continue."""
        return self.tail.has_unknown_end


def plan_conversion(
    bucket: Bucket,
    wants: Callable[[str, PartitionId], bool] = lambda topic, part: True,
    claims: Sequence[OwnerClaim] | None = None,
    existing: Iterable[PartitionKey] = (),
) -> WalPlan | None:
    """Like `read_plan`, but return None if the bucket has no WAL."""
    if not has_wal_keys(bucket):
        known_claims = read_last_run(bucket) if claims is None else claims
        if not expects_wal(known_claims):
            return None
    return read_plan(bucket, wants, claims, existing)


def read_plan(
    bucket: Bucket,
    wants: Callable[[str, PartitionId], bool],
    claims: Sequence[OwnerClaim] | None = None,
    existing: Iterable[PartitionKey] = (),
    read_logs: Callable[[list[PartitionKey], WalTail], Mapping[PartitionId, StoredLog]] | None = None,
) -> WalPlan:
    """Plan the conversion of the wanted partitions. Blocking. Raise RemoteUnavailable or NewerFormat.

    The segments are read after the state, because the state relies on the segments that existed when it was written.
    While a daemon is running, they may therefore end after the cut. *existing* names the partitions that have objects.
    Those that the state omits are read too, because their segments may show that objects are missing.
    *read_logs* replaces `read_stored_logs`.
    """
    if claims is None:
        claims = _read_claims(bucket)
    tail = read_wal_tail(bucket, claims)
    keys = [PartitionKey(state.topic, part.topic_id, part.partition) for part, state in tail.state.items()]
    keys += (key for key in existing if key.part not in tail.state)
    keys = [key for key in keys if wants(key.topic, key.part)]
    stored = read_stored_logs(bucket, keys, claims) if read_logs is None else read_logs(keys, tail)

    def list_since(time_ms: int) -> list[RemoteSegment]:
        segments = (row.remote for stored_log in stored.values() for row in stored_log.segments)
        return [
            segment for segment in segments if segment.size_bytes and (segment.largest_timestamp_ms or 0) >= time_ms
        ]

    return build_plan(check_for_late_commits(bucket, tail, claims, list_since), claims, stored)


def read_log_starts(bucket: Bucket, claims: Sequence[OwnerClaim] | None = None) -> dict[PartitionId, int]:
    """Return the log start offsets in the WAL. After an expiry, they are ahead of the heads until those are written.

    Blocking; downloads no batches. Raise like `read_plan`.
    """
    claims = _read_claims(bucket) if claims is None else claims
    tail = read_wal_tail(bucket, claims)
    plan = build_plan(tail, claims, dict.fromkeys(tail.state, StoredLog()))
    return {part: item.log_start for part, item in plan.partitions.items()}


def build_plan(tail: WalTail, claims: Sequence[OwnerClaim], stored: Mapping[PartitionId, StoredLog]) -> WalPlan:
    """Plan the partitions that are in both *stored* and the state. No I/O."""
    later = LaterRuns(claims, tail.state_position.epoch)
    partitions = {}
    for part, state in tail.state.items():
        if part in stored:
            partitions[part] = _plan_partition(state, later, stored[part])
    outside_state = {part: stored_log for part, stored_log in stored.items() if part not in tail.state}
    return WalPlan(tail=tail, claims=claims, partitions=partitions, outside_state=outside_state)


def _plan_partition(state: PartitionState, later: LaterRuns, stored: StoredLog) -> PartitionPlan:
    # The state says nothing about the offsets that a later run has assigned, not even that they are deleted.
    superseded_from = later.find_first_append(state.part)
    logged_start = min(state.log_start, superseded_from)
    logged_end = min(state.logged_end, superseded_from)
    assigned_end = min(state.log_end, superseded_from)

    log_start = max(stored.log_start, logged_start)
    end = max(stored.end, logged_end, log_start)
    accepted_gaps = [(gap.start, gap.stop) for gap in stored.gaps]

    def select_wanted(spans: Iterable[Span]) -> list[Span]:
        undeleted = intersect(spans, log_start, end)
        return subtract(undeleted, accepted_gaps)

    reused_from = max(later.find_first_reused(state.part), state.log_start)
    return PartitionPlan(
        part=state.part,
        topic=state.topic,
        stored=stored,
        since=state.since,
        log_start=log_start,
        end=end,
        added=select_wanted([(stored.end, logged_end)]),
        holes=select_wanted(stored.holes),
        unlogged=_to_span(end, assigned_end),
        reused=_to_span(reused_from, state.logged_end),
    )


def _to_span(start: int, stop: int) -> Span | None:
    return (start, stop) if start < stop else None


def confirm_losses(bucket: Bucket, plan: WalPlan, lost: Mapping[PartitionId, Sequence[Span]]) -> None:
    """Read the bucket again, and raise WalChanged if it now has some *lost* offsets elsewhere, or has deleted them."""
    if not lost:
        return
    current = plan_conversion(bucket, lambda _, part: part in lost) or plan
    for part, spans in lost.items():
        planned = plan.partitions[part]
        if not _is_still_lost(spans, planned, current.partitions.get(part)):
            raise WalChanged(f"the write-ahead log of {planned.key} changed while it was being read; try again")


def _is_still_lost(lost: Sequence[Span], planned: PartitionPlan, current: PartitionPlan | None) -> bool:
    if current is None:  # The topic was deleted, or the partition no longer needs the WAL.
        return False
    if current.since != planned.since:  # The partition was logged again, in later objects.
        return False
    in_no_segment = [*current.holes, *current.added, *current.stored.lost]
    uploaded_or_deleted = subtract(lost, in_no_segment)
    return not uploaded_or_deleted


def retry_if_changed[T](read: Callable[[], T]) -> T:
    """Return the result of *read*, which makes a new plan each time. Raise WalChanged if every attempt does."""
    for _ in range(_ATTEMPTS - 1):
        try:
            return read()
        except WalChanged as error:
            log.info("reading again: %s", error)
    return read()


def _read_claims(bucket: Bucket) -> list[OwnerClaim]:
    epochs = list_claimed_epochs(bucket.store, bucket.keys)
    with bucket.transfers.group() as group:
        claims = group.imap(partial(read_intact_claim, bucket), epochs)
        return [claim for claim in claims if claim is not None]


# --- Finds segments which prove that the write-ahead log (WAL) had later objects than the bucket has. Blocking.
# In own mode, a segment with a COMMIT marker is uploaded only after a cut has passed that marker
# (`broker/transactions/markers.py`). A marker beyond the last cut thus means that a later object is missing, as in a
# copy of the bucket that took the WAL before the segments. Other partitions may then lack parts of the transaction.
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


# --- Limits the offsets of the write-ahead log (WAL) by the claims of later runs. No I/O.
# An offset must never be recovered with one run's record after a later run has assigned it to another. Each claim
# lists, for each partition, the offset of its run's *first append*. From there on, whatever an earlier run has logged
# is superseded. If run 3 has logged up to offset 179 and run 5 began at 150, only the offsets below 150 are taken from
# the objects of run 3.
#
# A run normally recovers the WAL first, and begins after it. Release 0.2.0 does not know the WAL, so it begins at the
# end of the segments, and *reuses* the offsets of records that may have been acknowledged. That is reported.
class LaterRuns:
    """The runs after an epoch. The methods return ALL_OFFSETS, which is above every offset, if no run applies."""

    def __init__(self, claims: Sequence[OwnerClaim], epoch: int) -> None:
        self._claims = [claim for claim in claims if claim.epoch > epoch]
        self._ignoring_wal = list_runs_ignoring_wal(self._claims)
        """The runs of release 0.2.0. They start a topic that their claim does not list at offset 0."""

    def find_first_append(self, part: PartitionId) -> int:
        """Return the lowest offset at which any of the runs has begun to append."""
        listed = (offset for claim in self._claims if (offset := claim.first_append(part)) is not None)
        ignoring_wal = (claim.first_append(part) or 0 for claim in self._ignoring_wal)
        return min([ALL_OFFSETS, *listed, *ignoring_wal])

    def find_first_reused(self, part: PartitionId) -> int:
        """Like `find_first_append`, but only for release 0.2.0. A mirror is exempt: it fetches the same records."""
        first_appends = (claim.first_append(part) or 0 for claim in self._ignoring_wal if not claim.mirror)
        return min(first_appends, default=ALL_OFFSETS)


# --- Decides which ranges of each object of the write-ahead log a recovery uses. No I/O.
# A range is used only if its object is at or after the partition's `since`, and not after the state that the plan is
# based on. Its offsets are used only below the first append of every later run (`LaterRuns`).
class RangeFilter:
    """A filter for the ranges of each WAL object that a recovery uses.

    *partitions* must have added offsets or holes. They are identified by their row keys.
    """

    def __init__(self, plan: WalPlan, partitions: Iterable[PartitionPlan]) -> None:
        self.partitions = {to_row_key(item.part): item for item in partitions}
        self._plan = plan
        self._starts = {key: _find_first_wanted(plan) for key, plan in self.partitions.items()}
        self._waiting = sorted(self.partitions, key=lambda key: self.partitions[key].since, reverse=True)
        """The partitions whose `since` `advance_to` has not reached, with the next one last."""
        self._active: list[bytes] = []
        """The others."""
        self._epoch = -1
        """The epoch of the last position that was passed to `advance_to`."""

    def select_objects(self) -> dict[WalPosition, ObjectInfo]:
        """Return the objects that may have ranges of the partitions, in order."""
        if not self.partitions:
            return {}
        first = min(plan.since for plan in self.partitions.values())
        tail = self._plan.tail
        return {position: info for position, info in tail.objects.items() if first <= position <= tail.state_position}

    def is_needed(self, found: WalObject) -> bool:
        return any(self.iterate_needed(found))

    def iterate_needed(self, found: WalObject) -> Iterator[tuple[bytes, int]]:
        """Yield the partition and the size of each range that may have needed offsets."""
        starts = self._starts
        for key, _, stop, size_bytes, _ in found.iterate_rows():
            if stop > starts.get(key, stop) and self.partitions[key].since <= found.position:
                yield key, size_bytes

    def advance_to(self, position: WalPosition) -> dict[bytes, int]:
        """Return the offset below which a partition's ranges are used from the object at *position* on.

        The result has only the partitions whose `since` is reached now, or all reached ones if the epoch has changed.
        """
        unchanged_count = len(self._active) if position.epoch == self._epoch else 0
        self._epoch = position.epoch
        while self._waiting and self.partitions[self._waiting[-1]].since <= position:
            self._active.append(self._waiting.pop())
        changed = self._active[unchanged_count:]
        if not changed:
            return {}
        later = LaterRuns(self._plan.claims, position.epoch)
        return {key: later.find_first_append(self.partitions[key].part) for key in changed}


def _find_first_wanted(plan: PartitionPlan) -> int:
    spans = plan.holes or plan.added  # The holes precede the added offsets.
    start, _ = spans[0]
    return start
