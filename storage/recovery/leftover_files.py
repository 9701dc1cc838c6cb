"""Cleans up the temporary, `.cleaned`, `.swap` and `.deleted` files of an interrupted run (ENGINE.md, "Recovery")."""

import logging
import os
from dataclasses import dataclass, field
from pathlib import Path

from tierd.base.disk import Disk
from tierd.storage.format.file_names import TMP, Suffix, parse_segment_file, segment_file
from tierd.storage.recovery.directory_inspection import ResolvedFiles, resolve_files
from tierd.storage.state.segment_inventory import INVENTORY_FILE


def apply_repairs(resolved: ResolvedFiles, disk: Disk) -> dict[Suffix, set[int]]:
    """Give the authoritative files their plain names, remove the others, and return the offsets of what remains."""
    for file, keep in resolved.repairs:
        path = resolved.directory / segment_file(file.offset, file.suffix, file.mark)
        if keep:
            disk.replace(path, resolved.directory / segment_file(file.offset, file.suffix))
        else:
            disk.unlink(path)
    return {suffix: set(offsets) for suffix, offsets in resolved.present.items()}


log = logging.getLogger(__name__)

_INDEXES = (Suffix.INDEX, Suffix.TIME_INDEX, Suffix.TXN_INDEX)
_NO_FILE = ".no-file"
"""Appended to the name of a directory that occupies a segment file's name, so that it is ignored."""


@dataclass(slots=True)
class PartitionFiles:
    """The offsets in a partition's file names, by suffix."""

    of: dict[Suffix, set[int]] = field(default_factory=lambda: {suffix: set() for suffix in Suffix})
    """For each suffix, the offsets that have such a file."""
    vanished: set[int] = field(default_factory=set)
    """The base offsets that have used indexes but no `.log`, which means that it was lost."""
    has_inventory: bool = False

    @property
    def logs(self) -> set[int]:
        return self.of[Suffix.LOG]


def clean_up_leftovers(directory: Path, disk: Disk) -> PartitionFiles:
    """Finish or undo interrupted swaps and deletions, and return the remaining files. Raises OSError."""
    with os.scandir(directory) as listing:
        entries = list(listing)
    resolved = resolve_files(directory, [entry.name for entry in entries if not entry.is_dir()])
    for entry in entries:
        if entry.is_dir() and parse_segment_file(entry.name) is not None:
            log.warning("renaming a directory that has the name of a segment file", extra={"folder": entry.path})
            disk.replace(Path(entry.path), directory / f"{entry.name}{_NO_FILE}")
        elif entry.name.endswith(TMP) and not entry.is_dir():
            disk.unlink(directory / entry.name)
    has_inventory = any(entry.name == INVENTORY_FILE for entry in entries)
    return PartitionFiles(apply_repairs(resolved, disk), set(resolved.vanished), has_inventory)


def remove_orphaned_indexes(directory: Path, disk: Disk, files: PartitionFiles) -> None:
    for base in set().union(*(files.of[suffix] for suffix in _INDEXES)) - files.logs:
        for suffix in _INDEXES:
            if base in files.of[suffix]:
                disk.unlink(directory / segment_file(base, suffix))
                files.of[suffix].discard(base)
