"""The log start offset checkpoint of a data directory."""

from collections.abc import Mapping
from dataclasses import dataclass

from tierd.base.ids import TopicPartition
from tierd.storage.log import Log
from tierd.storage.names import LOG_START_CHECKPOINT
from tierd.storage.offset_files import OffsetCheckpoints, PreparedCheckpoint


class LogStartCheckpoint:
    """Makes log start offsets durable before any segment below them is deleted. Event loop thread only."""

    def __init__(self, files: OffsetCheckpoints, logs: Mapping[TopicPartition, Log]) -> None:
        self._files = files
        self._logs = logs
        self._durable: dict[TopicPartition, int] = {}
        self._moving: dict[TopicPartition, int] = {}
        """Offsets that are being written. A concurrent checkpoint must not contain lower ones."""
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

    def lists(self, tp: TopicPartition, start: int) -> bool:
        return self._durable.get(tp) == start

    def forget(self, tp: TopicPartition) -> None:
        """Forget a partition that was deleted or moved."""
        self._durable.pop(tp, None)
        self._moving.pop(tp, None)

    def persist(self, tp: TopicPartition, start: int) -> None:
        """Synchronously checkpoint *start* unless it is already durable. Raises DiskFull, OSError."""
        if self.lists(tp, start):
            return
        rows = self.rows() | {tp: start}
        self._prepare(rows).write()
        self.know(rows)

    def move(self, targets: Mapping[TopicPartition, int]) -> "LogStartUpdate":
        """Start checkpointing *targets*, which must not be below the current offsets. One update at a time."""
        assert not self._moving
        self._moving = dict(targets)
        return LogStartUpdate(self, dict(targets), self._prepare(self.rows()))

    def _prepare(self, rows: Mapping[TopicPartition, int]) -> PreparedCheckpoint:
        return self._files.prepare(LOG_START_CHECKPOINT, {**self.kept, **rows})

    def moved(self, targets: Mapping[TopicPartition, int], *, durable: bool) -> None:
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
    file: PreparedCheckpoint

    def run(self) -> None:
        """Durably write the checkpoint. Raises DiskFull, OSError."""
        self.file.write()

    def ended(self, *, durable: bool) -> None:
        self.starts.moved(self.targets, durable=durable)
