"""Decides which offsets the WAL adds to the segments (LAYOUT.md, "Recovering from the WAL"). Downloads no batches."""

import logging
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import TypeVar

from tierd.archive.listing.folders import PartitionKey
from tierd.archive.wal.later_runs import LaterRuns
from tierd.archive.wal.logged_ends import expects_wal, has_wal_keys, read_intact_claim, read_last_run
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

T = TypeVar("T")

_ATTEMPTS = 5


class WalChanged(RemoteUnavailable):
    """A running daemon has moved records of the plan into segments or later objects. Start again with a new plan."""


@dataclass(frozen=True, slots=True, kw_only=True)
class PartitionPlan:
    part: PartitionId
    topic: str
    stored: StoredLog
    since: WalPosition
    log_start: int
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
) -> WalPlan | None:
    """Like `read_plan`, but return None if the bucket has no WAL."""
    if not has_wal_keys(bucket) and not expects_wal(read_last_run(bucket) if claims is None else claims):
        return None
    return read_plan(bucket, wants, claims)


def read_plan(
    bucket: Bucket, wants: Callable[[str, PartitionId], bool], claims: Sequence[OwnerClaim] | None = None
) -> WalPlan:
    """Plan the conversion of the wanted partitions. Blocking. Raise RemoteUnavailable or NewerFormat.

    The segments are read after the state, which relies on them. Next to a running daemon, they may end after the cut.
    """
    claims = _read_claims(bucket) if claims is None else claims
    tail = read_wal_tail(bucket, claims)
    wanted = [
        PartitionKey(state.topic, part.topic_id, part.partition)
        for part, state in tail.state.items()
        if wants(state.topic, part)
    ]
    return build_plan(tail, claims, read_stored_logs(bucket, wanted, claims))


def build_plan(tail: WalTail, claims: Sequence[OwnerClaim], stored: Mapping[PartitionId, StoredLog]) -> WalPlan:
    """Plan the partitions that are in both *stored* and the state. No I/O."""
    later = LaterRuns(claims, tail.state_position.epoch)
    states = (state for part, state in tail.state.items() if part in stored)
    partitions = {state.part: _plan_partition(state, later, stored[state.part]) for state in states}
    return WalPlan(tail=tail, claims=claims, partitions=partitions)


def _plan_partition(state: PartitionState, later: LaterRuns, stored: StoredLog) -> PartitionPlan:
    limit = later.find_first_append(state.part)
    logged_end = min(state.logged_end, limit)
    log_start = max(stored.log_start, min(state.log_start, limit))
    end = max(stored.end, logged_end, log_start)
    accepted = [(gap.start, gap.stop) for gap in stored.gaps]
    reused_from = later.find_first_reused(state.part)
    return PartitionPlan(
        part=state.part,
        topic=state.topic,
        stored=stored,
        since=state.since,
        log_start=log_start,
        end=end,
        added=subtract(intersect([(stored.end, logged_end)], log_start, end), accepted),
        holes=subtract(intersect(stored.holes, log_start, end), accepted),
        unlogged=_to_span(end, min(state.log_end, limit)),
        reused=_to_span(max(reused_from, state.log_start), state.logged_end),
    )


def _to_span(start: int, stop: int) -> Span | None:
    return (start, stop) if start < stop else None


def confirm_losses(bucket: Bucket, plan: WalPlan, lost: Mapping[PartitionId, Sequence[Span]]) -> None:
    """Read the bucket again, and raise WalChanged if it now has some *lost* offsets elsewhere, or has deleted them."""
    if not lost:
        return
    current = plan_conversion(bucket, lambda _, part: part in lost) or plan
    for part, spans in lost.items():
        before, now = plan.partitions[part], current.partitions.get(part)
        if now is None or now.since != before.since or subtract(spans, [*now.holes, *now.added, *now.stored.lost]):
            raise WalChanged(f"the write-ahead log of {before.key} changed while it was being read; try again")


def retry_if_changed(read: Callable[[], T]) -> T:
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
