"""Finds out which pinned records are erased, and where those are archived that only reuse erased offsets."""

import json
import os
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import asdict
from functools import lru_cache
from itertools import groupby
from pathlib import Path
from typing import NamedTuple

from tierd.base.ids import PartitionId
from tierd.base.offset_ranges import Span, intersect, merge_spans
from tierd.reader.catalog.catalog import Catalog
from tierd.reader.inventory.head_summary import HeadSummary
from tierd.remote.format.heads import ALL_OFFSETS, HeadFields
from tierd.remote.format.topic_files import reused_ids
from tierd.remote.format.views import EpochStart
from tierd.storage.format.file_names import log_file
from tierd.tiering.upload.batch_validator import open_log
from tierd.watch.kafka_checkpoints import read_epochs
from tierd.watch.model.head_coverage import ErasedRecords, ReusedRange, merge_epochs
from tierd.watch.model.replicas import Replica
from tierd.watch.pins.pin_store import PinStore

_CATALOG_KEY = "erased_records"


class ReusedArchive(NamedTuple):
    """The partition of a displaced topic that takes the records of a `ReusedRange`. It may not exist yet."""

    part: PartitionId
    reused: ReusedRange
    """Without the offsets that were erased from earlier such topics."""


def choose_reused_archive(
    origin: PartitionId, reused: ReusedRange, read_head: Callable[[PartitionId], HeadFields | None]
) -> ReusedArchive:
    """An erasure closes a displaced topic, so the later records of its epoch go to the next one."""
    for topic_id in reused_ids(origin.topic_id, reused.epoch):
        part = PartitionId(topic_id, origin.partition)
        if (head := read_head(part)) is None or not head.erased_all:
            break
        reused = reused._replace(start=max(reused.start, head.erased_to))
    return ReusedArchive(part, reused)


class ErasedPins:
    """The erasures that this instance knows of, also before its first bucket scan. Thread-safe, except for `record`."""

    def __init__(
        self,
        catalog: Catalog,
        pins: PinStore,
        durable_ranges: Callable[[PartitionId], tuple[HeadSummary | None, Sequence[Span]]],
    ) -> None:
        self._catalog = catalog
        self._pins = pins
        self._durable_ranges = durable_ranges
        saved = json.loads(catalog.get(_CATALOG_KEY) or "{}")
        self._saved = {part: ErasedRecords(**fields) for part, fields in saved.items()}

    def record(self, heads: Mapping[PartitionId, HeadFields]) -> None:
        """Save the erasures in *heads* that are later than the saved ones. Blocking. Raises DiskFull."""
        found = {str(part): ErasedRecords.of(head) for part, head in heads.items()}
        later = {part: new for part, new in found.items() if part not in self._saved or new > self._saved[part]}
        if later:
            saved = self._saved | later
            self._catalog.put(_CATALOG_KEY, json.dumps({part: asdict(erased) for part, erased in saved.items()}))
            self._saved = saved

    def of(self, part: PartitionId) -> ErasedRecords:
        head, saved = self._read_head(part), self._saved.get(str(part))
        if saved is not None:
            return saved if head is None else max(saved, ErasedRecords.of(head))
        if head is not None and head.erased_epoch is not None:
            return ErasedRecords.of(head)
        offset = self._catalog.erased.of(part)  # an earlier release saved no epochs
        return max(ErasedRecords.of(head), ErasedRecords(offset, end=offset))

    def find_reused(
        self, part: PartitionId, replica: Replica | None, known: ErasedRecords | None = None
    ) -> list[ReusedArchive]:
        """Return the new records at erased offsets, in the *replica* or else in the pins.

        *known* is from a head that may be newer than the last bucket scan.
        """
        erased = self.of(part) if known is None else max(known, self.of(part))
        if not erased.hidden_to or not erased.has_epoch:
            return []
        reused = erased.find_reused(self.read_epochs(part, replica, erased.hidden_to))
        return [choose_reused_archive(part, found, self._read_head) for found in reused]

    def find_erased_end(self, part: PartitionId, replica: Replica | None) -> int:
        """Return the offset below which the records in the *replica*, or else in the pins, are erased."""
        erased = self.of(part)
        if reused := self.find_reused(part, replica):
            return next((found.start for _, found in reused if found.start < found.stop), erased.hidden_to)
        if replica is None and (origin := self._pins.origin_of(part)) is not None:
            return max(erased.hidden_to, self._find_discarded_start(part, self.of(origin)))
        return erased.hidden_to

    def _find_discarded_start(self, part: PartitionId, erased: ErasedRecords) -> int:
        """Return the offset below which the discarded pins *part* are erased, given the erasures of their origin."""
        if not (erased.hidden_to or erased.before_epoch) or not (epochs := self.read_epochs(part, None)):
            return 0
        return next((found.start for found in erased.find_remaining(epochs)), ALL_OFFSETS)

    def correct_durable(self, part: PartitionId, replica: Replica | None, spans: Sequence[Span]) -> Sequence[Span]:
        """Return the offsets that need no pin, given the *spans* that the partition's head lists or has released."""
        if not (erased_end := self.find_erased_end(part, replica)) and not self.of(part).hidden_to:
            return spans
        found = [(0, erased_end), *intersect(spans, self.of(part).hidden_to, ALL_OFFSETS)]
        for kept_as, reused in self.find_reused(part, replica):
            found += intersect(self._durable_ranges(kept_as)[1], reused.start, reused.stop)
        return merge_spans(span for span in found if span[0] < span[1])

    def read_epochs(self, part: PartitionId, replica: Replica | None, stop: int = ALL_OFFSETS) -> list[EpochStart]:
        """Return the leader epochs of the *replica* and the pins, at least below offset *stop*.

        Kafka's checkpoint omits the offsets that it has deleted, so the batches of their pins are read instead.
        """
        tail, closed = self._pins.tail(part), self._pins.segments(part)
        known = [] if replica is None else read_epochs(replica.directory)
        stop = min(stop, known[0].start) if known else stop
        segments = (*(closed.closed if closed else ()), *((tail.active,) if tail and tail.active else ()))
        found: list[EpochStart] = []
        for segment in segments:
            if tail is not None and segment.base < stop:
                with suppress(FileNotFoundError):  # it was unpinned meanwhile
                    inode = os.stat(tail.directory / log_file(segment.base)).st_ino
                    found += _scan_epochs(tail.directory, segment.base, min(stop, segment.next_base), inode)
        return merge_epochs((*found, *known))  # a segment that the cleaner has merged overlaps earlier pins

    def _read_head(self, part: PartitionId) -> HeadSummary | None:
        return self._durable_ranges(part)[0]


@lru_cache(maxsize=4096)
def _scan_epochs(folder: Path, base: int, stop: int, inode: int) -> tuple[EpochStart, ...]:
    """Return the leader epochs of a segment's batches below offset *stop*. *inode* is for the cache."""

    def read() -> Iterator[EpochStart]:
        position = 0
        with open_log(folder, base) as file:
            while (header := file.read_header(position)) is not None and header.base_offset < stop:
                yield EpochStart(header.leader_epoch, header.base_offset if position else base)
                position += header.size_bytes

    return tuple(next(run) for _, run in groupby(read(), lambda entry: entry.epoch))
