"""The end offsets of a run's logs in the runtime directory, updated before each append is acknowledged.

The registry's record (`log_bounds.py`) and the bucket are seconds behind, and a snapshot rolls the registry back too.
Without this file, a loss of only the last seconds would look like a crash. A reboot removes it; see `power_failure.py`.

The file has a header, followed by one row for each partition whose end is known.
"""

import hashlib
import logging
import mmap
import struct
from collections.abc import Mapping
from pathlib import Path
from typing import NamedTuple

from tierd.base.ids import PartitionId, Uuid
from tierd.broker.partitions.manager import PartitionManager
from tierd.broker.partitions.partition import Partition
from tierd.storage.fs.runtime_directory import register_runtime_file

log = logging.getLogger(__name__)

_MAGIC = b"tierdend"
_HEADER = struct.Struct("8s16s32sq")
"""The magic, the id of the data directory that holds the claim, a digest of the cluster id, and the leader epoch."""
_ROW = struct.Struct("q16sq")
"""The high watermark, the topic id and the partition number. An unused row has only zeros."""
_END = struct.Struct("q")


class RunEnds(NamedTuple):
    epoch: int
    ends: dict[PartitionId, int]


class RuntimeEnds:
    """Event loop thread only. The file is not needed to serve clients, so its errors are only logged."""

    def __init__(self, state_dir: Path, holder_id: Uuid, cluster_id: str) -> None:
        """One of the ids identifies the installation, as long as the state directory or any disk survives."""
        self._state_dir = state_dir
        self._holder_id = holder_id
        self._cluster_digest = hashlib.sha256(cluster_id.encode()).digest()
        self._positions: dict[PartitionId, int] = {}
        self._followed_version: tuple[int, int, int] | None = None
        self._path: Path
        self._memory: mmap.mmap | None = None

    def read(self) -> RunEnds | None:
        """Return the record of the last run on this host, if that was of this installation and had logs."""
        try:
            raw = register_runtime_file(self._state_dir).read_bytes()
            magic, holder_id, cluster_digest, epoch = _HEADER.unpack_from(raw)
            rows = _ROW.iter_unpack(raw[_HEADER.size :])
        except OSError, struct.error:
            return None
        ends = {PartitionId(Uuid(topic_id), number): end for end, topic_id, number in rows if any(topic_id)}
        is_own = magic == _MAGIC and (holder_id == self._holder_id.raw or cluster_digest == self._cluster_digest)
        return RunEnds(epoch, ends) if is_own and ends else None

    def begin(self, epoch: int, ends: Mapping[PartitionId, int]) -> None:
        """Replace the record with that of this run."""
        try:
            self._path = register_runtime_file(self._state_dir)
            self._path.unlink(missing_ok=True)
            self._extend(_HEADER.pack(_MAGIC, self._holder_id.raw, self._cluster_digest, epoch))
        except OSError as error:
            self._disable(error)
        for part, end in ends.items():
            self._add_row(part, end)

    def update(self, partition: Partition) -> None:
        """Call this whenever the high watermark has advanced. It makes no system call, except to extend the file."""
        position = self._positions.get(partition.id)
        if position is None:
            self._add_row(partition.id, partition.log.high_watermark)
        elif self._memory is not None:
            self._memory[position : position + _END.size] = _END.pack(partition.log.high_watermark)

    def follow_partitions(self, partitions: PartitionManager) -> None:
        """Add the rows of new partitions without appends. Clear those of deleted ones, whose records are no loss."""
        version = partitions.generation, len(partitions), len(partitions.waiting)
        if version == self._followed_version:
            return
        self._followed_version = version
        for partition in partitions:
            if partition.id not in self._positions and partition.id not in partitions.waiting:
                self.update(partition)
        for part, position in self._positions.items():
            if self._memory is not None and not partitions.exists(part):
                self._memory[position : position + _ROW.size] = bytes(_ROW.size)

    def _add_row(self, part: PartitionId, end: int) -> None:
        position = self._positions[part] = _HEADER.size + len(self._positions) * _ROW.size
        if self._memory is not None and position == len(self._memory):
            try:
                self._extend(b"")
            except OSError as error:
                self._disable(error)
        if self._memory is not None:
            _ROW.pack_into(self._memory, position, end, part.topic_id.raw, part.partition)

    def _extend(self, content: bytes) -> None:
        """Append a page and map the file. The page is written first, because a full tmpfs would raise SIGBUS."""
        with self._path.open("a+b") as file:
            file.write(content.ljust(mmap.PAGESIZE, b"\0"))
            file.flush()
            size = 0 if self._memory is None else len(self._memory)
            if file.tell() != size + mmap.PAGESIZE:
                raise FileNotFoundError(f"{self._path} was removed")
            self._memory = mmap.mmap(file.fileno(), 0)

    def _disable(self, error: OSError) -> None:
        """The rows would become outdated, so the file is made invalid."""
        if self._memory is not None:
            self._memory[: len(_MAGIC)] = bytes(len(_MAGIC))
        self._memory = None
        log.warning("cannot keep the log end offsets in the runtime directory; set RUNTIME_DIRECTORY: %s", error)
