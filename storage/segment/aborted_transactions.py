"""The in-memory form of a segment's `.txnindex`, at 32 bytes per aborted transaction."""

from array import array
from bisect import bisect_left
from collections.abc import Iterable, Iterator

from tierd.base.errors import CorruptFile
from tierd.base.text import counted
from tierd.storage.format.snapshot_file import open_transactions, parse_snapshot
from tierd.storage.format.txn_index import ENTRY_BYTES, AbortedEntry, encode_txn_index, parse_txn_index
from tierd.storage.view import AbortedTxn


def abort_open_transactions(snapshot: bytes, offset: int, where: str) -> list[AbortedEntry]:
    """Return abort entries for the transactions that *snapshot* has open at *offset*, where a gap starts. Their outcome
    and part of their records are unknown. Raises CorruptFile."""
    firsts = open_transactions(parse_snapshot(snapshot, where) if snapshot else ())
    return [AbortedEntry(producer_id, first, offset + at, first) for at, (first, producer_id) in enumerate(firsts)]


class AbortedTransactions:
    """The aborted transactions of one segment, in marker order.

    Marker offsets and last stable offsets both ascend, which allows a binary search.
    """

    __slots__ = ("_firsts", "_markers", "_producers", "_stables")

    def __init__(self, entries: Iterable[AbortedEntry] = ()) -> None:
        self._producers = array("q")
        self._firsts = array("q")
        self._markers = array("q")
        self._stables = array("q")
        for entry in entries:
            self.add(entry)

    @classmethod
    def from_bytes(cls, raw: bytes, base: int, where: str, next_base: int | None) -> AbortedTransactions:
        """Parse the `.txnindex` of the segment [base, next_base). Raise CorruptFile if it is invalid or empty; a
        segment without aborts has no such file."""
        entries = parse_txn_index(raw, where)
        if not entries or entries[0].marker_offset < base:
            raise CorruptFile(
                where,
                0,
                f"the index is empty or starts below base offset {base} ({counted(len(entries), 'entry', 'entries')})",
            )
        if next_base is not None and entries[-1].marker_offset >= next_base:
            raise CorruptFile(where, len(raw) - ENTRY_BYTES, f"a marker is beyond the segment's end offset {next_base}")
        stable = 0
        for i, entry in enumerate(entries):
            if not stable <= entry.last_stable <= entry.marker_offset + 1:
                raise CorruptFile(where, i * ENTRY_BYTES, f"last stable offset {entry.last_stable} is out of order")
            stable = entry.last_stable
        return cls(entries)

    def add(self, entry: AbortedEntry) -> None:
        self._producers.append(entry.producer_id)
        self._firsts.append(entry.first_offset)
        self._markers.append(entry.marker_offset)
        self._stables.append(entry.last_stable)

    def __len__(self) -> int:
        return len(self._markers)

    @property
    def size_bytes(self) -> int:
        """The estimated memory use."""
        return 512 + 32 * len(self)

    def since(self, marker_offset: int) -> Iterator[AbortedEntry]:
        """Yield the entries whose marker is at or after *marker_offset*."""
        for i in range(bisect_left(self._markers, marker_offset), len(self)):
            yield self._at(i)

    def find(self, start: int, stop: int, found: list[AbortedTxn]) -> bool:
        """Add the transactions that overlap [start, stop) to *found*. Return True if later segments have no more."""
        firsts, stables, producers = self._firsts, self._stables, self._producers
        for i in range(bisect_left(self._markers, start), len(firsts)):
            if firsts[i] < stop:
                found.append(AbortedTxn(producers[i], firsts[i]))
            if stables[i] >= stop:
                return True
        return False

    def to_bytes(self, begin: int = 0) -> bytes:
        """Encode the entries from index *begin* on."""
        return encode_txn_index(map(self._at, range(begin, len(self))))

    def _at(self, i: int) -> AbortedEntry:
        return AbortedEntry(self._producers[i], self._firsts[i], self._markers[i], self._stables[i])
