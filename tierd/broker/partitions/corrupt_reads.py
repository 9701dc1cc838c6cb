"""The reads of a partition that have found corrupt data. Event loop thread only."""

from collections.abc import Iterator
from dataclasses import dataclass, replace

from tierd.base.errors import CorruptFile


@dataclass(frozen=True, slots=True, kw_only=True)
class CorruptRead:
    """What is needed to repeat a read. It counts as a problem until that succeeds; see `UnreadableMonitor`."""

    offset: int
    max_bytes: int
    committed: bool
    is_remote: bool
    """Whether the corrupt data is in the bucket, and not in a local file."""
    detail: str


class CorruptReads:
    """One read for each damaged place, so that the repair of one does not hide another. The oldest comes first."""

    __slots__ = ("_reads",)

    def __init__(self) -> None:
        self._reads: dict[tuple[str, int], CorruptRead] = {}

    def __bool__(self) -> bool:
        return bool(self._reads)

    def __iter__(self) -> Iterator[CorruptRead]:
        return iter(list(self._reads.values()))

    def add(self, error: CorruptFile, *, offset: int, max_bytes: int, committed: bool, is_remote: bool) -> None:
        self._reads[error.where, error.position] = CorruptRead(
            offset=offset, max_bytes=max_bytes, committed=committed, is_remote=is_remote, detail=str(error)
        )

    def update(self, read: CorruptRead, error: CorruptFile) -> None:
        """Note that *read* has failed again with *error*, which may name another place."""
        self.remove(read)
        self._reads = {(error.where, error.position): replace(read, detail=str(error))} | self._reads

    def remove(self, read: CorruptRead) -> None:
        self._reads = {place: other for place, other in self._reads.items() if other is not read}

    def note_remote_success(self, offset: int, *, committed: bool) -> None:
        """Forget the reads that this one has repeated. Only one with *committed* uses the transaction indexes."""
        for read in self:
            if read.is_remote and read.offset == offset and (committed or not read.committed):
                self.remove(read)

    def find_first(self, log_start: int) -> CorruptRead | None:
        """Return the read to report. A local file can outlast the offset from which a read has reached it."""
        return next((read for read in self if read.offset >= log_start or not read.is_remote), None)
