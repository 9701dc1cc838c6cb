"""Rebuilds the catalog from the bucket (`tierd rebuild`) while the daemon is stopped. Blocking."""

from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import closing, suppress
from dataclasses import dataclass, replace
from itertools import groupby
from pathlib import Path

from tierd.base.clock import Clock
from tierd.base.files import Disk, path_exists
from tierd.base.ids import PartitionId, Uuid
from tierd.reader.catalog import partition_records
from tierd.reader.catalog.catalog import GAPS, Catalog
from tierd.reader.catalog.lost_segments import LostSegments
from tierd.reader.catalog.partition_loader import FaultySegment
from tierd.reader.catalog.remote_segment import RemoteSegment
from tierd.reader.catalog.schema import CatalogPartition, CatalogSegment, CopyState
from tierd.reader.catalog.segment_queries import MAX_OFFSET
from tierd.remote.format.heads import StoredHead
from tierd.remote.stores.factory import Bucket
from tierd.storage.fs.database import DatabaseDamaged, quarantine_database
from tierd.tiering.startup import owner_check
from tierd.tiering.startup.bucket_reconciler import BucketReconciler

_MAX_LISTED_DIFFERENCES = 1_000

type _Rows = Mapping[Uuid, CatalogSegment]
"""Segments of one partition, by id. The rows of all partitions may not fit into memory together."""


@dataclass(frozen=True, slots=True)
class Difference:
    """A committed segment, over offsets [start, stop), that is damaged, or differs in the old catalog."""

    topic: str
    partition: int
    start: int
    stop: int
    what: str


@dataclass(frozen=True, slots=True)
class RebuildResult:
    partitions: int
    segments: int
    bytes: int
    """The size of the committed segments before compression."""
    old: str
    """The state of the old catalog: `used`, `damaged` or `missing`."""
    different: int
    differences: tuple[Difference, ...]
    """The first ones."""


def rebuild_catalog(
    bucket: Bucket,
    clock: Clock,
    *,
    old: Path,
    new: Path,
    archive_id: Uuid | None,
    on_progress: Callable[[int, int], None] = lambda done, total: None,
) -> RebuildResult:
    """Create the catalog *new* from the bucket and the local-only state in *old*, which must not be in use.

    Nothing is written to the bucket. Raises WrongBucket, RemoteUnavailable, DiskFull, StartRefused (newer format).
    """
    with closing(Catalog.open(new)) as catalog:
        reconciler = BucketReconciler(bucket, catalog, clock, settle_ms=0, on_progress=on_progress, is_read_only=True)
        faulty = reconciler.load_all(archive_id, _read_written_heads(old))
        old_catalog, old_state = _open_old(old)
        different, differences = 0, list[Difference]()
        if old_catalog is not None:
            with closing(old_catalog):
                for part in sorted({row.part for item in (old_catalog, catalog) for row in item.partitions()}):
                    before, after = _read_committed(old_catalog, part), _read_committed(catalog, part)
                    found = list(_differences(old_catalog, part, before, after))
                    different += len(found)
                    differences += found[: _MAX_LISTED_DIFFERENCES - len(differences)]
                    _clear_unchecked_etags(catalog, before, after)
                _carry_over(old_catalog, catalog)
        lost = list(_record_losses(catalog, faulty))
        different, differences = len(lost) + different, [*lost, *differences][:_MAX_LISTED_DIFFERENCES]
        parts = [row.part for row in catalog.partitions()]
        segments, size_bytes = sum(map(catalog.count_segments, parts)), sum(catalog.bytes_above(p, 0) for p in parts)
        return RebuildResult(len(parts), segments, size_bytes, old_state, different, tuple(differences))


def _open_old(old: Path) -> tuple[Catalog | None, str]:
    if not path_exists(old):
        return None, "missing"
    try:
        return Catalog.open(old), "used"
    except DatabaseDamaged:
        return None, "damaged"


def _read_written_heads(old: Path) -> dict[PartitionId, StoredHead]:
    if (catalog := _open_old(old)[0]) is None:
        return {}
    with closing(catalog), suppress(DatabaseDamaged):
        return catalog.heads.written()
    return {}


def _record_losses(catalog: Catalog, faulty: Iterable[FaultySegment]) -> Iterator[Difference]:
    """Record the *faulty* segments as lost, so that the daemon repairs them, unless it was deleting them."""
    losses = LostSegments(catalog)
    for part, segments in groupby(faulty, lambda segment: segment.row.remote.part):
        faults = {segment.row.remote.segment_id: segment.fault for segment in segments}
        if rows := [row for key, row in _read_committed(catalog, part).items() if key in faults]:
            losses.record_listing(part, f"{rows[0].remote.topic}-{part.partition}", rows, faults)
            yield from (_difference(row, faults[row.remote.segment_id].why) for row in rows)


