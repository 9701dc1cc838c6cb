"""Cleans up the temporary, `.cleaned`, `.swap` and `.deleted` files of an interrupted run (ENGINE.md, "Recovery")."""

from collections.abc import Iterable
from pathlib import Path

from tierd.base.disk import Disk
from tierd.storage.inspection import ResolvedFiles, resolve_files
from tierd.storage.log_read import iter_batch_positions
from tierd.storage.names import SegmentFile, Suffix, segment_file


def apply_repairs(resolved: ResolvedFiles, disk: Disk) -> dict[Suffix, set[int]]:
    """Give the authoritative files their plain names, remove the others, and return the offsets of what remains."""
    for file, keep in resolved.repairs:
        path = resolved.directory / segment_file(file.offset, file.suffix, file.mark)
        if keep:
            disk.replace(path, resolved.directory / segment_file(file.offset, file.suffix))
        else:
            disk.unlink(path)
    return {suffix: set(offsets) for suffix, offsets in resolved.present.items()}


def settle_swaps(
    directory: Path,
    disk: Disk,
    present: dict[Suffix, set[int]],
    cleaned: Iterable[SegmentFile],
    swaps: Iterable[SegmentFile],
) -> None:
    """Resolve the given files and update *present*. Deprecated: use `clean_up_leftovers`. Raises OSError."""
    listing = [segment_file(offset, suffix) for suffix, offsets in present.items() for offset in offsets]
    listing += (segment_file(file.offset, file.suffix, file.mark) for file in (*cleaned, *swaps))
    present.update(apply_repairs(resolve_files(directory, listing), disk))


def read_end_offset(path: Path, base: int) -> int:
    """Return the offset after the last batch of the `.log` at *path*."""
    end = base + 1
    with path.open("rb") as file:
        for _, _, last, _ in iter_batch_positions(file.fileno(), 0, path.stat().st_size, str(path)):
            end = last + 1
    return end
