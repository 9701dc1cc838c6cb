"""Tells erased records from the later ones to which Kafka gave the same offsets after a truncation. No I/O.

The leader epoch is the evidence (remote/PROTOCOLS.md, "Displaced records from pins").
"""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import NamedTuple

from tierd.remote.metadata.heads import ALL_OFFSETS, Head, HeadFields, with_erased_to
from tierd.remote.segment.epoch_start import EpochStart
from tierd.tiering.model.erasure import ErasedPartition


class ReusedRange(NamedTuple):
    """Offsets [start, stop) that the topic's name hides as erased, although their records in *epoch* were not."""

    epoch: int
    start: int
    stop: int


@dataclass(frozen=True, slots=True, order=True)
class ErasedRecords:
    """What the erasures of one partition cover. A later state compares greater. The field names are a format."""

    hidden_to: int = 0
    """The partition's own folder stores nothing below this offset."""
    last_epoch: int = -1
    """No record of a later leader epoch is erased. -1: unknown, so all epochs are."""
    end: int = 0
    """The records up to `last_epoch` are erased below this offset."""
    before_epoch: int = 0
    """The records of earlier epochs are erased at any offset."""

    @classmethod
    def of(cls, head: HeadFields | None) -> ErasedRecords:
        if head is None:
            return cls()
        if head.erased_all or head.erased_epoch is None:
            return cls(head.erased_end, end=head.erased_end, before_epoch=head.erased_before_epoch)
        end = head.erased_to if head.erased_epoch_end is None else head.erased_epoch_end
        return cls(head.erased_to, head.erased_epoch, end, head.erased_before_epoch)

    @property
    def has_epoch(self) -> bool:
        return self.last_epoch >= 0

    def end_in(self, epoch: int) -> int:
        """Return the offset below which the records of *epoch* are erased."""
        if epoch < self.before_epoch:
            return ALL_OFFSETS
        return self.end if not self.has_epoch or epoch <= self.last_epoch else 0

    def find_remaining(self, epochs: Sequence[EpochStart], stop: int = ALL_OFFSETS) -> list[ReusedRange]:
        """Return the offsets below *stop* that are not erased in a log with these *epochs*. They are contiguous."""
        stops = [*(entry.start for entry in epochs[1:]), stop]
        ranges = (
            ReusedRange(entry.epoch, max(entry.start, self.end_in(entry.epoch)), min(next_start, stop))
            for entry, next_start in zip(epochs, stops, strict=False)
        )
        return [found for found in ranges if found.start < found.stop]

    def find_reused(self, epochs: Sequence[EpochStart]) -> list[ReusedRange]:
        return self.find_remaining(epochs, self.hidden_to)


def with_erasure(head: Head, erased: ErasedPartition, *, is_complete: bool) -> Head:
    """Record an erasure, which may be repeated or outdated. One that *is_complete* has no time limit."""
    epoch, known = erased.leader_epoch, ErasedRecords.of(head)
    new = with_erased_to(head, erased.stop, erased_all=erased.erases_all)
    if new.erased_to > head.erased_to:
        last_epoch = None if epoch is None else max(epoch, head.erased_epoch or 0)
        new = replace(new, erased_epoch=last_epoch, erased_epoch_end=new.erased_to)
    if epoch is None or not is_complete:
        return new
    new = replace(new, erased_before_epoch=max(epoch, head.erased_before_epoch))
    if new.erased_epoch is None:  # an erasure of unknown epoch may have been in this one
        return replace(new, erased_epoch=epoch, erased_epoch_end=new.erased_to)
    if new.erased_to == head.erased_to and (epoch, erased.stop) > (known.last_epoch, known.end):
        return replace(new, erased_epoch=epoch, erased_epoch_end=erased.stop)
    return new
