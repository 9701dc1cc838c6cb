"""What the broker and the tierer exchange when tierd continues the logs of a Kafka cluster in own mode."""

from dataclasses import dataclass

from tierd.base.ids import PartitionId


@dataclass(frozen=True, slots=True, kw_only=True)
class ContinuedLog:
    """A log that has come from Kafka, before tierd appends anything to it."""

    part: PartitionId
    start: int
    end: int
    intact_end: int
    """Where the first transaction without a marker begins, or the log differs from Kafka's, or else `end`."""
    gaps: tuple[tuple[int, int], ...] = ()
    """The ranges [start, stop) that Kafka had, but the log lacks."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ResumePoint:
    """Where Kafka's groups continue."""

    offsets: bytes | None
    """An encoded `GroupFile`. None if the bucket has no readable one, or if a promotion has replaced it."""
    notes: tuple[str, ...] = ()
    """What the operator must know about these offsets."""
    is_cut: bool = False
    """Whether the logs end at a cut, to which the offsets belong."""
