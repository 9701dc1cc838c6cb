"""Reads and writes the offset checkpoints of a data directory, including the log start offsets.

Contents are captured on the event loop and may be written in a thread, which takes two fsyncs. A file is written only
if it has changed, and older contents never overwrite newer ones.
"""

import logging
import threading
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from tierd.base.errors import CorruptFile
from tierd.base.files import Disk, write_atomically
from tierd.base.ids import TopicPartition
from tierd.storage.format.file_names import LOG_START_CHECKPOINT
from tierd.storage.format.metadata_files import encode_checkpoint, parse_checkpoint, read_checkpoint
from tierd.storage.log.log import Log

log = logging.getLogger(__name__)


class OffsetCheckpoints:
    """The `*-offset-checkpoint` files of one data directory."""

    def __init__(self, directory: Path, disk: Disk) -> None:
        self._directory = directory
        self._disk = disk
        self._lock = threading.Lock()
        self._version = 0
        self._written: dict[str, tuple[int, bytes]] = {}

    def read(self, name: str) -> dict[TopicPartition, int]:
        """Return the offsets, or none if the file is missing or corrupt; callers then use conservative defaults."""
        path = self._directory / name
        try:
            offsets = read_checkpoint(path)
        except CorruptFile as error:
            log.warning("ignoring a corrupt checkpoint file", extra={"file": name, "reason": str(error)})
            return {}
        if offsets is None:
            return {}
        self._written[name] = (0, encode_checkpoint(offsets) if offsets else b"")
        return offsets

    def known(self, name: str) -> bool:
        """Return whether the file was successfully read or written."""
        return name in self._written

    def prepare(self, name: str, offsets: Mapping[TopicPartition, int]) -> Callable[[], None]:
        """Capture the new contents. The result writes them durably in any thread, or raises DiskFull, OSError."""
        self._version += 1
        return partial(self._write, name, self._version, encode_checkpoint(offsets))

    def _write(self, name: str, number: int, raw: bytes) -> None:
        with self._lock:
            last_number, last_raw = self._written.get(name, (0, b""))
            if number < last_number:
                return
            if raw != last_raw:
                write_atomically(self._disk, self._directory / name, raw)
            self._written[name] = (number, raw)

    def strike(self, name: str, partition: TopicPartition) -> None:
        """Durably remove the entry of *partition*, if it has one. Safe in any thread. Raises DiskFull, OSError."""
        with self._lock:
            last_number, last_raw = self._written.get(name, (0, b""))
            if f"\n{partition.topic} {partition.partition} ".encode() not in last_raw:
                return
            rows = parse_checkpoint(last_raw)
            del rows[partition]
            raw = encode_checkpoint(rows)
            write_atomically(self._disk, self._directory / name, raw)
            self._written[name] = (last_number, raw)


class LogStartCheckpoint:
    """Makes log start offsets durable before any segment below them is deleted. Event loop thread only."""

    def __init__(self, files: OffsetCheckpoints, logs: Mapping[TopicPartition, Log]) -> None:
        self._files = files
        self._logs = logs
        self._durable: dict[TopicPartition, int] = {}
        self._moving: dict[TopicPartition, int] = {}
        """Offsets that are being written. A concurrent checkpoint must not contain lower ones."""
        self._writing: dict[TopicPartition, int] = {}
        """All rows of the update in progress, which are durable once it succeeds."""
        self.kept: Mapping[TopicPartition, int] = {}
        """The entries of partitions that are not loaded, which are preserved."""

    def rows(self) -> dict[TopicPartition, int]:
        """Return the offsets to checkpoint: those of tiered partitions, inside a segment, or being advanced."""
        rows = {
            tp: partition_log.log_start for tp, partition_log in self._logs.items() if partition_log.start_must_be_kept
        }
        for tp, start in self._moving.items():
            rows[tp] = max(start, rows.get(tp, start))
        return rows

    def know(self, rows: Mapping[TopicPartition, int]) -> None:
        """Record that the file durably contains *rows*."""
        self._durable = dict(rows)
        self._writing = {}  # *rows* are newer

    def lists(self, tp: TopicPartition, start: int) -> bool:
        """Return whether the checkpoint on disk is known to have exactly *start* for *tp*."""
        return self._durable.get(tp) == start

    def forget(self, tp: TopicPartition) -> None:
        """Forget a partition that was deleted or moved."""
        self._durable.pop(tp, None)
        self._moving.pop(tp, None)
        self._writing.pop(tp, None)

    def persist(self, tp: TopicPartition, start: int) -> None:
        """Synchronously checkpoint *start* unless it is already durable. Raises DiskFull, OSError."""
        if self.lists(tp, start):
            return
        rows = self.rows() | {tp: start}
        self._prepare(rows)()
        self.know(rows)

    def move(self, targets: Mapping[TopicPartition, int]) -> LogStartUpdate:
        """Start checkpointing *targets*, which must not be below the current offsets. One update at a time."""
        assert not self._moving
        self._moving = dict(targets)
        self._writing = self.rows()
        return LogStartUpdate(self, dict(targets), self._prepare(self._writing))

    def _prepare(self, rows: Mapping[TopicPartition, int]) -> Callable[[], None]:
        return self._files.prepare(LOG_START_CHECKPOINT, {**self.kept, **rows})

    def moved(self, targets: Mapping[TopicPartition, int], *, durable: bool) -> None:
        """Finish an update of log start offsets. *durable* is whether the checkpoint write succeeded."""
        written, self._writing = self._writing, {}
        if durable:
            self._durable.update(written)
        for tp, start in targets.items():
            if self._moving.pop(tp, None) is not None:  # otherwise the partition was deleted or moved meanwhile
                self._durable.pop(tp, None)
                if durable:
                    self._durable[tp] = start


@dataclass(frozen=True, slots=True)
class LogStartUpdate:
    """A pending checkpoint write. Call `run` in any thread, then `ended` on the event loop, even after an error."""

    starts: LogStartCheckpoint
    targets: Mapping[TopicPartition, int]
    write_file: Callable[[], None]

    def run(self) -> None:
        """Durably write the checkpoint. Raises DiskFull, OSError."""
        self.write_file()

    def ended(self, *, durable: bool) -> None:
        self.starts.moved(self.targets, durable=durable)
