"""Finds the segment files of a Kafka broker's replica. Nothing is written: bad indexes are rebuilt in memory."""

import os
from collections.abc import Iterable
from dataclasses import dataclass, replace
from pathlib import Path

from tierd.base.errors import CorruptFile
from tierd.base.ids import Uuid
from tierd.storage.format.file_names import Suffix
from tierd.storage.format.txn_index import ENTRY_BYTES as TXN_ENTRY_BYTES
from tierd.storage.fs.directory_identity import identify_directory
from tierd.storage.fs.fd_cache import FdCache
from tierd.storage.fs.node_and_topic_ids import read_topic_id
from tierd.storage.recovery.directory_inspection import SegmentFiles, measure_segment, resolve_files
from tierd.storage.recovery.txn_index_rebuild import find_aborted
from tierd.storage.segment.aborted_transactions import AbortedTransactions
from tierd.storage.segment.index_cache import IndexCache
from tierd.storage.segment.index_rebuild import RebuiltIndexes, RebuiltTxnIndex, StagedFiles, build_indexes
from tierd.storage.segment.segment import Segment, SegmentIndexes
from tierd.storage.state.log_context import LogContext

_INTERVAL_BYTES = 4096
_TAIL_BYTES = 8
"""A file that ends in this many zeros is checked for preallocated space."""


class _MarkedSegment(Segment):
    """A segment with files that still have a `.swap` or `.deleted` name."""

    __slots__ = ("marked_files",)

    def __init__(self, files: SegmentFiles, fds: FdCache) -> None:
        super().__init__(files.directory, files.base, fds)
        self.marked_files = files
        self.handle = fds.handle(files.path())

    def path(self, suffix: Suffix) -> Path:
        return self.marked_files.path(suffix)


def list_kafka_segments(
    directories: Iterable[Path], topic_id: Uuid, start: int, context: LogContext, identity: str | None = None
) -> list[Segment]:
    """Return the segments that begin at or after *start*, ascending, each from the first directory that has it.

    The first directory is Kafka's. It is skipped if the topic was deleted and created again, which is detected by its
    *identity* if one is given, and otherwise by *topic_id*. The others have pins, which count only after the last one
    without an offset index: that was pinned while it was active, and may lack its transaction index. Raises OSError.
    """
    found: dict[int, SegmentFiles] = {}
    for number, directory in enumerate(directories):
        try:
            if number == 0 and not _belongs_to_topic(directory, topic_id, identity):
                continue
            listing = os.listdir(directory)
        except FileNotFoundError:
            continue
        files = resolve_files(directory, listing)
        stop = min(found, default=None)  # a later directory may have the same offsets with other segment boundaries
        bases = [base for base in files.bases if start <= base and (stop is None or base < stop)]
        unindexed = max((base for base in bases if number and base not in files.present[Suffix.INDEX]), default=-1)
        found |= {base: files.segment(base) for base in bases if base > unindexed}
    segments = [
        _MarkedSegment(segment_files, context.fds)
        if segment_files.marks
        else Segment(segment_files.directory, base, context.fds)
        for base, segment_files in sorted(found.items())
    ]
    for segment in segments:
        detect_txn_index(segment)
    return segments


def _belongs_to_topic(directory: Path, topic_id: Uuid, identity: str | None) -> bool:
    if identity is not None:
        return identify_directory(directory).digest == identity
    return read_topic_id(directory) in (None, topic_id)


def measure_closed_segment(segment: Segment) -> None:
    """Set the size and append time of a closed segment, without any preallocated space. Raises OSError."""
    with segment.handle.path.open("rb", buffering=0) as file:
        stat = os.fstat(file.fileno())
        tail = os.pread(file.fileno(), _TAIL_BYTES, max(stat.st_size - _TAIL_BYTES, 0))
    segment.size_bytes, segment.append_ms = stat.st_size, stat.st_mtime_ns // 1_000_000
    if tail and not any(tail):
        files = (
            segment.marked_files
            if isinstance(segment, _MarkedSegment)
            else SegmentFiles(segment.directory, segment.base)
        )
        extent = measure_segment(files)
        if extent.damage is None:
            segment.size_bytes = extent.valid_bytes


def detect_txn_index(segment: Segment) -> None:
    """Set `segment.has_txn_index` from the size of the file. Raises OSError."""
    try:
        segment.has_txn_index = os.stat(segment.path(Suffix.TXN_INDEX)).st_size >= TXN_ENTRY_BYTES
    except FileNotFoundError:
        require_in_place(segment)
        segment.has_txn_index = False


def require_in_place(segment: Segment) -> None:
    """Raise FileNotFoundError if Kafka has deleted the segment, or replaced the file that is open.

    Open files stay readable, but transaction indexes are read by name. So call this after reading those: they list the
    aborts of a segment only while it is in place, because Kafka removes segments in order, and each `.log` first.
    """
    current, opened = os.stat(segment.handle.path), segment.handle.stat_open_file()
    if opened is not None and not os.path.samestat(current, opened):
        raise FileNotFoundError(f"Kafka has replaced {segment.where}")


class ExternalIndexCache(IndexCache):
    """The index cache for Kafka's segments. Raises FileNotFoundError if Kafka has deleted the `.log`."""

    def renew(self, segment: Segment) -> SegmentIndexes:
        os.stat(segment.path(Suffix.LOG))  # an index that was deleted with its log needs no rebuild
        return super().renew(segment)

    def aborted(self, segment: Segment, next_base: int | None) -> AbortedTransactions:
        if segment.aborted is None and segment not in self._aborted:
            os.stat(segment.path(Suffix.LOG))
        return super().aborted(segment, next_base)


@dataclass(frozen=True, slots=True)
class _InMemoryTxnIndex(RebuiltTxnIndex):
    """A rebuilt transaction index that exists only in memory."""

    def put(self) -> bool:
        self.file.segment.has_txn_index = bool(len(self.entries))
        return not self.file.segment.gone


def make_read_only_context(context: LogContext) -> LogContext:
    """Return a copy of *context* with its own index cache, which never writes rebuilt indexes to disk."""

    def remake(segment: Segment, size_bytes: int) -> RebuiltIndexes:
        indexes, next_offset = build_indexes(segment, _INTERVAL_BYTES, size_bytes=size_bytes)
        return RebuiltIndexes(
            StagedFiles(segment, segment.directory, (), context.disk), indexes, size_bytes, next_offset
        )

    def remake_aborted(segment: Segment, why: CorruptFile) -> RebuiltTxnIndex:
        entries = AbortedTransactions(find_aborted(segment.directory, segment.base, segment.size_bytes))
        return _InMemoryTxnIndex(StagedFiles(segment, segment.directory, (), context.disk), entries)

    return replace(context, indexes=ExternalIndexCache(remake, remake_aborted, context.repairs), remake=remake)
