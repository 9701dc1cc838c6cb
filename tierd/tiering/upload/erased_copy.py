"""Copies a segment of Kafka without the records of erased keys, so that it can be uploaded. Blocking.

Kafka's own files keep those records, and a pin is a hard link to one of them, so neither may be changed.
"""

import os
import shutil
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, replace
from pathlib import Path
from tempfile import mkdtemp

from tierd.base.errors import DiskFull
from tierd.config.state_files import ERASED_UPLOADS
from tierd.config.topic_settings import MIB
from tierd.config.units import show_bytes
from tierd.remote.format.key_erasures import ErasureEnd, PartitionErasures
from tierd.storage.compaction.archive_cleaner import ArchiveCleaner, GroupRewrite, SourceGroup
from tierd.storage.compaction.erased_keys import ErasedKeys
from tierd.storage.compaction.job import SourceSegment
from tierd.storage.format import file_names
from tierd.storage.format.segment_scan import SegmentScan, scan_segment
from tierd.storage.fs.posix_disk import PosixDisk
from tierd.storage.view import PartitionView, SegmentView
from tierd.tiering.interface.options import TiererOptions
from tierd.tiering.upload.index_files import IndexedSegment, SegmentIndexes
from tierd.tiering.upload.segment_slice import locate_data

_STEP_BYTES = 4 * MIB
_writing = threading.Lock()
"""One copy is written at a time, so that each check of the free disk space includes the earlier copies."""


@dataclass(frozen=True, slots=True)
class KafkaSegment:
    """A *segment* of *view*, whose file is open as *fd*. Methods raise TierdError and OSError."""

    view: PartitionView
    segment: SegmentView
    fd: int

    def find_erased_keys(self, erasures: PartitionErasures) -> ErasedKeys | None:
        """Return the keys of *erasures*, or None if the segment has no record that they select."""
        stops = ((erasure, self._find_stop(end)) for erasure, end in erasures)
        keys = ErasedKeys.of(
            (bytes.fromhex(erasure.salt), map(bytes.fromhex, erasure.digests), stop)
            for erasure, stop in stops
            if self.segment.base < stop
        )
        if not keys.ends:
            return None
        scan = self._scan()
        if any(keys.are_in(scan.batch(header), header, self._where) for _, header in scan):
            return keys
        scan.require_whole()
        return None

    @contextmanager
    def copy_without(
        self, keys: ErasedKeys, indexes: SegmentIndexes, options: TiererOptions, stopping: Callable[[], bool]
    ) -> Iterator[tuple[Path, IndexedSegment]]:
        """Yield the directory and the view of a copy that lacks the *keys*. *indexes* are those of the original."""
        segment, root = self.segment, options.state_dir / ERASED_UPLOADS
        root.mkdir(mode=0o700, parents=True, exist_ok=True)
        directory = Path(mkdtemp(dir=root))
        try:
            with _writing:
                _require_space(root, 2 * segment.size_bytes, options)
                size_bytes = self._write(directory, keys, stopping)
            files = replace(
                indexes.files,
                offset=(directory / file_names.index_file(segment.base)).read_bytes(),
                timestamp=(directory / file_names.time_index_file(segment.base)).read_bytes(),
            )
            copy = IndexedSegment(
                base=segment.base,
                next_base=segment.next_base,
                size_bytes=size_bytes,
                largest_timestamp_ms=segment.largest_timestamp_ms,
                append_ms=segment.append_ms,
                load_indexes=lambda: replace(indexes, files=files),
            )
            yield directory, copy
        finally:
            shutil.rmtree(directory, ignore_errors=True)

    @property
    def _where(self) -> str:
        return str(self.view.directory / file_names.log_file(locate_data(self.segment)[0]))

    def _scan(self) -> SegmentScan:
        base, position = locate_data(self.segment)
        return scan_segment(self.fd, position + self.segment.size_bytes, base, self._where, start=position)

    def _find_stop(self, end: ErasureEnd) -> int:
        """A batch of an earlier leader epoch than *end* was produced before the erasure, whatever its offset."""
        stop = end.stop
        if end.leader_epoch is not None and stop < self.segment.next_base:
            for _, header in self._scan():
                if header.leader_epoch >= end.leader_epoch:
                    break
                stop = max(stop, header.next_offset)
        return stop

    def _write(self, directory: Path, keys: ErasedKeys, stopping: Callable[[], bool]) -> int:
        """Return the size of the copy. The cleaner replaces its source, so that must not be Kafka's file."""
        segment, (_, start) = self.segment, locate_data(self.segment)
        with (directory / file_names.log_file(segment.base)).open("wb") as file:
            for done in range(0, segment.size_bytes, _STEP_BYTES):
                file.write(os.pread(self.fd, min(_STEP_BYTES, segment.size_bytes - done), start + done))
        source = SourceSegment(
            base=segment.base, next_base=segment.next_base, size_bytes=segment.size_bytes, append_ms=segment.append_ms
        )
        rewrite = GroupRewrite(
            group=SourceGroup(directory=directory, sources=(source,)),
            removal=keys,
            last_batches=(),
            index_interval_bytes=self.view.settings.index_interval_bytes,
        )
        return ArchiveCleaner(PosixDisk(), stopping).rewrite_group(rewrite).size_bytes


def remove_erased_copies(state_dir: Path) -> None:
    """Delete what a crash has left. No upload may be in progress."""
    shutil.rmtree(state_dir / ERASED_UPLOADS, ignore_errors=True)


def _require_space(root: Path, needed_bytes: int, options: TiererOptions) -> None:
    if PosixDisk().free_bytes(root) < needed_bytes + options.disk_reserve_bytes:
        raise DiskFull(
            f"cannot remove erased keys from a segment in {root}: {show_bytes(needed_bytes)} must be free in addition "
            "to tierd.disk.reserve.bytes; free space on this file system"
        )
