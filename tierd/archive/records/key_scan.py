"""The first pass of `--latest-per-key`: finds the offsets of the last record of each key. Blocking."""

from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Sequence
from contextlib import closing
from functools import partial
from itertools import groupby
from operator import attrgetter
from typing import cast

from tierd.archive.records.decoded_fields import Caveat, Decoded, FieldDecoder, Undecodable
from tierd.archive.records.events import Event, MissingRecords, RecordBlock
from tierd.archive.records.key_table import TOMBSTONE, KeyTable
from tierd.archive.records.moved_keys import open_moved_keys
from tierd.archive.records.offset_file import OffsetFile, OffsetList
from tierd.archive.records.packed_records import find_tombstones, view_offsets
from tierd.archive.records.shared_keys import SharedKeys

_UNCERTAIN = frozenset((Caveat.AMBIGUOUS, Caveat.UNKNOWN_FIELDS))


class KeyScan:
    """Keys are equal if their bytes are. With a decoder, two encodings of the same decoded key are equal too."""

    def __init__(self, decoder: FieldDecoder | None) -> None:
        self._decoder = decoder
        self.latest: dict[int, OffsetList] = {}
        self.missing: dict[int, list[MissingRecords]] = defaultdict(list)
        self.keyless = Counter[int]()
        """The number of records without a key. Like the results above, it is by partition."""
        self.undecodable: set[int] = set()
        """The partitions with a key that cannot be decoded completely and unambiguously."""
        self.sharing: set[int] = set()
        """The partitions with a key, or its tombstone, that another partition has too."""
        self.is_counting = True

    def run(self, events: Iterable[Event], partition_count: int, on_progress: Callable[[], None]) -> None:
        """Find the offset of the last record of each key.

        *events* are those of one partition after another. Raises OSError, and the errors of the decoder.
        """
        file = OffsetFile()
        with closing(SharedKeys()) as shared:

            def add_keys(partition: int, keys: dict[bytes, int]) -> None:
                if partition_count > 1:
                    shared.add(partition, keys)

            for partition, partition_events in groupby(events, attrgetter("partition")):
                with closing(KeyTable()) as table:
                    self._fill(table, partition_events, on_progress)
                    self.latest[partition] = file.add(table.finish(partial(add_keys, partition)))
            self.sharing = shared.finish()
        if self._decoder is not None and self.is_counting:
            self._decoder.stop_reporting("key")

    def compare(
        self, events: Iterable[Event], partitions: Iterable[int], on_progress: Callable[[], None]
    ) -> tuple[set[int], list[MissingRecords]]:
        """Replace the results of `run` for *partitions* that share keys, given their *events*. Raises like it.

        Return those with an ambiguous key (`moved_keys.py`), and the missing ranges.
        """
        self.is_counting, missing, file = False, [], OffsetFile()
        with open_moved_keys() as moved:
            for event in events:
                if isinstance(event, MissingRecords):
                    missing.append(event)
                elif event.records:
                    moved.add(event, self._identify_keys(event))
                on_progress()
            ambiguous = moved.resolve()
            self.latest |= {partition: file.add(moved.read_offsets(partition)) for partition in partitions}
        return ambiguous, missing

    def _fill(self, table: KeyTable, events: Iterable[Event], on_progress: Callable[[], None]) -> None:
        for event in events:
            if isinstance(event, MissingRecords):
                self.missing[event.partition].append(event)
            elif event.records:
                self._add(table, event)
            on_progress()

    def _add(self, table: KeyTable, block: RecordBlock) -> None:
        keys = self._identify_keys(block)
        offsets = list(view_offsets(block.records))
        for at in find_tombstones(block.records):
            offsets[at] = TOMBSTONE
        present = cast(Sequence[bytes], keys) if all(keys) else [key for key in keys if key is not None]
        if len(present) < len(keys):
            self.keyless[block.partition] += len(keys) - len(present)
            offsets = [offset for key, offset in zip(keys, offsets, strict=True) if key is not None]
        table.add(present, offsets)

    def _identify_keys(self, block: RecordBlock) -> Sequence[bytes | None]:
        if self._decoder is None:
            return block.records.keys
        decoded = self._decoder.decode_column(block.records, "key")
        if self.is_counting:
            self._decoder.report_caveats(block.partition, block.records, "key", decoded)
        for offset, item in zip(block.records.offsets, decoded, strict=True):
            if item is not None and not _is_certain(item) and self.is_counting:
                self.undecodable.add(block.partition)
                if isinstance(item, Undecodable):
                    self._decoder.report_failure(block.partition, offset, "key", item)
        return list(map(_identify_key, block.records.keys, decoded))


def _is_certain(key: Decoded | Undecodable) -> bool:
    """Two different keys can be decoded alike if a part of them is left out or misread."""
    return isinstance(key, Decoded) and (not key.caveats or _UNCERTAIN.isdisjoint(key.caveats))


def _identify_key(stored: bytes | None, decoded: Decoded | Undecodable | None) -> bytes | None:
    """The first byte keeps decoded keys apart from the others."""
    if isinstance(decoded, Decoded) and _is_certain(decoded):
        return b"D%b\n%a" % (decoded.json, (decoded.type, decoded.branches))
    return None if stored is None else b"S" + stored
