"""A memory-bounded LRU cache of the indexes of closed segments. Event loop thread only."""

from collections import OrderedDict
from collections.abc import Callable
from functools import partial

from tierd.base.errors import CorruptFile
from tierd.storage.segment.index_rebuild import RebuiltIndexes, RebuiltTxnIndex, RepairQueue, StagedFiles
from tierd.storage.segment.segment import AbortedTransactions, Segment, SegmentIndexes, read_aborted, read_indexes

DEFAULT_LIMIT_BYTES = 16 * 1024 * 1024

_Key = tuple[Segment, bool]
"""True selects the segment's transaction index, False its offset and time indexes."""


class IndexCache:
    """An LRU cache of the indexes of closed segments.

    A corrupt index is rebuilt from the `.log` on first use. RepairInProgress is raised until that has finished.
    """

    def __init__(
        self,
        remake: Callable[[Segment, int], RebuiltIndexes],
        remake_aborted: Callable[[Segment, CorruptFile], RebuiltTxnIndex],
        repairs: RepairQueue,
        limit_bytes: int = DEFAULT_LIMIT_BYTES,
    ) -> None:
        """*remake* rebuilds the offset and time indexes for a given number of a segment's bytes, and *remake_aborted*
        rebuilds its transaction index. Both may run in any thread."""
        self._remake = remake
        self._remake_aborted = remake_aborted
        self._repairs = repairs
        self._limit_bytes = limit_bytes
        self._used_bytes = 0
        self._entry_bytes: OrderedDict[_Key, int] = OrderedDict()
        self._aborted: dict[Segment, AbortedTransactions] = {}
        self._staged: dict[Segment, StagedFiles] = {}

    @property
    def used_bytes(self) -> int:
        return self._used_bytes

    def of(self, segment: Segment) -> SegmentIndexes:
        """Return the indexes of a closed segment. Raises OSError, and CorruptFile if the `.log` is corrupt."""
        loaded = segment.loaded
        if loaded is not None:
            if (segment, False) in self._entry_bytes:
                self._entry_bytes.move_to_end((segment, False))
            return loaded
        try:
            loaded = read_indexes(segment, None)
        except CorruptFile:
            return self.renew(segment)
        self.keep(segment, loaded)
        return loaded

    def renew(self, segment: Segment) -> SegmentIndexes:
        """Rebuild the indexes of a closed or active segment after an entry proved wrong."""
        self._remove((segment, False))
        self._repairs.do(segment, partial(self._rebuild, segment, segment.size_bytes))
        rebuilt = segment.loaded if segment.builder is None else segment.builder
        assert rebuilt is not None
        return SegmentIndexes(rebuilt.offsets, rebuilt.times)

    def _rebuild(self, segment: Segment, size_bytes: int) -> Callable[[], None]:
        remade = self._remake(segment, size_bytes)
        return lambda: self.take(remade)

    def take(self, remade: RebuiltIndexes) -> None:
        """Install rebuilt indexes, unless the segment has been removed. Raises OSError."""
        segment, indexes = remade.files.segment, remade.indexes
        builder = segment.builder
        if builder is None and segment.size_bytes > remade.size_bytes:
            remade.files.discard()  # the segment grew and was closed meanwhile, so these are incomplete
        elif not (segment.checked or segment.gone):
            self.keep(segment, indexes)
            self._staged[segment] = remade.files
        elif remade.files.put():
            if builder is None:
                self.keep(segment, indexes)
                return
            indexes.offsets.go_on_with(builder.offsets, remade.size_bytes)
            indexes.times.go_on_with(builder.times, remade.next_offset)
            builder.offsets, builder.times = indexes.offsets, indexes.times

    def unsettled(self, segment: Segment) -> StagedFiles | None:
        """Hand over the staged index files of *segment*, which the caller installs after validating it. Until then the
        old files stay on disk, because they may be evidence of lost offsets."""
        return self._staged.pop(segment, None)

    def aborted(self, segment: Segment, next_base: int | None) -> AbortedTransactions:
        """Return the aborted transactions whose marker is in *segment*, which ends at *next_base*. Raises OSError, and
        CorruptFile if the transaction index is corrupt and cannot be rebuilt."""
        if segment.aborted is not None:
            return segment.aborted
        entries = self._aborted.get(segment)
        if entries is not None:
            self._entry_bytes.move_to_end((segment, True))
            return entries
        try:
            entries = read_aborted(segment, next_base)
        except CorruptFile as error:
            self._repairs.do(segment, partial(self._rebuild_txn_index, segment, error))
            return self._aborted[segment]
        self.keep_aborted(segment, entries)
        return entries

    def _rebuild_txn_index(self, segment: Segment, why: CorruptFile) -> Callable[[], None]:
        remade = self._remake_aborted(segment, why)

        def take() -> None:
            if remade.put():
                self.keep_aborted(segment, remade.entries)

        return take

    def keep(self, segment: Segment, loaded: SegmentIndexes) -> None:
        """Cache the indexes of *segment*, evicting others if the limit is exceeded."""
        self._remove((segment, False))
        segment.loaded = loaded
        self._add((segment, False), loaded.size_bytes)

    def keep_aborted(self, segment: Segment, entries: AbortedTransactions) -> None:
        """Cache *entries* as the aborted transactions of *segment*."""
        self._remove((segment, True))
        self._aborted[segment] = entries
        self._add((segment, True), entries.size_bytes)

    def forget(self, segment: Segment) -> None:
        self._remove((segment, False))
        self._remove((segment, True))
        if (files := self._staged.pop(segment, None)) is not None:
            files.discard()

    def _add(self, key: _Key, size_bytes: int) -> None:
        self._entry_bytes[key] = size_bytes
        self._used_bytes += size_bytes
        while self._used_bytes > self._limit_bytes and len(self._entry_bytes) > 1:
            self._remove(next(iter(self._entry_bytes)))

    def _remove(self, key: _Key) -> None:
        self._used_bytes -= self._entry_bytes.pop(key, 0)
        segment, aborted = key
        if aborted:
            self._aborted.pop(segment, None)
        else:
            segment.loaded = None
