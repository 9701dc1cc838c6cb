"""Derives the state of the next object of the write-ahead log from the previous state and a cut. No I/O.

A cut names only the partitions that have changed, but every state has all rows, so that the newest object alone tells a
recovery what to expect. A row's `logged_end` changes only if the cut's ranges for it go into the object. The row of a
partition that is no longer logged stays while the WAL may have records of it that are stored nowhere else.
"""

from collections.abc import Callable, Container, Mapping
from dataclasses import dataclass, field, replace

from tierd.base.ids import PartitionId, Uuid
from tierd.remote.object_keys import WAL_START, WalPosition
from tierd.remote.wal.cut import Cut, PartitionUpdate
from tierd.remote.wal.tables import PartitionState

State = Mapping[PartitionId, PartitionState]


@dataclass(frozen=True, slots=True)
class StateTable:
    rows: State = field(default_factory=dict)
    unlogged: frozenset[PartitionId] = frozenset()
    """The rows of the partitions that the broker does not log now."""

    def apply(self, cut: Cut, epoch: int, names: Mapping[Uuid, str], left_out: Container[PartitionId]) -> StateTable:
        """Return the table after *cut*. A partition whose topic is not in *names* is ignored."""
        if not cut.partitions and not cut.removed:
            return self
        rows = dict(self.rows)
        position = WalPosition(epoch, cut.sequence)
        for update in cut.partitions:
            topic = names.get(update.part.topic_id)
            if topic is None:
                continue
            old = rows.get(update.part) or _create_row(update.part, topic, position)
            if update.part in left_out:
                rows[update.part] = _keep_end(old, update)
            else:
                rows[update.part] = _advance(old, update, epoch)
        unlogged = self.unlogged.union(part for part in cut.removed if part in rows)
        if unlogged:
            unlogged = unlogged.difference(update.part for update in cut.partitions)
        return StateTable(rows, unlogged)

    def prune(self, keeps_row: Callable[[PartitionState], bool]) -> StateTable:
        """Return the table without the unlogged rows that are no longer needed."""
        dropped = {part for part in sorted(self.unlogged) if not keeps_row(self.rows[part])}
        if not dropped:
            return self
        rows = {part: row for part, row in self.rows.items() if part not in dropped}
        return StateTable(rows, self.unlogged - dropped)

    def build_state(self, cut: Cut) -> State:
        """Return the rows to store. An offline partition, or one that lacks a COMMIT marker, may be incomplete."""
        incomplete = filter(None, map(self.rows.get, cut.incomplete))
        # The row of an offline partition comes from the previous run, which may have raised it already.
        unraised = (row for row in incomplete if row.log_end != row.logged_end + 1)
        raised = {row.part: replace(row, log_end=row.log_end + 1) for row in unraised}
        for part, topic, log_end in cut.offline:
            row = raised.get(part) or self.rows.get(part) or _create_row(part, topic, WAL_START)
            if log_end > row.log_end:
                raised[part] = replace(row, log_end=log_end)
        return {**self.rows, **raised} if raised else self.rows


def _create_row(part: PartitionId, topic: str, since: WalPosition) -> PartitionState:
    return PartitionState(part=part, topic=topic, log_start=0, logged_end=0, log_end=0, leader_epoch=-1, since=since)


def _keep_end(old: PartitionState, update: PartitionUpdate) -> PartitionState:
    return replace(old, log_start=update.log_start, log_end=max(update.log_end, old.logged_end))


def _advance(old: PartitionState, update: PartitionUpdate, epoch: int) -> PartitionState:
    """The retry of a stored, unconfirmed cut may take fewer batches. The bucket still has the others."""
    since = old.since if update.since_sequence is None else WalPosition(epoch, update.since_sequence)
    if since == old.since and update.logged_end < old.logged_end:
        return _keep_end(old, update)
    return PartitionState(
        part=old.part,
        topic=old.topic,
        log_start=update.log_start,
        logged_end=update.logged_end,
        log_end=max(update.log_end, update.logged_end),
        leader_epoch=update.leader_epoch,
        since=since,
    )
