"""Finds the offsets without a record in restored segments, by the same rules as `tierd verify`. Blocking."""

from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

from tierd.base.errors import CorruptFile
from tierd.storage import names
from tierd.storage.scan import scan_segment
from tierd.storage.sparse import OffsetEntries, TimeEntries
from tierd.tiering.restore.pieces import SegmentPrefix
from tierd.tiering.restore.plan import PartitionPlan
from tierd.tiering.verify.coverage import Coverage, check_coverage, indexed_offsets
from tierd.tiering.verify.verdicts import Finding


def find_missing_offsets(directory: Path, plan: PartitionPlan) -> Iterator[Finding]:
    """Scan the segments in *directory* whose record count is too low or unknown. Raises OSError. The restored files are
    read, not the bucket, so that a resumed restore also covers the segments of earlier runs."""
    for prefix in plan.prefixes:
        if prefix.segment.segment_id not in plan.complete and (directory / names.log_file(prefix.base)).exists():
            yield from check_coverage(_measure(directory, prefix), plan.evidence, prefix.segment.segment_id)
    if (emptied := plan.emptied) is not None:
        yield from check_coverage(Coverage(emptied.base, emptied.stop), plan.evidence, emptied.segment.segment_id)


def _measure(directory: Path, prefix: SegmentPrefix) -> Coverage:
    base, coverage = prefix.base, Coverage(prefix.base, prefix.stop)
    path = directory / names.log_file(base)
    size_bytes = path.stat().st_size
    with path.open("rb", buffering=0) as file:
        for _, header in scan_segment(file.fileno(), size_bytes, base, str(path)):
            coverage.add(header)
    with suppress(FileNotFoundError, CorruptFile):  # an unusable index proves nothing
        offsets = OffsetEntries.from_bytes((directory / names.index_file(base)).read_bytes(), base, "", size_bytes)
        times = TimeEntries.from_bytes((directory / names.time_index_file(base)).read_bytes(), base, "", None)
        coverage.indexed += indexed_offsets(offsets, times)
    return coverage
