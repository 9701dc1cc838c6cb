"""Plans the markers that a mirror writes in place of those that its source has removed (ENGINE.md, "Mirroring").

With them, the markers of a mirrored log agree with the aborted lists that came with its records. No I/O.
"""

from collections.abc import Collection, Mapping, Sequence
from typing import NamedTuple

from tierd.base.shell_command import format_topic_command
from tierd.storage.errors import UnsupportedBatch
from tierd.storage.format.batch_header import BatchHeader
from tierd.storage.state.fetched_outcomes import FetchedOutcome, Transaction

FetchedBatch = tuple[BatchHeader, FetchedOutcome | None]
"""A batch with the outcome of its transaction, or None outside of one. An emptied marker has UNKNOWN."""


class SubstituteMarker(NamedTuple):
    """A transaction marker that a mirror writes in place of one that its source has removed.

    It replaces the fetched batch that has its offset, if there is one.
    """

    offset: int
    producer_id: int
    outcome: FetchedOutcome


def settle_outcomes(
    stored: Mapping[Transaction, FetchedOutcome],
    batches: Sequence[FetchedBatch],
    listed: Sequence[Transaction],
    log_end: int,
    in_source: Collection[Transaction],
) -> dict[Transaction, FetchedOutcome]:
    """Return the outcomes of the open transactions: those *stored*, completed from a response and its aborted list.

    The source still has a batch of those *in_source*, so it lists them if they are aborted.
    """
    first_listed, settled = dict(sorted(listed, reverse=True)), dict(stored)
    for key, outcome in stored.items():
        producer_id, first = key
        if first_listed.get(producer_id, log_end) < (log_end if outcome is FetchedOutcome.UNKNOWN else first + 1):
            settled[key] = FetchedOutcome.ABORTED
        elif outcome is FetchedOutcome.UNKNOWN:
            settled[key] = FetchedOutcome.COMMITTED if key in in_source else _follow(producer_id, batches, log_end)
    return settled


def _follow(producer_id: int, batches: Sequence[FetchedBatch], log_end: int) -> FetchedOutcome:
    """Return the outcome of the producer's next batch, or ABORTED if a marker before it may have been removed."""
    for header, outcome in batches:
        is_next = outcome is not None and header.producer_id == producer_id
        if header.base_offset > log_end or is_next:
            return (
                FetchedOutcome.COMMITTED
                if (header.base_offset, outcome) == (log_end, FetchedOutcome.COMMITTED)
                else FetchedOutcome.ABORTED
            )
        log_end = header.next_offset
    return FetchedOutcome.UNKNOWN


def _find_doubtful(
    outcomes: Mapping[int, FetchedOutcome],
    batches: Sequence[FetchedBatch],
    listed: Sequence[Transaction],
    log_end: int,
    continuing: Collection[int],
) -> list[int]:
    """Return the producers whose marker the source may have removed, the most urgent first.

    The source keeps a marker while it has a batch of the transaction, and lists the transaction if that is aborted.
    """
    following = {batch[0].producer_id: batch for batch in reversed(batches) if batch[1] is not None}
    still_listed = {producer_id for producer_id, first in listed if first < log_end}
    ranks = {}
    for producer_id, outcome in outcomes.items():
        header, following_outcome = following.get(producer_id, (None, None))
        if header is None:
            has_marker = producer_id in (still_listed if outcome is FetchedOutcome.ABORTED else continuing)
            if not has_marker:
                ranks[producer_id] = (2 + outcome, 0)
        elif following_outcome not in (outcome, FetchedOutcome.UNKNOWN):
            ranks[producer_id] = (outcome, header.base_offset)
    return sorted(ranks, key=ranks.__getitem__)


class MarkerPlan:
    """The markers and the new outcomes of one response. Raises UnsupportedBatch if no marker fits where one must be.

    *outcomes* has the open transactions by producer id, oldest first. *lacks_offsets* is from the previous plan.
    The source is known to have the markers of the *continuing* producers. An earlier one would split a transaction.
    """

    def __init__(
        self,
        outcomes: Mapping[int, FetchedOutcome],
        batches: Sequence[FetchedBatch],
        listed: Sequence[Transaction],
        log_end: int,
        *,
        topic: str,
        lacks_offsets: bool,
        continuing: Collection[int] = (),
    ) -> None:
        self._topic = topic
        self.markers: list[SubstituteMarker] = []
        self.aborted: dict[Transaction, FetchedOutcome] = {}
        """The aborted transactions that begin in the response."""
        self.lacks_offsets = lacks_offsets
        """Whether offsets were missing, but too few for all transactions whose marker may have been among them."""
        self._open = dict(outcomes)
        self._doubtful = _find_doubtful(outcomes, batches, listed, log_end, continuing)
        free = log_end
        for header, outcome in batches:
            if free < header.base_offset:
                self.lacks_offsets = True
                for offset, producer_id in zip(range(free, header.base_offset), list(self._doubtful), strict=False):
                    self._end(producer_id, offset)
            free = header.next_offset
            if outcome is not None:
                self._add(header, outcome)
        self.lacks_offsets &= bool(self._doubtful)

    def _end(self, producer_id: int, offset: int) -> None:
        self.markers.append(SubstituteMarker(offset, producer_id, self._open.pop(producer_id)))
        if producer_id in self._doubtful:
            self._doubtful.remove(producer_id)

    def _add(self, header: BatchHeader, outcome: FetchedOutcome) -> None:
        producer_id = header.producer_id
        known = self._open.get(producer_id)
        if known is None and header.control:
            if self.lacks_offsets and self._doubtful:  # this marker ends nothing
                self._end(self._doubtful[0], header.last_offset)
        elif known is None:
            self._open[producer_id] = outcome
            if outcome is FetchedOutcome.ABORTED:
                self.aborted[producer_id, header.base_offset] = outcome
        elif known is outcome is not FetchedOutcome.UNKNOWN:
            if header.control:
                del self._open[producer_id]
        elif header.control or outcome is FetchedOutcome.ABORTED or not header.count:
            self._end(producer_id, header.last_offset)
        else:
            raise UnsupportedBatch(
                f"the source has removed the marker of an aborted transaction of producer {producer_id}, and no offset "
                f"is free for another one before that producer's committed records at offset {header.base_offset}; "
                f"run {format_topic_command('refetch', self._topic)}"
            )
