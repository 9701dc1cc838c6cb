"""Writes the batches of the commit journal back into their segments. `logdir/commit_journal.py` has the rules.

It runs before a log is loaded, and changes only `.log` files. The ordinary recovery then derives everything else. It
flushes nothing and can be repeated, because the journal is kept until the loaded logs are flushed.
"""

import logging
import os
from collections.abc import Iterable
from contextlib import closing, suppress
from dataclasses import dataclass, field
from itertools import groupby
from operator import attrgetter
from pathlib import Path

from tierd.base.disk import DiskFile
from tierd.base.errors import CorruptFile
from tierd.base.files import match_paths, path_exists
from tierd.base.ids import PartitionId
from tierd.storage.format.batch_header import parse_header
from tierd.storage.format.file_names import COMMIT_JOURNAL, Suffix, segment_file
from tierd.storage.format.journal_file import JournalBlock, JournalEntry, parse_entries, parse_file
from tierd.storage.format.segment_scan import SegmentScan, pread, scan_segment
from tierd.storage.recovery.log_loader import PartitionToLoad
from tierd.storage.state.leader_epoch_cache import LeaderEpochCache
from tierd.storage.state.log_context import LogContext

log = logging.getLogger(__name__)


@dataclass(slots=True)
class JournalContents:
    entries: dict[PartitionId, list[JournalEntry]] = field(default_factory=dict)
    """The needed entries of each log, oldest first."""
    next_sequence: int = 0
    is_complete: bool = False
    """Whether the journal exists and has all needed blocks, except perhaps a torn last one."""


def read_journal(directory: Path) -> JournalContents:
    """Raises OSError, and StartRefused for the journal of a later release."""
    blocks: list[JournalBlock] = []
    intact_files = 0
    for path in (directory / name for name in COMMIT_JOURNAL):
        with suppress(FileNotFoundError, CorruptFile):
            file = parse_file(path.read_bytes(), str(path))
            blocks += file.blocks
            intact_files += not file.is_truncated
    if not blocks:
        return JournalContents()
    # A block whose write has failed may be intact, and share its number with the first block in the other file.
    blocks.sort(key=attrgetter("sequence", "oldest_needed"))
    newest = blocks[-1]
    needed = [block for block in blocks if block.sequence >= newest.oldest_needed]
    is_complete = (
        intact_files == len(COMMIT_JOURNAL)
        and not any(block.has_file_shrunk for block in needed)
        and len({block.sequence for block in needed}) == newest.sequence + 1 - newest.oldest_needed
    )
    return JournalContents(parse_entries(needed), newest.sequence + 1, is_complete)


def replay_log(context: LogContext, partition: PartitionToLoad, journal: JournalContents) -> int:
    """Apply the log's entries, and return their end offset, or 0 if all are obsolete. Raises DiskFull, OSError."""
    entries = journal.entries.get(PartitionId(partition.topic_id, partition.name.partition))
    if not entries:
        return 0
    directory, checkpoints = partition.directory, partition.given
    gaps = context.set_aside.gap_file(partition.name, partition.topic_id, directory).load()
    lost = (*gaps.found, *gaps.lost)
    first_log = min((path.name for path in match_paths(directory, f"*{Suffix.LOG}")), default="")
    needed = [
        entry
        for entry in entries
        if entry.next_offset > max(checkpoints.recovery_point, checkpoints.log_start or 0)
        and segment_file(entry.base, Suffix.LOG) >= first_log  # an earlier segment was deleted
        and not any(start < entry.next_offset <= stop for start, stop in lost)
    ]
    epochs = LeaderEpochCache.load(directory, context.disk)
    own: list[JournalEntry] = []
    refused: list[JournalEntry] = []
    for entry in needed:
        is_own = epochs is None or epochs.epoch_at(entry.next_offset - 1) == parse_header(entry.batches).leader_epoch
        (own if is_own else refused).append(entry)
    for base, of_segment in groupby(own, attrgetter("base")):
        refused += _replay_segment(context, directory / segment_file(base, Suffix.LOG), base, list(of_segment))
    if refused:
        _quarantine(context, partition, sorted(refused, key=attrgetter("next_offset")))
    return max((entry.next_offset for entry in needed), default=0)


def _replay_segment(context: LogContext, path: Path, base: int, entries: list[JournalEntry]) -> list[JournalEntry]:
    """Return the entries that do not continue the segment."""
    before = path.stat() if path_exists(path) else None
    if before is None and entries[0].position:
        return entries
    refused = []
    with closing(context.disk.open(path, create=True)) as file:
        valid = scan_segment(file.fd, 0, base)
        for entry in entries:
            if pread(file.fd)(entry.position, len(entry.batches)) != entry.batches:
                valid = _scan_further(file, base, valid)
                if not _continues(file, valid, entry):
                    refused.append(entry)
                    continue
            # Equal bytes are written too: after a failed fsync, the page cache has them although the disk does not.
            file.pwrite(entry.batches, entry.position)
    if before is not None:
        context.disk.set_mtime(path, before.st_mtime_ns // 1_000_000)  # retention takes it for the last append
    return refused


def _scan_further(file: DiskFile, base: int, earlier: SegmentScan) -> SegmentScan:
    """Return a finished scan of the file as it is now. The batches that *earlier* has found are not read again."""
    scan = scan_segment(file.fd, os.fstat(file.fd).st_size, base, start=earlier.good_bytes)
    scan.next_offset = earlier.next_offset
    for _ in scan:
        pass
    return scan


def _continues(file: DiskFile, valid: SegmentScan, entry: JournalEntry) -> bool:
    """Return whether the valid batches of the segment end with those of *entry* before the first that it lacks."""
    present_bytes = valid.good_bytes - entry.position
    return (
        0 <= present_bytes < len(entry.batches)
        and pread(file.fd)(entry.position, present_bytes) == entry.batches[:present_bytes]
        and parse_header(entry.batches, present_bytes).base_offset == valid.next_offset
    )


def _quarantine(context: LogContext, partition: PartitionToLoad, entries: Iterable[JournalEntry]) -> None:
    raw = b"".join(entry.batches for entry in entries)
    path = context.set_aside.keep(partition.name, segment_file(parse_header(raw).base_offset, Suffix.LOG), raw)
    fields = {"partition": str(partition.name), "file": str(path)}
    log.error("set aside batches of the commit journal that do not continue the log", extra=fields)
