"""The commit journal of a data directory: one flush of one file makes the appends to all its logs durable.

An append goes to its segment, in the page cache. Flushing that file for each request would take one fsync per
partition. A *commit* instead copies the new bytes of all waiting logs into one *block* of the journal, and flushes only
that. The segments remain the only files that clients read. The journal is read once, by the startup after a crash.

    log_start            recovery_point           durable_end            log_end
    | flushed in its segments | also in the journal    | only in the page cache |

These rules make a batch below `durable_end` survive a power failure:

1. No hole. A log's entry starts at its `durable_end`, so every earlier byte is flushed or in an earlier block. A log
   that the journal does not take is flushed in its segment instead: if its entry would be large, or the journal is full
   or cannot be written. A full disk therefore never blocks a commit.
2. One block at a time. A block is written only after the previous one is durable, and has the next sequence number. So
   only the last block can be torn, and a missing number before it means damage.
3. Release before reuse. The journal has two files. When the *active* one is full, or has been in use for a minute, they
   change roles. The logs that have entries in the other, the *spare*, are then flushed in the background. The next
   block records that the spare's blocks are no longer needed, and only then may they be overwritten.
4. Only the log's own bytes. The replay extends a segment after its last valid batch, and never changes a valid one. It
   ignores an entry with another topic id, or below the checkpointed recovery point or log start offset. A compaction
   first checkpoints the recovery point, and a move first empties the target's journal. An entry whose leader epoch or
   position does not continue the log is quarantined, and its offsets are reported as lost.
5. Empty at rest. A startup replays and flushes before it changes any log, and then begins a new journal. A clean
   shutdown removes it. An erasure empties it.

`broker/maintenance/group_commit.py` schedules commits and releases, `replay_log` has the replay, and
`format/journal_file.py` the format.

Each file keeps `RESERVED_BYTES`, and grows under load by a share of the free space. It grows in steps of zeros, because
overwriting allocated blocks needs no flush of the file system's own journal.
"""

import logging
import os
from collections.abc import Iterable
from contextlib import closing, suppress
from dataclasses import dataclass, field
from itertools import groupby
from operator import attrgetter
from pathlib import Path

from tierd.base.errors import CorruptFile, DiskFull
from tierd.base.files import Disk, DiskFile, match_paths, path_exists, write_atomically
from tierd.base.ids import PartitionId
from tierd.storage.format.batch_header import parse_header
from tierd.storage.format.file_names import COMMIT_JOURNAL, Suffix, segment_file
from tierd.storage.format.journal_file import (
    EMPTY_BLOCK_BYTES,
    FILE_HEADER_BYTES,
    SALT_BYTES,
    JournalBlock,
    JournalEntry,
    encode_block,
    encode_file_header,
    parse_entries,
    parse_file,
)
from tierd.storage.format.segment_scan import SegmentScan, pread, scan_segment
from tierd.storage.recovery.log_loader import PartitionToLoad
from tierd.storage.state.leader_epoch_cache import LeaderEpochCache
from tierd.storage.state.quarantine import LogContext

log = logging.getLogger(__name__)

RESERVED_BYTES = 1024 * 1024
MAX_FILE_BYTES = 128 * 1024 * 1024
_GROWTH_BYTES = 256 * 1024
_FREE_SPACE_DIVISOR = 32
_SLACK_BYTES = 4096
"""The end of a file is kept for the empty blocks of a release."""


@dataclass(slots=True)
class _FileState:
    path: Path
    salt: bytes = field(default_factory=lambda: os.urandom(SALT_BYTES))
    size_bytes: int = field(default_factory=lambda: RESERVED_BYTES)
    has_records: bool = False
    """Whether it may contain batches, including released ones."""

    def encode_empty(self, block: bytes = b"") -> bytes:
        return (encode_file_header(self.salt, RESERVED_BYTES) + block).ljust(RESERVED_BYTES, b"\0")


