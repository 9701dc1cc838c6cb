"""Runs the log cleaner on segments that were downloaded from the bucket. It blocks a worker thread.

Only a few of a partition's archived segments are on disk at a time. So the caller drives the two passes of `cleaner.py`
step by step, and this module keeps the offset map in between.
"""

import os
from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Protocol

from tierd.base.errors import TierdError
from tierd.base.files import Disk
from tierd.storage.compaction.batch_cleaner import (
    BatchCleaner,
    BatchEraser,
    CleaningRules,
    LastBatch,
    TransactionTracker,
    decompress_payload,
    empty_batch,
    parse_raw_records,
)
from tierd.storage.compaction.cleaner import CleanedSegmentWriter, clean_source, iter_source, map_source
from tierd.storage.compaction.erased_keys import ErasedKeys
from tierd.storage.compaction.job import SourceSegment
from tierd.storage.compaction.offset_map import OffsetMap
from tierd.storage.format.batch_header import BatchHeader, parse_header
from tierd.storage.format.file_names import Mark, Suffix, segment_file
from tierd.storage.format.indexes import AbortedEntry
from tierd.storage.format.record_walk import RawRecord
from tierd.storage.format.records import wrap


class RewriteMismatch(TierdError):
    """A rewritten segment differs from those that it should replace. They stay in use."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ArchiveCompaction:
    """The parameters of one compaction run."""

    first_dirty: int
    memory_bytes: int
    aborted: tuple[AbortedEntry, ...]
    now_ms: int
    delete_retention_ms: int


@dataclass(frozen=True, slots=True, kw_only=True)
class SourceGroup:
    """Downloaded segments, between which no offset has a record."""

    directory: Path
    sources: tuple[SourceSegment, ...]
    follows_skipped: bool = False
    """Whether the current pass has left out the records just before them."""


@dataclass(frozen=True, slots=True)
class RemoveSuperseded:
    """Compacts a group with the offset map of the current run. The groups must arrive in offset order."""

    keep_deletes_from: int


Removal = RemoveSuperseded | ErasedKeys | None
"""What a rewrite removes. None only joins the segments."""


@dataclass(frozen=True, slots=True, kw_only=True)
class GroupRewrite:
    group: SourceGroup
    removal: Removal
    last_batches: tuple[LastBatch, ...]
    """From the producer snapshot at the group's end."""
    index_interval_bytes: int


@dataclass(frozen=True, slots=True, kw_only=True)
class RewrittenGroup:
    """A segment whose files have replaced those of its sources. They are not durable."""

    size_bytes: int
    removed_records: int
    is_changed: bool
    """Whether its batches differ from those of the sources."""


class CleanerHost(Protocol):
    """Runs the methods of an `ArchiveCleaner` without blocking the event loop."""

    async def begin_compaction(self, compaction: ArchiveCompaction) -> None: ...

    async def map_keys(self, group: SourceGroup) -> int: ...

    async def rewrite_group(self, rewrite: GroupRewrite) -> RewrittenGroup: ...

    async def close(self) -> None:
        """Free the offset map. The host can be used again afterwards."""


class ArchiveCleaner:
    """Methods raise CorruptFile, DiskFull, OSError, and CleaningStopped once *stopping* returns True."""

    def __init__(self, disk: Disk, stopping: Callable[[], bool]) -> None:
        self._disk = disk
        self._stopping = stopping
        self._run: _CompactionRun | None = None

    def begin_compaction(self, compaction: ArchiveCompaction) -> None:
        self._run = _CompactionRun(compaction)

    def map_keys(self, group: SourceGroup) -> int:
        """Add the group's keys to the offset map. Return the end of the map, which is in the group if that is full."""
        run = self._require_run()
        transactions = run.follow(group)
        for source in group.sources:
            if not map_source(group.directory, source, run.offsets, transactions, self._stopping):
                break
        return run.offsets.stop

    def rewrite_group(self, rewrite: GroupRewrite) -> RewrittenGroup:
        """Replace the files of the sources with those of one segment. Raises RewriteMismatch.

        The last batch stays even if it is empty, so that the segment has objects and a consumer reaches its end.
        """
        directory, sources = rewrite.group.directory, rewrite.group.sources
        cleaner = self._create_cleaner(rewrite)
        out = CleanedSegmentWriter(self._disk, directory, sources[0].base, rewrite.index_interval_bytes)
        try:
            for source in sources:
                if cleaner is None:
                    for header, batch in iter_source(directory, source, self._stopping):
                        out.append(batch, header)
                else:
                    clean_source(directory, source, cleaner, out, self._stopping)
                os.unlink(directory / segment_file(source.base, Suffix.LOG))
            if cleaner is not None and cleaner.removed_last is not None:
                out.append(last := empty_batch(cleaner.removed_last), parse_header(last))
            suffixes = out.write_all()
        finally:
            out.close()
        for suffix in (Suffix.LOG, *suffixes):
            os.replace(*(directory / segment_file(sources[0].base, suffix, mark) for mark in (Mark.CLEANED, Mark.NONE)))
        return RewrittenGroup(
            size_bytes=out.size_bytes,
            removed_records=0 if cleaner is None else cleaner.removed_records,
            is_changed=cleaner is not None and cleaner.is_changed,
        )

    def _create_cleaner(self, rewrite: GroupRewrite) -> _CheckedCleaner | None:
        last_batches = {last.producer_id: last for last in rewrite.last_batches}
        match rewrite.removal:
            case RemoveSuperseded(keep_deletes_from):
                return _CheckedCleaner(
                    self._require_run().create_cleaner(rewrite.group, keep_deletes_from, last_batches)
                )
            case ErasedKeys() as keys:
                return _CheckedCleaner(BatchEraser(keys))
        return None

    def _require_run(self) -> _CompactionRun:
        if self._run is None:
            raise TierdError("the worker process was restarted during the compaction")
        return self._run


