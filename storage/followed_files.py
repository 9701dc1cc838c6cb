"""Files of a log that another process writes and deletes: which lie where. Nothing is ever made or changed there.

Its indexes are read as they are; what is wrong of them is made again in memory alone.
"""

import os
from collections.abc import Iterable
from dataclasses import dataclass, replace
from pathlib import Path

from tierd.base.errors import CorruptFile
from tierd.base.ids import Uuid
from tierd.storage.aborted import AbortedEntries
from tierd.storage.context import LogContext
from tierd.storage.identity import topic_id_of
from tierd.storage.indexcache import IndexCache
from tierd.storage.names import Suffix, segment_file
from tierd.storage.recovery import build_indexes
from tierd.storage.remaking import Remade, RemadeAborted, RemadeIndexes
from tierd.storage.segment import Indexes, Segment
from tierd.storage.txn_rebuild import find_aborted
from tierd.storage.txnindex import ENTRY_BYTES as TXN_ENTRY_BYTES

_INTERVAL_BYTES = 4096
_NAME_LENGTH = len(segment_file(0, Suffix.LOG))


def segments_in(directories: Iterable[Path], topic_id: Uuid, start: int, context: LogContext) -> list[Segment]:
    """The segments whose `.log` begins at *start* or above, ascending, each where the first of *directories* has it.

    A directory that is gone has none, nor has that of another topic, made since under the same name. Raises OSError.
    """
    first, found = segment_file(start, Suffix.LOG), dict[str, Path]()
    for directory in directories:
        if topic_id_of(directory) not in (None, topic_id):
            continue
        stop = min(found, default="~")  # where an earlier directory has the log, a later one may have it cut otherwise
        for name in _names(directory):
            if (
                len(name) == _NAME_LENGTH
                and name.endswith(Suffix.LOG)
                and first <= name < stop
                and name[:20].isdecimal()
            ):
                found[name] = directory
    segments = [Segment(found[name], int(name[:20]), context.fds) for name in sorted(found)]
    for segment in segments:
        look_for_aborts(segment)
    return segments


def _names(directory: Path) -> list[str]:
    try:
        return os.listdir(directory)
    except FileNotFoundError:
        return []


def look_for_aborts(segment: Segment) -> None:
    """Whether a transaction has been aborted in it. Raises OSError."""
    try:
        segment.has_txn_index = os.stat(segment.path(Suffix.TXN_INDEX)).st_size >= TXN_ENTRY_BYTES
    except FileNotFoundError:
        segment.has_txn_index = False


class OthersIndexes(IndexCache):
    """Indexes of closed segments that are somebody else's. Where the log itself is gone FileNotFoundError says so."""

    def renew(self, segment: Segment) -> Indexes:
        os.stat(segment.path(Suffix.LOG))  # the index went with the log: nothing is to be repaired
        return super().renew(segment)

    def aborted(self, segment: Segment, next_base: int | None) -> AbortedEntries:
        if segment.aborted is None and segment not in self._aborted:
            os.stat(segment.path(Suffix.LOG))
        return super().aborted(segment, next_base)


@dataclass(frozen=True, slots=True)
class _OnlyTold(RemadeAborted):
    """Aborted transactions that no file gets."""

    def put(self) -> bool:
        self.file.segment.has_txn_index = bool(len(self.entries))
        return not self.file.segment.gone


def context_for_others(context: LogContext) -> LogContext:
    """*context* for logs that are somebody else's: with indexes of their own, and what is made again is not written."""

    def remake(segment: Segment, size_bytes: int) -> RemadeIndexes:
        indexes, next_offset = build_indexes(segment, _INTERVAL_BYTES, size_bytes=size_bytes)
        return RemadeIndexes(Remade(segment, segment.directory, (), context.disk), indexes, size_bytes, next_offset)

    def remake_aborted(segment: Segment, why: CorruptFile) -> RemadeAborted:
        entries = AbortedEntries(find_aborted(segment.directory, segment.base, segment.size_bytes))
        return _OnlyTold(Remade(segment, segment.directory, (), context.disk), entries)

    return replace(context, indexes=OthersIndexes(remake, remake_aborted, context.repairs), remake=remake)
