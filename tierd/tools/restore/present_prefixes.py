"""The planned segments that a restored directory has, with the sizes that rewrites have given them."""

from array import array
from collections.abc import Callable, Iterator, Sequence
from typing import overload

from tierd.tiering.download.segment_prefix import SegmentPrefix


class PresentPrefixes(Sequence[SegmentPrefix]):
    """Like a list of those *planned* prefixes that are present, but with eight bytes of memory for each."""

    def __init__(self, planned: Sequence[SegmentPrefix], is_present: Callable[[SegmentPrefix], bool]) -> None:
        self._planned = planned
        self._indexes = array("q", (at for at, prefix in enumerate(planned) if is_present(prefix)))
        self._rewritten: dict[int, SegmentPrefix] = {}

    def __len__(self) -> int:
        return len(self._indexes)

    @overload
    def __getitem__(self, index: int) -> SegmentPrefix: ...
    @overload
    def __getitem__(self, index: slice) -> Sequence[SegmentPrefix]: ...
    def __getitem__(self, index: int | slice) -> SegmentPrefix | Sequence[SegmentPrefix]:
        if isinstance(index, slice):
            return [self[at] for at in range(len(self))[index]]
        return self._rewritten.get(self._indexes[index]) or self._planned[self._indexes[index]]

    def __iter__(self) -> Iterator[SegmentPrefix]:
        return (self[at] for at in range(len(self)))

    def __setitem__(self, index: int, prefix: SegmentPrefix) -> None:
        if prefix != self[index]:
            self._rewritten[self._indexes[index]] = prefix
