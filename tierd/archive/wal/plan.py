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
later run's first append on belong to that run (`later_runs.py`).

    Event                                 What the recovery does
    An earlier object, or a chunk of      It reports the added offsets that no other object has as lost, and keeps the
    one, is missing or corrupt            later ones. `log_history.py` hides the transactions that may lack a part.
    The newest object is missing, or its  It uses the newest state that is readable, in an object or in the WAL record.
    state is corrupt                      If that is an earlier one, it reports the end of every partition as unknown.
    The newest objects were deleted       It reports the same if a segment has a later commit (`late_commits.py`).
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
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial

from tierd.archive.catalog.remote_segment import RemoteSegment
from tierd.archive.listing.folders import PartitionKey
from tierd.archive.wal.late_commits import check_for_late_commits
from tierd.archive.wal.later_runs import LaterRuns
from tierd.archive.wal.presence import expects_wal, has_wal_keys, read_intact_claim, read_last_run
from tierd.archive.wal.stored_logs import StoredLog, read_stored_logs
from tierd.archive.wal.tail import WalTail, read_wal_tail
from tierd.base.errors import RemoteUnavailable
from tierd.base.ids import PartitionId
from tierd.base.offset_ranges import Span, intersect, subtract
from tierd.remote.metadata.claims import OwnerClaim, list_claimed_epochs
from tierd.remote.object_keys import WAL_START, WalPosition
from tierd.remote.store_factory import Bucket
from tierd.remote.wal.tables import PartitionState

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
