"""Decides by leader epochs whether two ranges of a partition belong to one history. No I/O.

Two logs that share a leader epoch agree up to the offset at which it ends in either (KIP-279). Kafka's retention
removes old epochs, so there may be none to share. A range that begins exactly where the other ends then counts as its
continuation, because every election of an idle, expired partition leaves that state.
"""

from collections.abc import Iterable, Sequence
from itertools import pairwise
from typing import NamedTuple, Protocol

from tierd.base.offset_ranges import Span
from tierd.remote.metadata.heads import ALL_OFFSETS
from tierd.remote.segment.epoch_start import EpochStart


class LastRecord(NamedTuple):
    """The last record of a range, which identifies the history before it."""

    offset: int
    epoch: int


class _Segment(Protocol):
    @property
    def next_base(self) -> int: ...

    @property
    def epochs(self) -> Sequence[EpochStart]: ...


def find_last_record(segments: Sequence[_Segment], stop: int = ALL_OFFSETS) -> LastRecord | None:
    """Return the last record of those ascending *segments* that end at or below *stop*."""
    last = next((item for item in reversed(segments) if item.epochs and item.next_base <= stop), None)
    return None if last is None else LastRecord(last.next_base - 1, last.epochs[-1].epoch)


def find_shared_end(one: Sequence[EpochStart], other: Sequence[EpochStart]) -> int:
    """Return the offset below which the two histories are known to agree. It is 0 if they share no epoch."""
    ends, other_ends = _list_ends(one), _list_ends(other)
    last = max(ends.keys() & other_ends.keys(), default=None)
    return 0 if last is None else min(ends[last], other_ends[last])


def _list_ends(epochs: Sequence[EpochStart]) -> dict[int, int]:
    ends = {entry.epoch: following.start for entry, following in pairwise(epochs)}
    return ends | {entry.epoch: ALL_OFFSETS for entry in epochs[-1:]}


def is_continued(epochs: Sequence[EpochStart], record: LastRecord) -> bool:
    """Return whether *record* is known to belong to the history with these *epochs*."""
    if (end := _list_ends(epochs).get(record.epoch)) is not None:
        return record.offset < end
    return begins_after(epochs, record) and epochs[0].start == record.offset + 1


def begins_after(epochs: Sequence[EpochStart], record: LastRecord) -> bool:
    """Return whether the known *epochs* and their offsets are all later than *record*, so they cannot contradict it."""
    return bool(epochs) and record.epoch < epochs[0].epoch and record.offset < epochs[0].start


def are_in_order(one: LastRecord, other: LastRecord) -> bool:
    """Return whether one log can have both records. Its leader epochs never decrease."""
    earlier, later = sorted((one, other))
    return earlier.epoch <= later.epoch and (earlier.offset < later.offset or earlier == later)


def merge_epochs(entries: Iterable[EpochStart]) -> list[EpochStart]:
    """Return one ascending history. An epoch gets its lowest start, or is omitted if a later one starts before it."""
    starts: dict[int, int] = {}
    for entry in entries:
        starts[entry.epoch] = min(entry.start, starts.get(entry.epoch, entry.start))
    merged: list[EpochStart] = []
    for epoch, start in sorted(starts.items(), reverse=True):
        if not merged or start <= merged[-1].start:
            merged.append(EpochStart(epoch, start))
    return merged[::-1]


def add_compacted_epochs(epochs: Sequence[EpochStart], other: Sequence[EpochStart]) -> list[EpochStart]:
    """Complete a replica's *epochs* from the *other* history, up to the last epoch that both have.

    A replica that has copied a compacted log lacks the epochs of which no batch was left.
    """
    last = max({entry.epoch for entry in epochs} & {entry.epoch for entry in other}, default=None)
    if last is None:
        return list(epochs)
    return merge_epochs([*epochs, *(entry for entry in other if epochs[0].epoch < entry.epoch <= last)])


def find_doubtful(segments: Sequence[_Segment], epochs: Sequence[EpochStart], stop: int) -> Span | None:
    """Return the offsets below *stop* at which *segments* are not known to have the history *epochs*.

    They include expired ones, which a truncation may have given to new records.
    """
    archived = merge_epochs(entry for segment in segments for entry in segment.epochs)
    start = find_shared_end(archived, epochs)
    return (start, stop) if start < stop else None
