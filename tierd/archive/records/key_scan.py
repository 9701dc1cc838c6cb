"""The first pass of `--latest-per-key`: finds the offsets of the last record of each key. Blocking."""

from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Sequence
from contextlib import closing
from itertools import groupby
from operator import attrgetter

from tierd.archive.records.decoded_fields import Decoded, FieldDecoder, Undecodable
from tierd.archive.records.events import Event, MissingRecords, RecordBlock
from tierd.archive.records.key_table import TOMBSTONE, KeyTable
from tierd.archive.records.offset_file import OffsetFile, OffsetList
from tierd.archive.records.packed_records import find_tombstones, view_offsets


class KeyScan:
    """Keys are equal if their bytes are. With a decoder, two encodings of the same decoded key are equal too."""

    def __init__(self, decoder: FieldDecoder | None) -> None:
        self._decoder = decoder
        self.latest: dict[int, OffsetList] = {}
        self.missing: dict[int, list[MissingRecords]] = defaultdict(list)
        self.keyless = Counter[int]()
        """The number of records without a key. Like the results above, it is by partition."""
        self.undecodable: set[int] = set()
        """The partitions with a key that cannot be decoded."""
        self.is_counting = True

    def run(self, events: Iterable[Event], on_progress: Callable[[], None]) -> None:
        """*events* are those of one partition after another. Raises OSError, and the errors of the decoder."""
        file = OffsetFile()
        for partition, partition_events in groupby(events, attrgetter("partition")):
            with closing(KeyTable()) as table:
                for event in partition_events:
                    if isinstance(event, MissingRecords):
                        self.missing[partition].append(event)
                    elif event.records:
                        self._add(table, event)
                    on_progress()
                self.latest[partition] = file.add(table.finish())
        if self._decoder is not None and self.is_counting:
            self._decoder.stop_reporting("key")

    def _add(self, table: KeyTable, block: RecordBlock) -> None:
        keys = self._identify_keys(block)
        offsets = list(view_offsets(block.records))
        for at in find_tombstones(block.records):
            offsets[at] = TOMBSTONE
        present = [key for key in keys if key is not None]
        if len(present) < len(keys):
            self.keyless[block.partition] += len(keys) - len(present)
            offsets = [offset for key, offset in zip(keys, offsets, strict=True) if key is not None]
        table.add(present, offsets)

    def _identify_keys(self, block: RecordBlock) -> Sequence[bytes | None]:
        if self._decoder is None:
            return block.records.keys
        decoded = self._decoder.decode_column(block.records, "key")
        for offset, item in zip(block.records.offsets, decoded, strict=True):
            if isinstance(item, Undecodable) and self.is_counting:
                self.undecodable.add(block.partition)
                self._decoder.report_failure(block.partition, offset, "key", item)
        return list(map(_identify_key, block.records.keys, decoded))


def _identify_key(stored: bytes | None, decoded: object) -> bytes | None:
    """The first byte keeps decoded keys apart from the others."""
    if isinstance(decoded, Decoded):
        return b"D%b\n%a" % (decoded.json, (decoded.type, decoded.branches))
    return None if stored is None else b"S" + stored
