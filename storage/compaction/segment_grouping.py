"""Groups adjacent segments that compaction merges into one, based on their sizes before compaction."""

from collections.abc import Sequence
from dataclasses import dataclass

from tierd.storage.compaction.job import SourceSegment
from tierd.storage.format.offset_index import MAX_RELATIVE


@dataclass(frozen=True, slots=True)
class SizedSegment:
    """A source segment with the current sizes of its index files."""

    source: SourceSegment
    index_bytes: int
    time_index_bytes: int


class _Group:
    """Adjacent segments and their total sizes."""

    def __init__(self, first: SizedSegment) -> None:
        self.members = [first]
        self._log_bytes = first.source.size_bytes
        self._index_bytes = first.index_bytes
        self._time_index_bytes = first.time_index_bytes

    def take(self, sized: SizedSegment, segment_bytes: int, index_bytes: int) -> bool:
        """Add *sized* and return True, unless the group would become too large."""
        log_bytes = self._log_bytes + sized.source.size_bytes
        index = self._index_bytes + sized.index_bytes
        times = self._time_index_bytes + sized.time_index_bytes
        offset_overflow = sized.source.next_base - 1 - self.members[0].source.base > MAX_RELATIVE
        if (
            log_bytes > segment_bytes
            or max(index, times) > index_bytes
            or (offset_overflow and sized.source.size_bytes)
        ):
            return False
        self._log_bytes, self._index_bytes, self._time_index_bytes = log_bytes, index, times
        self.members.append(sized)
        return True


def group_segments(sources: Sequence[SizedSegment], segment_bytes: int, index_bytes: int) -> list[list[SizedSegment]]:
    """Split *sources* into groups whose logs total at most *segment_bytes*, whose indexes of each kind total at most
    *index_bytes*, and whose relative offsets fit in an index entry."""
    result: list[_Group] = []
    for sized in sources:
        if not (result and result[-1].take(sized, segment_bytes, index_bytes)):
            result.append(_Group(sized))
    return [group.members for group in result]
