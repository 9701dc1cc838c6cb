"""The one account of a partition's missing offsets: which are recorded as lost, and in which state. No I/O.

A reader supplies the holes that it has found, and reports the losses that it gets back. Unverified ranges and displaced
records are not known losses, so they are kept elsewhere. ARCHITECTURE.md ("Missing offsets") has each command's
response to each state.
"""

from bisect import bisect_right
from collections.abc import Iterable
from dataclasses import dataclass
from enum import Enum, auto
from functools import cached_property
from itertools import pairwise
from typing import NamedTuple

from tierd.base.offset_ranges import Span, intersect, merge_spans, subtract
from tierd.remote.metadata.heads import Gap, HeadFields


class LossState(Enum):
    """The state of a missing offset. If several states apply to an offset, the first one counts."""

    PURGED = auto()
    """An application had consumed and purged the records before they were archived."""
    EXPIRED = auto()
    """Retention deleted them before they were uploaded. Only a reader that includes deleted records meets them."""
    ACCEPTED = auto()
    UNACCEPTED = auto()

    @property
    def is_accepted(self) -> bool:
        """Whether no later read is expected to return the records."""
        return self is not LossState.UNACCEPTED


class Loss(NamedTuple):
    """Missing offsets [start, stop) that have the same state."""

    start: int
    stop: int
    state: LossState


@dataclass(frozen=True)
class LossMap:
    """What is recorded about the missing offsets of one partition."""

    gaps: tuple[Gap, ...] = ()
    """The accepted and the purged ranges, ascending."""
    never_uploaded: tuple[Span, ...] = ()
    """The ranges that the local log had lost before their upload."""
    expired: tuple[Gap, ...] = ()

    @classmethod
    def of(cls, head: HeadFields | None) -> LossMap:
        return cls() if head is None else cls(head.gaps, head.lost, head.expired_gaps)

    @cached_property
    def gap_spans(self) -> tuple[Span, ...]:
        return _to_spans(self.gaps)

    @cached_property
    def purged(self) -> tuple[Gap, ...]:
        return tuple(gap for gap in self.gaps if gap.purged_by is not None)

    @cached_property
    def purged_spans(self) -> tuple[Span, ...]:
        return _to_spans(self.purged)

    @cached_property
    def recorded(self) -> tuple[Span, ...]:
        """The offsets that are missing even if a segment spans them, ascending."""
        return tuple(merge_spans([*self.never_uploaded, *self.gap_spans]))

    def find_state(self, offset: int) -> LossState:
        """Return the state of an offset that is missing."""
        for state, spans in self._spans_by_state.items():
            at = bisect_right(spans, offset, key=lambda span: span[0])
            if at and offset < spans[at - 1][1]:
                return state
        return LossState.UNACCEPTED

    def classify(self, start: int, stop: int) -> list[Loss]:
        """Split the missing offsets [start, stop) by state."""
        inside = (span for spans in self._spans_by_state.values() for span in intersect(spans, start, stop))
        bounds = sorted({start, stop, *(offset for span in inside for offset in span)})
        losses: list[Loss] = []
        for first, end in pairwise(bounds):
            state = self.find_state(first)
            is_continuation = bool(losses) and losses[-1].state is state
            losses.append(Loss(losses.pop().start if is_continuation else first, end, state))
        return losses

    def classify_transaction(self, start: int, stop: int, gap_start: int | None) -> list[Loss]:
        """Split the records [start, stop) of a transaction with an unknown outcome by state.

        *gap_start* is the first missing offset at which the transaction is open, if there is one. Once that offset is
        accepted, no read will find the outcome, so the records are accepted with it.
        """
        if gap_start is not None and (state := self.find_state(gap_start)).is_accepted:
            return [Loss(start, stop, state)]
        return self.classify(start, stop)

    def list_losses(self, selected: Span, holes: Iterable[Span] = ()) -> list[Loss]:
        """Return the *selected* offsets that are recorded as lost or are in one of the *holes*, ascending."""
        missing = merge_spans(intersect([*holes, *self.recorded], *selected))
        return [loss for span in missing for loss in self.classify(*span)]

    def list_unaccepted(self, missing: Iterable[Span]) -> list[Span]:
        return subtract(missing, [span for spans in self._spans_by_state.values() for span in spans])

    def list_reasons(self, start: int, stop: int) -> list[str]:
        """Return why the offsets in [start, stop) were accepted."""
        return [gap.reason for gap in (*self.gaps, *self.expired) if gap.start < stop and start < gap.stop]

    @cached_property
    def _spans_by_state(self) -> dict[LossState, list[Span]]:
        return {
            LossState.PURGED: merge_spans(self.purged_spans),
            LossState.EXPIRED: merge_spans(_to_spans(self.expired)),
            LossState.ACCEPTED: merge_spans(self.gap_spans),
        }


def _to_spans(gaps: Iterable[Gap]) -> tuple[Span, ...]:
    return tuple((gap.start, gap.stop) for gap in gaps)
