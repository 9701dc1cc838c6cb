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

`broker/maintenance/group_commit.py` schedules commits and releases, `recovery/journal_replay.py` has the replay, and
`format/journal_file.py` the format.

Each file keeps `RESERVED_BYTES`, and grows under load by a share of the free space. It grows in steps of zeros, because
overwriting allocated blocks needs no flush of the file system's own journal.
"""

import os
from contextlib import closing
from dataclasses import dataclass, field
from pathlib import Path

from tierd.base.disk import Disk, DiskFile, write_atomically
from tierd.base.errors import DiskFull
from tierd.base.files import match_paths, path_exists
from tierd.storage.format.file_names import COMMIT_JOURNAL
from tierd.storage.format.journal_file import (
    EMPTY_BLOCK_BYTES,
    FILE_HEADER_BYTES,
    SALT_BYTES,
    encode_block,
    encode_file_header,
)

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
