"""What an interrupted run left in a partition directory, put right before it is read (ENGINE.md, "Recovery")."""

import logging
import os
from dataclasses import dataclass, field
from pathlib import Path

from tierd.base.disk import Disk
from tierd.storage.compaction.unfinished import apply_repairs
from tierd.storage.inspection import resolve_files
from tierd.storage.names import TMP, Suffix, parse_segment_file, segment_file

log = logging.getLogger(__name__)

_INDEXES = (Suffix.INDEX, Suffix.TIME_INDEX, Suffix.TXN_INDEX)
_NO_FILE = ".no-file"
"""Added to the name of a folder that stands where a file belongs; nobody reads such a name."""


@dataclass(slots=True)
class PartitionFiles:
    """The offsets in the names of a partition's files, by kind."""

    of: dict[Suffix, set[int]] = field(default_factory=lambda: {suffix: set() for suffix in Suffix})
    vanished: set[int] = field(default_factory=set)
    """Where both indexes lie and name batches, but no log does: it was there. `drop_orphans` removes them."""

    @property
    def logs(self) -> set[int]:
        return self.of[Suffix.LOG]


def tidy(directory: Path, disk: Disk) -> PartitionFiles:
    """Finish or undo interrupted swaps and deletions, and return the remaining files. Raises OSError."""
    with os.scandir(directory) as there:
        entries = list(there)
    resolved = resolve_files(directory, [entry.name for entry in entries if not entry.is_dir()])
    for entry in entries:
        if entry.is_dir() and parse_segment_file(entry.name) is not None:
            log.warning("a folder has the name of a segment's file", extra={"folder": entry.path})
            disk.replace(Path(entry.path), directory / f"{entry.name}{_NO_FILE}")
        elif entry.name.endswith(TMP) and not entry.is_dir():
            disk.unlink(directory / entry.name)
    return PartitionFiles(apply_repairs(resolved, disk), set(resolved.vanished))


def drop_orphans(directory: Path, disk: Disk, files: PartitionFiles) -> None:
    """Indexes without a log go."""
    for base in set().union(*(files.of[suffix] for suffix in _INDEXES)) - files.logs:
        _remove_indexes(directory, disk, files, base)


def _remove_indexes(directory: Path, disk: Disk, files: PartitionFiles, base: int) -> None:
    for suffix in _INDEXES:
        if base in files.of[suffix]:
            disk.unlink(directory / segment_file(base, suffix))
            files.of[suffix].discard(base)
