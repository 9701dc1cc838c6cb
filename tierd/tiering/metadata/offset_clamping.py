"""Fits a group's committed offset to a recovered log, for restore, replay and `serve --recover`. Pure.

An offset outside the log would let `auto.offset.reset` skip records. So would one above a truncation, as by an unclean
election, that replaced what the group had read. Two leader epochs can show a truncation, if a later epoch starts below
the offset:

- `log_epoch`, in which tierd first saw the log reach the offset, proves it. The offset is lowered.
- `leader_epoch`, which the client committed, only suggests it, because some clients commit the same epoch for years.
  Lowering their offsets would repeat those years, so the offset is kept and reported as *unverified*.
"""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from enum import StrEnum
from typing import NamedTuple

from tierd.base.text import counted, printable
from tierd.config.topic_names import MAX_CHARS
from tierd.remote.metadata.group_offset_files import GroupOffset

_MAX_LISTED = 20


class LoweredReason(StrEnum):
    """Why a committed offset cannot be kept. The values appear in JSON output."""

    TRUNCATED = "truncated"
    LOG_END = "log_end"
    LATER_COMMIT = "later_commit"


@dataclass(frozen=True, slots=True, order=True)
class LoweredOffset:
    """A committed offset that cannot be kept. Field names are JSON keys."""

    group: str
    topic: str
    partition: int
    committed: int
    offset: int
    reason: LoweredReason

    def __str__(self) -> str:
        why = "the log ends there"
        if self.reason is LoweredReason.TRUNCATED:
            why = "the log was truncated there after the commit, and the records that follow are new"
        elif self.reason is LoweredReason.LATER_COMMIT:
            why = "the archive has no offset that the group committed before the selected time"
        return f"{_name_offset(self)} is lowered from {self.committed} to {self.offset}, because {why}"


@dataclass(frozen=True, slots=True)
class UnverifiedCommit:
    """A recovered offset that may be above a truncation. Field names are JSON keys."""

    group: str
    topic: str
    partition: int
    offset: int
    epoch_end: int
    """Where the committed leader epoch ends in the recovered log."""

    def __str__(self) -> str:
        return (
            f"{_name_offset(self)} is {self.offset}, but its leader epoch ends at {self.epoch_end}. If the source's "
            "log was truncated there, as by an unclean election, move the group back, or it skips the records between "
            "these offsets. Otherwise, its client has only committed an outdated epoch"
        )


def _name_offset(item: LoweredOffset | UnverifiedCommit) -> str:
    return f"group {printable(item.group)}: the offset of {printable(item.topic, MAX_CHARS)}-{item.partition}"


class ClampedOffset(NamedTuple):
    entry: GroupOffset
    """What to commit for the group."""
    lowered: LoweredOffset | None
    unverified: UnverifiedCommit | None


def clamp_offset(
    group: str, committed: GroupOffset, start: int, end: int, epoch_starts: Mapping[int, int], cut_ms: int | None = None
) -> ClampedOffset:
    """Move *committed* into the log [start, end), given the first offset of each of its leader epochs.

    An offset that was committed after *cut_ms* becomes *start*. With that offset, the group would skip input whose
    output the cut has removed, and without any, `auto.offset.reset` could skip it too.
    """

    def find_end(epoch: int | None) -> int:
        later = (first for other, first in epoch_starts.items() if epoch is not None and other > epoch)
        return min(later, default=committed.offset)

    offset = max(start, min(committed.offset, end, find_end(committed.log_epoch)))
    # Consumers ignore metadata with a leader epoch below the committed one, and go back to the end of a stale one.
    epoch = committed.leader_epoch
    epoch_end = find_end(epoch)
    keeps_epoch = offset == committed.offset <= epoch_end and epoch in epoch_starts
    entry = replace(committed, offset=offset, leader_epoch=epoch if keeps_epoch else None, log_epoch=None)
    reason = LoweredReason.LOG_END if offset == end else LoweredReason.TRUNCATED
    if cut_ms is not None and committed.commit_ms > cut_ms and offset > start:
        entry = replace(entry, offset=start, leader_epoch=None, metadata="")
        reason = LoweredReason.LATER_COMMIT

    lowered = unverified = None
    if entry.offset < committed.offset:
        lowered = LoweredOffset(group, entry.topic, entry.partition, committed.offset, entry.offset, reason)
    if entry.offset > max(start, epoch_end):
        unverified = UnverifiedCommit(group, entry.topic, entry.partition, entry.offset, max(start, epoch_end))
    return ClampedOffset(entry, lowered, unverified)


def describe_lowered(lowered: Sequence[LoweredOffset]) -> Iterator[str]:
    """Yield a bounded number of lines, truncations first."""
    yield from map(str, sorted(lowered, key=lambda item: item.reason is LoweredReason.LOG_END)[:_MAX_LISTED])
    if more := len(lowered[_MAX_LISTED:]):
        yield f"{counted(more, 'more offset is', 'more offsets are')} lowered; --json lists all"


def describe_unverified_commits(unverified: Sequence[UnverifiedCommit]) -> Iterator[str]:
    """Yield a bounded number of warnings."""
    yield from (f"WARNING: {item}" for item in unverified[:_MAX_LISTED])
    if more := len(unverified[_MAX_LISTED:]):
        yield f"WARNING: {counted(more, 'more offset')} may be above a truncation; --json lists all"