class CommitJournal:
    """The two files of a commit journal. All methods but the properties block, and raise DiskFull or OSError.

    One thread at a time may use it, except that `wipe_spare` may run concurrently with `write`.
    """

    def __init__(self, directory: Path, disk: Disk, reserve_bytes: int) -> None:
        self._directory = directory
        self._disk = disk
        self._reserve_bytes = reserve_bytes
        self._active, self._spare = (_FileState(directory / name) for name in COMMIT_JOURNAL)
        self._file: DiskFile | None = None
        self._position = self._limit_bytes = 0
        self._sequence = self._oldest_needed = self._first_in_active = 0

    @property
    def is_open(self) -> bool:
        return self._file is not None

    @property
    def free_bytes(self) -> int:
        """The size of the entries that the next block can have."""
        return max(self._limit_bytes - _SLACK_BYTES - self._position - EMPTY_BLOCK_BYTES, 0)

    @property
    def has_records(self) -> bool:
        return self._active.has_records or self._spare.has_records

    @property
    def is_spare_released(self) -> bool:
        return self._oldest_needed >= self._first_in_active

    def create(self, sequence: int = 0) -> None:
        """Replace the files, whose blocks must not be needed and have numbers below *sequence*."""
        block = bytes(encode_block(self._active.salt, sequence, sequence, RESERVED_BYTES))
        write_atomically(self._disk, self._active.path, self._active.encode_empty(block))
        write_atomically(self._disk, self._spare.path, self._spare.encode_empty())
        self._open(self._active)
        self._position += len(block)
        self._oldest_needed = self._first_in_active = sequence
        self._sequence = sequence + 1

    def _open(self, file: _FileState) -> None:
        share_bytes = (self._disk.free_bytes(self._directory) - self._reserve_bytes) // _FREE_SPACE_DIVISOR
        opened = self._disk.open(file.path)
        self.close()
        self._file, self._position = opened, FILE_HEADER_BYTES
        self._limit_bytes = max(file.size_bytes, min(share_bytes, MAX_FILE_BYTES))

    def write(self, pieces: list[bytes]) -> None:
        """Durably append one block with the entries in *pieces*. After an error, the next block takes its place."""
        self._write(pieces, self._oldest_needed)

    def _write(self, pieces: list[bytes], oldest_needed: int) -> None:
        assert self._file is not None
        active = self._active
        block = encode_block(active.salt, self._sequence, oldest_needed, active.size_bytes, pieces)
        stop = self._position + len(block)
        if pieces and stop + _SLACK_BYTES > active.size_bytes:
            block += bytes(_SLACK_BYTES + -(stop + _SLACK_BYTES) % _GROWTH_BYTES)
        active.has_records = active.has_records or bool(pieces)
        try:
            self._file.pwrite(block, self._position)
        except DiskFull:
            self._limit_bytes = active.size_bytes
            raise
        self._file.fdatasync()
        active.size_bytes = max(active.size_bytes, self._position + len(block))
        self._position, self._oldest_needed = stop, oldest_needed
        self._sequence += 1

    def switch(self) -> None:
        """Continue in the spare, which must be released."""
        assert self.is_spare_released
        self._open(self._spare)
        self._active, self._spare = self._spare, self._active
        self._first_in_active = self._sequence

    def release_spare(self) -> None:
        """Record that the batches in the spare are flushed in their segments."""
        self._write([], self._first_in_active)

    def wipe_spare(self) -> None:
        """Remove all batches from the released spare, and give back the space by which it has grown."""
        spare = self._spare
        if not spare.has_records and path_exists(spare.path):
            return
        with closing(self._disk.open(spare.path, create=True)) as file:
            spare.size_bytes = RESERVED_BYTES
            file.truncate(RESERVED_BYTES)
            file.pwrite(spare.encode_empty(), 0)
            file.fsync()
        spare.has_records = False

    def remove(self) -> None:
        """Durably delete the files, whose blocks must not be needed."""
        self.close()
        found = [path for name in COMMIT_JOURNAL for path in match_paths(self._directory, f"{name}*")]
        for path in found:
            self._disk.unlink(path)
        if found:
            self._disk.fsync_dir(self._directory)

    def close(self) -> None:
        file, self._file, self._limit_bytes = self._file, None, 0
        if file is not None:
            file.close()


# --- Writes the batches of the commit journal back into their segments.
# It runs before a log is loaded, and changes only `.log` files. The ordinary recovery then derives everything else. It
# flushes nothing and can be repeated, because the journal is kept until the loaded logs are flushed.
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
