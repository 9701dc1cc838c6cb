"""Confirms that a segment's objects are still what was uploaded, before a local copy is deleted. Blocking.

An unchanged ETag needs no request. Otherwise the checksums are compared. An object in an archive storage class cannot
be read, and counts as confirmed by its size. The functions return a description of the fault, or None, and raise
RemoteUnavailable.
"""

from collections.abc import Mapping

from tierd.archive.catalog.catalog import Catalog
from tierd.archive.catalog.etag_check import DATA_KINDS, RecordedObject, find_difference, record_etag
from tierd.archive.catalog.remote_segment import RemoteSegment
from tierd.archive.catalog.schema import CatalogSegment
from tierd.archive.segments.segment_cache import CachedSegment
from tierd.archive.segments.segment_objects import SegmentObjects
from tierd.base.errors import CorruptFile
from tierd.remote.byte_range import ByteRange
from tierd.remote.crc import crc32c
from tierd.remote.errors import KeyMissing, NotFound, ObjectArchived
from tierd.remote.metadata.corrupt_read_retry import retry_if_corrupt
from tierd.remote.object_keys import ObjectKind
from tierd.remote.segment.manifest import Manifest, parse_manifest
from tierd.remote.store import ObjectInfo
from tierd.remote.store_factory import Bucket


def find_unconfirmed_kinds(row: CatalogSegment, etags: Mapping[str, str], *, is_evicting: bool) -> list[ObjectKind]:
    """Return the objects that the listed *etags* do not confirm. The manifest is last.

    A row without a manifest checksum was written by an earlier release or loaded from the bucket, so its ETags prove
    nothing about the upload. Its objects are checked once, and only if *is_evicting*.
    """
    remote = row.remote
    if not remote.size_bytes:
        return []
    if row.manifest_crc is None and is_evicting:
        return [*DATA_KINDS, ObjectKind.MANIFEST]
    recorded = {kind: RecordedObject.of(remote, kind).etag for kind in DATA_KINDS}
    if row.manifest_crc is not None:
        recorded[ObjectKind.MANIFEST] = row.manifest_etag
    return [kind for kind, etag in recorded.items() if etag is None or etags.get(remote.stem + kind) != etag]


def check_object(bucket: Bucket, catalog: Catalog | None, row: CatalogSegment, kind: ObjectKind) -> str | None:
    """Check one object. If it is intact, record the evidence in *catalog*, so that the check is not repeated."""
    try:
        if kind is ObjectKind.MANIFEST:
            info, raw = retry_if_corrupt(lambda: _read_intact_manifest(bucket, row))
            if catalog is not None:
                catalog.record_manifest(row.remote, info.etag or None, crc32c(raw))
            return None
        return _check_data(bucket, catalog, row.remote, kind)
    except ObjectArchived:
        return None
    except (NotFound, CorruptFile, KeyMissing) as error:
        return str(error)


def _check_data(bucket: Bucket, catalog: Catalog | None, segment: RemoteSegment, kind: ObjectKind) -> str | None:
    recorded = RecordedObject.of(segment, kind)
    info = bucket.store.head(recorded.key)
    if (difference := find_difference(bucket.store, recorded, info)) is not None:
        return f"{recorded.key} was replaced: {difference}"
    if info.etag and info.etag != recorded.etag:
        record_etag(catalog, segment, kind, info.etag)
    return None


def _read_intact_manifest(bucket: Bucket, row: CatalogSegment) -> tuple[ObjectInfo, bytes]:
    """Raises CorruptFile, KeyMissing and the store's errors."""
    key = row.remote.manifest_key
    info, raw = bucket.store.get_with_info(key)
    if (crc := crc32c(raw)) == row.manifest_crc:
        return info, raw
    manifest = parse_manifest(raw, key)
    is_rotated = manifest.encryption is not None and manifest.encryption.key_id != row.remote.key_id
    if row.manifest_crc is not None and not is_rotated:
        raise CorruptFile(key, 0, f"the manifest has CRC-32C {crc:08x}, but {row.manifest_crc:08x} was uploaded")
    _require_usable(bucket, row.remote, manifest)
    return info, raw


def _require_usable(bucket: Bucket, segment: RemoteSegment, manifest: Manifest) -> None:
    """Check a manifest that has no known checksum: it must describe the segment, and decode its first chunk."""
    place = (manifest.topic_id, manifest.partition)
    if place != (segment.part.topic_id, segment.part.partition) or _describe(manifest) != _describe(segment):
        raise CorruptFile(segment.manifest_key, 0, "the manifest does not describe the segment that was uploaded")
    if segment.stored_bytes is not None:
        SegmentObjects(bucket, segment, CachedSegment(manifest)).log_range(ByteRange(0, 1))


def _describe(item: Manifest | RemoteSegment) -> tuple[object, ...]:
    sizes = (item.size_bytes, item.stored_bytes, [part.length for part in item.layout.parts()])
    return item.segment_id, item.base, item.next_base, sizes, item.largest_timestamp_ms, item.epochs
