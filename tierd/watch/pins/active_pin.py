"""The pin (hard link) of an active segment, and how much of a pin was seen below the last stable offset. Blocking.

A pin shares its file with Kafka, which appends to it and, on a follower, truncates it in place. A confirmed prefix
therefore names its last batch, and is valid only while the file still has that batch.
"""

import os
import re
from collections.abc import Mapping
from contextlib import closing, suppress
from dataclasses import astuple, dataclass
from pathlib import Path

from tierd.archive.catalog.epoch_history import epoch_at
from tierd.base.disk import Disk
from tierd.base.files import path_exists
from tierd.storage.format import file_names
from tierd.storage.view import SegmentView
from tierd.tiering.upload.log_boundaries import LogFile, open_log
from tierd.tiering.upload.segment_slice import LogBoundary
from tierd.watch.log_dirs.kafka_checkpoints import read_epochs
from tierd.watch.model.epoch_comparison import LastRecord
from tierd.watch.pins.pin_directory import CONFIRMED, log_bases, read_stable


@dataclass(frozen=True, slots=True)
class ActivePin:
    """The state of a pinned active segment when it was last measured."""

    base: int
    end: LogBoundary | None
    """Its last complete batch, if it has one."""
    inode: int
    mtime_ns: int
    file_bytes: int

    @classmethod
    def measure(cls, file: LogFile, base: int, hint: LogBoundary | None) -> ActivePin:
        """Raises OSError."""
        end, stat = file.find_boundary(hint=hint), os.fstat(file.fd)
        return cls(base, end, stat.st_ino, stat.st_mtime_ns, stat.st_size)

    @property
    def view(self) -> SegmentView:
        next_base, size_bytes = (self.base, 0) if self.end is None else (self.end.offset, self.end.position)
        return SegmentView(
            base=self.base,
            next_base=next_base,
            size_bytes=size_bytes,
            largest_timestamp_ms=None,
            append_ms=self.mtime_ns // 1_000_000,
        )


def measure_pinned(folder: Path, base: int, hint: LogBoundary | None) -> ActivePin:
    """Raises OSError."""
    with open_log(folder, base) as file:
        return ActivePin.measure(file, base, hint)


def read_prefixes(folder: Path) -> dict[int, LogBoundary]:
    """Return the recorded prefixes that are still in their files, by base offset. Raises OSError."""
    recorded = _read_recorded(folder)
    bases = log_bases(folder) if recorded else []
    return keep_valid_prefixes(folder, {base: end for base, end in recorded.items() if base in bases})


def _read_recorded(folder: Path) -> dict[int, LogBoundary]:
    raw = (folder / CONFIRMED).read_bytes() if path_exists(folder / CONFIRMED) else b""
    lines = (map(int, line.split()) for line in re.findall(rb"(?m)^\d{1,19}(?: -?\d{1,19}){5}$", raw))
    return {base: LogBoundary(*values) for base, *values in lines}


def read_confirmed_range(folder: Path) -> tuple[int, LastRecord] | None:
    """Return the first offset and the last record that an earlier run had confirmed and not released.

    Their files may have been truncated since, or closed with that run's descriptors. Raises OSError.
    """
    found = {base: LastRecord(end.offset - 1, end.leader_epoch) for base, end in _read_recorded(folder).items()}
    epochs = read_epochs(folder)
    for (base, _), next_base in read_stable(folder).items():
        if (epoch := epoch_at(epochs, next_base - 1)) is not None:
            found[base] = LastRecord(next_base - 1, epoch)
    found = {base: last for base, last in found.items() if os.path.lexists(folder / file_names.log_file(base))}
    return (min(found), max(found.values())) if found else None


def keep_valid_prefixes(folder: Path, prefixes: Mapping[int, LogBoundary]) -> dict[int, LogBoundary]:
    """Return those of *prefixes* that are still in their files. Raises OSError."""
    valid = {}
    for base, end in prefixes.items():
        with suppress(FileNotFoundError), open_log(folder, base) as file:
            if end.is_in(file.fd):
                valid[base] = end
    return valid


def write_prefixes(disk: Disk, folder: Path, prefixes: Mapping[int, LogBoundary]) -> None:
    """Record the prefixes. Raises DiskFull, OSError.

    This happens every few seconds for each busy replica, so the file is overwritten in place and not synced. A line
    that a power failure loses or damages matches no batch, and its records then count as unconfirmed.
    """
    raw = "".join(" ".join(map(str, (base, *astuple(end)))) + "\n" for base, end in prefixes.items()).encode()
    with closing(disk.open(folder / CONFIRMED, create=True)) as file:
        file.pwrite(raw, 0)
        file.truncate(len(raw))