def _differences(old: Catalog, part: PartitionId, before: _Rows, after: _Rows) -> Iterator[Difference]:
    unfinished = (*old.segments(part, CopyState.COPY_STARTED), *old.segments(part, CopyState.DELETE_STARTED))
    in_progress = {row.remote.segment_id for row in unfinished}
    for key, row in sorted({**after, **before}.items(), key=lambda item: item[1].remote.base):
        if key not in after:
            yield _difference(row, "not in the bucket")
        elif key not in before and key not in in_progress and old.is_loaded(part, *_span(row)):
            yield _difference(row, "not in the catalog")
        elif key in before and _compared_fields(before[key]) != _compared_fields(after[key]):
            yield _difference(after[key], "other sizes, offsets or keys in the catalog")
        elif key in before and _checksums_differ(before[key].remote, after[key].remote):
            yield _difference(after[key], "other checksums in the catalog")
        elif key in before and _has_new_etag(before[key].remote, after[key].remote):
            yield _difference(after[key], "new ETag; the content is checked at the next read")


def _checksums_differ(old: RemoteSegment, new: RemoteSegment) -> bool:
    return _differ(old.log_crc, new.log_crc) or _differ(old.indexes_crc, new.indexes_crc)


def _has_new_etag(old: RemoteSegment, new: RemoteSegment) -> bool:
    return _differ(old.log_etag, new.log_etag) or _differ(old.indexes_etag, new.indexes_etag)


def _differ(old: object, new: object) -> bool:
    return old is not None and new is not None and old != new


def _clear_unchecked_etags(new: Catalog, before: _Rows, after: _Rows) -> None:
    """Keep only the listed ETags that the old catalog confirms.

    A listing does not prove that an object with a new ETag has the same content. Without an ETag, the next read checks.
    """
    changed = []
    for key, row in after.items():
        listed, known = row.remote, before.get(key, row).remote
        confirmed = replace(
            listed,
            log_etag=listed.log_etag if listed.log_etag == known.log_etag else None,
            indexes_etag=listed.indexes_etag if listed.indexes_etag == known.indexes_etag else None,
        )
        if confirmed != listed:
            changed.append(replace(row, remote=confirmed))
    new.mark_copy_finished(*changed)


def _read_committed(catalog: Catalog, part: PartitionId) -> _Rows:
    """The old catalog may have unloaded pages, whose segments are left out."""
    rows = catalog.segments_to_reload(part, 0, MAX_OFFSET)
    return {row.remote.segment_id: row for row in rows if row.state is CopyState.COPY_FINISHED}


def _span(row: CatalogSegment) -> tuple[int, int]:
    return row.remote.base, row.remote.next_base


def _compared_fields(row: CatalogSegment) -> tuple[object, ...]:
    remote = row.remote
    return remote.base, remote.next_base, remote.size_bytes, remote.stored_bytes, remote.indexes_bytes, remote.key_id


def _difference(row: CatalogSegment, what: str) -> Difference:
    remote = row.remote
    return Difference(remote.topic, remote.part.partition, remote.base, remote.next_base, what)


def _carry_over(old: Catalog, new: Catalog) -> None:
    """Copy what the bucket cannot provide: the `meta` table, unfinished uploads and deletes, offsets that no segment
    proves, and changes that are not published yet."""
    rebuilt = partition_records.ERASED_PREFIX, partition_records.EXPIRY_PREFIX, owner_check.KEY_PREFIX
    for key, value in old.meta_items().items():
        if key != GAPS and not key.startswith(rebuilt):
            new.put(key, value)
    new.erased.advance(old.erased.to_dict())
    for row in old.partitions():
        _carry_over_partition(old, new, row)
    for topic in old.topics(dirty=True):
        new.set_topic(topic)
    for segment in old.in_state(CopyState.COPY_STARTED):
        loaded = new.segment(segment.remote.part, segment.remote.base, segment.remote.segment_id)
        if loaded is None or loaded.state is not CopyState.COPY_FINISHED:
            new.mark_copy_started(segment)
    for segment in old.in_state(CopyState.DELETE_STARTED):
        remote = segment.remote
        loaded = new.segment(remote.part, remote.base, remote.segment_id)
        is_in_use = loaded is not None and loaded.state is CopyState.COPY_FINISHED and segment.released_ms is None
        if not (is_in_use and old.read_rewrites(remote.part).has_rewritten):  # the head decides about a rewrite
            new.mark_delete_started(segment, due_ms=segment.due_ms)


def _carry_over_partition(old: Catalog, new: Catalog, row: CatalogPartition) -> None:
    new.ensure_partition(row.part, row.topic, row.delete_delay_ms)
    new.gaps.add(row.part, old.gaps.spans(row.part))
    if (expiry := old.expiries.get(row.part)) is not None:
        new.expiries.load(row.part, expiry)
    if row.copied_to is not None:
        new.set_copied_to(row.part, row.copied_to)
    if row.log_start is not None:
        new.set_log_start(row.part, row.log_start)


def install_catalog(disk: Disk, new: Path, old: Path) -> Path | None:
    """Replace *old* with *new*, and return the path to which the old catalog was moved, if any. Raises OSError.

    After a crash in between there is no catalog, and the next startup rebuilds it.
    """
    kept = quarantine_database(old, "before") if path_exists(old) else None
    disk.replace(new, old)
    disk.fsync_dir(old.parent)
    return kept
