"""What the bucket records of rewritten segments (LAYOUT.md, "Rewritten segments"). No I/O.

Aiven's manifest has no field for the segments that a rewrite replaces, and the head can be lost. So the id of a
rewritten segment has its *generation*, which exceeds that of every segment that it replaces.
"""

import os
from collections.abc import Iterable
from dataclasses import dataclass, replace
from typing import NamedTuple, Self

from tierd.base.ids import Uuid

_PREFIX = bytes.fromhex("0000207a70")
"""The text form of the id begins with `AAAgen`. Earlier releases prefer the smallest id of overlapping segments."""
_GENERATION = slice(len(_PREFIX), len(_PREFIX) + 4)
_MAX_GENERATION = 2**32 - 1
_MAX_TIME_S = _MAX_GENERATION - 2**24
"""A wrong clock must leave room for later generations."""
_IS_THINNED = 0x80
_MAX_MARKS = 8


def read_generation(segment_id: Uuid) -> int:
    """Return 0 for an original segment, and otherwise the time of its rewrite in seconds, or a later one."""
    raw = segment_id.raw
    return _MAX_GENERATION - int.from_bytes(raw[_GENERATION]) if raw.startswith(_PREFIX) else 0


def is_rewritten(segment_id: Uuid) -> bool:
    return segment_id.raw.startswith(_PREFIX)


def is_thinned(segment_id: Uuid) -> bool:
    """Return whether this rewrite or an earlier one has removed records, so that some offsets have none."""
    return is_rewritten(segment_id) and bool(segment_id.raw[_GENERATION.stop] & _IS_THINNED)


def create_rewritten_id(earlier: Iterable[Uuid], now_ms: int, *, is_thinned: bool) -> Uuid:
    """Return a random id with a generation above those of the *earlier* segments and attempts at its offsets."""
    generation = max(max(map(read_generation, earlier), default=0) + 1, min(now_ms // 1000, _MAX_TIME_S))
    first, *rest = os.urandom(7)
    flags = first | _IS_THINNED if is_thinned else first & ~_IS_THINNED
    return Uuid(_PREFIX + (_MAX_GENERATION - generation).to_bytes(4) + bytes([flags, *rest]))


class CleanMark(NamedTuple):
    """From *time_ms* on, no tier has served a record that a record below *stop* supersedes."""

    stop: int
    time_ms: int


def find_settled_end(marks: Iterable[CleanMark], before_ms: int) -> int:
    """Return the offset below which the superseded records were gone at *before_ms*."""
    return max((mark.stop for mark in marks if mark.time_ms <= before_ms), default=0)


@dataclass(frozen=True, slots=True, kw_only=True)
class RewriteState:
    """How far a partition's segments are merged and compacted. A lower offset only causes work to be repeated."""

    has_rewritten: bool = False
    """Whether the partition may have a rewritten segment. Its head then has a version that release 0.4.0 refuses."""
    earlier_end: int = 0
    """The segments below this offset may be from an earlier release, or from before a promotion."""
    compacts_earlier: bool = False
    """Whether `tierd compact TOPIC` has allowed the compaction of those segments."""
    merged_to: int = 0
    cleaned_to: int = 0
    """The keys below this offset have been applied to the segments that could be rewritten."""
    complete_to: int = 0
    """The keys below this offset have been applied to all segments."""
    marks: tuple[CleanMark, ...] = ()
    """Ascending."""
    erased_keys_to: int = 0
    """Below this offset, a segment may have lost the records of erased keys before its upload."""

    @property
    def protected_end(self) -> int:
        """The offset below which nothing may be compacted."""
        return 0 if self.compacts_earlier else self.earlier_end

    def add_mark(self, mark: CleanMark, settled_before_ms: int) -> Self:
        """Add *mark* if it reaches further, and drop those that a later settled one makes needless."""
        if mark.stop <= max((other.stop for other in self.marks), default=0):
            return self
        settled_end = find_settled_end(self.marks, settled_before_ms)
        needed = [other for other in self.marks if other.stop >= settled_end]
        return replace(self, marks=(*needed[: _MAX_MARKS - 1], mark))

    def repeat_from(self, offset: int) -> Self:
        """Forget the work from *offset* on, where other records have appeared."""
        marks = {min(mark.stop, offset): mark.time_ms for mark in reversed(self.marks)}
        return replace(
            self,
            merged_to=min(self.merged_to, offset),
            cleaned_to=min(self.cleaned_to, offset),
            complete_to=min(self.complete_to, offset),
            marks=tuple(CleanMark(*mark) for mark in sorted(marks.items())),
        )

    def truncate_to(self, offset: int) -> Self:
        return replace(self.repeat_from(offset), earlier_end=min(self.earlier_end, offset))


NO_REWRITES = RewriteState()