class _CompactionRun:
    """The offset map, and the transactions that are open at the position of the current pass."""

    def __init__(self, compaction: ArchiveCompaction) -> None:
        self.offsets = OffsetMap(compaction.memory_bytes, compaction.first_dirty)
        self._compaction = compaction
        self._transactions = TransactionTracker(compaction.aborted)
        self._is_mapping = True

    def follow(self, group: SourceGroup) -> TransactionTracker:
        if group.follows_skipped:  # a transaction may have ended there
            self._transactions = TransactionTracker(self._compaction.aborted)
        return self._transactions

    def create_cleaner(
        self, group: SourceGroup, keep_deletes_from: int, last_batches: Mapping[int, LastBatch]
    ) -> BatchCleaner:
        if self._is_mapping:
            self._is_mapping = False
            self.offsets.close()
            group = replace(group, follows_skipped=True)
        rules = CleaningRules(
            now_ms=self._compaction.now_ms,
            delete_retention_ms=self._compaction.delete_retention_ms,
            round_stop=-1,
            keep_deletes_from=keep_deletes_from,
            last_batches=last_batches,
        )
        return BatchCleaner(self.offsets, self.follow(group), rules)


class _CheckedCleaner:
    """Compares each batch that a cleaner changes with the original, by other code than the cleaner's fast paths."""

    def __init__(self, cleaner: BatchCleaner | BatchEraser) -> None:
        self._cleaner = cleaner
        self.is_changed = False
        self.removed_records = 0
        self.removed_last: BatchHeader | None = None
        """The header of the last batch so far, if it was removed."""

    @property
    def aborted(self) -> AbortedEntry | None:
        return self._cleaner.aborted

    def clean(self, batch: memoryview, header: BatchHeader, where: str) -> memoryview | bytes | None:
        kept = self._cleaner.clean(batch, header, where)
        self.removed_last = header if kept is None else None
        if kept is not batch and (kept is None or header.count or kept != batch):
            self.is_changed = True
            self._check(batch, header, memoryview(kept or empty_batch(header)), where)
        return kept

    def _check(self, old: memoryview, old_header: BatchHeader, new: memoryview, where: str) -> None:
        """The new batch must have all needed records, and only records of the old one."""
        new_header = parse_header(new)
        old_payload, new_payload = (
            decompress_payload(old, old_header, where),
            decompress_payload(new, new_header, where),
        )
        old_records = parse_raw_records(old_payload, old_header.count, where)
        new_records = parse_raw_records(new_payload, new_header.count, where)
        by_offset = {record[0]: record for record in old_records} if new_records else {}
        is_unchanged = _identify(old_header) == _identify(new_header) and all(
            record[0] in by_offset
            and _describe(record, new_header, new_payload) == _describe(by_offset[record[0]], old_header, old_payload)
            for record in new_records
        )
        needed = {record[0] for record in self._cleaner.select_needed(old_header, old_records)}
        if not is_unchanged or not needed.issubset(record[0] for record in new_records):
            raise RewriteMismatch(f"{where}: the batch at offset {old_header.base_offset} was rewritten incorrectly")
        self.removed_records += old_header.count - new_header.count


def _identify(header: BatchHeader) -> tuple[int, ...]:
    offsets = header.base_offset, header.last_offset, header.leader_epoch
    producer = header.producer_id, header.producer_epoch, header.base_sequence
    return *offsets, *producer, header.transactional, header.control, header.log_append_time


def _describe(record: RawRecord, header: BatchHeader, payload: bytes) -> tuple[int, bytes]:
    """Return the record's timestamp, and the bytes of its offset, key, value and headers."""
    timestamp_ms = header.max_timestamp_ms if header.log_append_time else header.base_timestamp_ms + record[1]
    return wrap(timestamp_ms), payload[record[5] : record[6]]
