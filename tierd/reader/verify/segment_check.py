"""Checks one segment: its manifest and object metadata or, with `--deep`, all of its bytes. Blocking."""

from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING

from tierd.base.errors import CorruptFile
from tierd.base.offset_ranges import Span
from tierd.reader.catalog.catalog import Catalog
from tierd.reader.catalog.lost_segments import DATA_KINDS, RecordedObject, find_difference, record_etag
from tierd.reader.catalog.remote_segment import RemoteSegment
from tierd.reader.catalog.schema import CatalogSegment
from tierd.reader.segments.log_stream import RANGE_BYTES, open_whole_log
from tierd.reader.segments.segment_objects import (
    CachedSegment,
    IndexKind,
    SegmentObjects,
    index_range,
    is_read_twice,
    read_manifest,
)
from tierd.reader.verify.checkpoint import Cost
from tierd.reader.verify.findings import (
    Coverage,
    Finding,
    FindingKind,
    LossEvidence,
    Verdict,
    check_coverage,
    check_record_count,
)
from tierd.reader.verify.partition_check import SegmentToVerify
from tierd.remote.crc import crc32c
from tierd.remote.errors import KeyMismatch, KeyMissing, NotFound, ObjectArchived, RequestRefused
from tierd.remote.format.documents import retry_if_corrupt
from tierd.remote.format.segment.manifest import Manifest, SegmentExtras, parse_manifest
from tierd.remote.object_keys import ObjectKind
from tierd.remote.store import ByteRange, ObjectInfo
from tierd.remote.stores.factory import Bucket
from tierd.storage.segment.sparse_index import TimeEntries

if TYPE_CHECKING:
    from tierd.reader.verify.content_check import ExpectedSegment

_SHALLOW_REQUESTS = 3
"""A shallow check makes one GET for the manifest and one HEAD for each of the other two objects."""


def estimate_cost(segment: SegmentToVerify, *, deep: bool) -> Cost:
    """Return the requests and bytes that `check_segment` needs for an intact segment."""
    sizes = {kind: info.size for kind, info in segment.objects.items()}
    if not deep:
        cost = Cost(_SHALLOW_REQUESTS, sizes.get(ObjectKind.MANIFEST, 0))
        return cost.plus(Cost(1, segment.row.remote.layout.timestamp.length)) if _lacks_records(segment) else cost
    remote = segment.row.remote
    cost = Cost(2 + -(-remote.size_bytes // RANGE_BYTES), sum(sizes.values()))
    return cost.plus(Cost(1, index_range(remote, IndexKind.TRANSACTION).length)) if is_read_twice(remote) else cost


def check_segment(
    bucket: Bucket,
    segment: SegmentToVerify,
    *,
    deep: bool,
    crc_expected: bool,
    evidence: LossEvidence | None = None,
    max_ranges: int | None = 1,
) -> list[Finding]:
    """Check a segment whose objects are all listed. *crc_expected* means that tierd wrote it and recorded its CRC-32Cs.

    Missing offsets are reported only with *evidence*. At most *max_ranges* of the log are downloaded at once, or as
    many as the scheduler allows if it is None. Raises RemoteUnavailable.
    """
    try:
        manifest, extras = segment.manifest or read_manifest(bucket, segment.stem)
    except ObjectArchived as error:
        return [_not_checked(segment, error), *check_count(segment, evidence)]
    except (NotFound, CorruptFile) as error:
        return [_failure(segment, str(error))]
    findings = compare_with_manifest(segment, manifest) or _check_data_key(bucket, segment, manifest)
    if findings:
        return findings  # it is unknown which description the objects should match
    objects = _objects_of(bucket, segment, manifest, extras)
    if crc_expected and None in map(objects.recorded_crc, DATA_KINDS):
        findings.append(_warning(segment, "the CRC-32C of the uploaded objects is not recorded"))
    if not deep:
        findings += _check_object_checksums(bucket, segment, objects)
        proven = evidence is not None and _lacks_records(segment) and _index_proves_loss(objects, manifest)
        return findings + check_count(segment, evidence, index_proves_loss=proven)
    lost = () if evidence is None else evidence.losses.recorded
    found, coverage = _check_bytes(bucket, segment, objects, lost, max_ranges)
    if _has_failure(found):
        found, coverage = _check_bytes(bucket, segment, objects, lost, max_ranges)  # perhaps damaged in transit
    if evidence is None or _has_failure(found) or coverage is None:
        return findings + found + check_count(segment, evidence)
    return findings + found + check_coverage(coverage, evidence, segment.name.segment_id)


def check_count(
    segment: SegmentToVerify, evidence: LossEvidence | None, *, index_proves_loss: bool = False
) -> list[Finding]:
    """Report missing offsets from the recorded number of records. This needs no request."""
    if evidence is None:
        return []
    span, segment_id = (segment.base, segment.next_base), segment.name.segment_id
    return check_record_count(span, segment.records, evidence, segment_id, index_proves_loss=index_proves_loss)


def _lacks_records(segment: SegmentToVerify) -> bool:
    return segment.records is not None and segment.records < segment.next_base - segment.base


def _index_proves_loss(objects: SegmentObjects, manifest: Manifest) -> bool:
    """Whether the time index ends with a later timestamp than any batch has, as after a truncation of the source. The
    index is the source's file, whereas the uploader took the manifest's timestamp from the batches."""
    key, part = objects.segment.indexes_key, manifest.layout.timestamp
    if not part.length or manifest.largest_timestamp_ms is None:
        return False
    try:
        last = TimeEntries.from_bytes(objects.index_hint(part), manifest.base, key, manifest.next_base).last
    except KeyMissing, NotFound, RequestRefused, CorruptFile:
        return False  # no proof; the record count is still reported
    return last is not None and last[0] > manifest.largest_timestamp_ms


def _has_failure(findings: list[Finding]) -> bool:
    return any(finding.verdict is Verdict.FAILURE for finding in findings)


def compare_with_manifest(segment: SegmentToVerify, manifest: Manifest) -> list[Finding]:
    """Compare the object keys, listed sizes and head entry with the manifest."""
    name, remote = segment.name, segment.row.remote
    identity = (manifest.topic_id, manifest.partition, manifest.base, manifest.segment_id)
    if identity != (name.topic_id, name.partition, name.base, name.segment_id):
        return [_failure(segment, f"{segment.stem}: the manifest describes another segment")]
    if (manifest.next_base, manifest.size_bytes) != (remote.next_base, remote.size_bytes):
        in_manifest = f"last offset {manifest.next_base - 1} and {manifest.size_bytes} bytes"
        in_head = f"last offset {remote.next_base - 1} and {remote.size_bytes} bytes"
        return [_failure(segment, f"{segment.stem}: the manifest records {in_manifest}, the head records {in_head}")]
    sizes = {ObjectKind.LOG: manifest.chunks.stored_bytes, ObjectKind.INDEXES: manifest.layout.size_bytes}
    return [
        _failure(segment, f"{segment.stem}{kind} has {actual} bytes, but the manifest records {size}")
        for kind, size in sizes.items()
        if (actual := segment.objects[kind].size) != size
    ]


def _check_data_key(bucket: Bucket, segment: SegmentToVerify, manifest: Manifest) -> list[Finding]:
    """Fail unless the manifest's data key can be decrypted, or needs a key that is not configured."""
    encryption, key, head_key_id = manifest.encryption, segment.row.remote.manifest_key, segment.row.remote.key_id
    if encryption is None:
        return []
    try:
        bucket.ring.open(encryption, key)
    except (KeyMismatch, CorruptFile) as error:
        return [_failure(segment, str(error))]
    except KeyMissing:
        if head_key_id is not None and bucket.ring.can_unwrap(encryption.data_key, head_key_id):
            return [_failure(segment, f"{key} names key {encryption.key_id!r}, but is encrypted with {head_key_id!r}")]
    return []


def _objects_of(bucket: Bucket, segment: SegmentToVerify, manifest: Manifest, extras: SegmentExtras) -> SegmentObjects:
    """Return the objects as the manifest describes them. A head entry may lack their encoding and checksums."""
    remote = replace(
        segment.row.remote,
        layout=manifest.layout,
        stored_bytes=manifest.stored_bytes,
        key_id=None if manifest.encryption is None else manifest.encryption.key_id,
    )
    return SegmentObjects(bucket, remote, CachedSegment(manifest, extras))


def _check_object_checksums(bucket: Bucket, segment: SegmentToVerify, objects: SegmentObjects) -> list[Finding]:
    """Compare the checksums from HEAD requests with the recorded ones."""
    reasons: list[str] = []
    for kind in DATA_KINDS:
        try:
            objects.check_crc(kind, bucket.store.head(segment.stem + kind).crc32c, reasons.append)
        except NotFound as error:
            reasons.append(str(error))
    return [_failure(segment, reason) for reason in reasons]


def _check_bytes(
    bucket: Bucket, segment: SegmentToVerify, objects: SegmentObjects, lost: Sequence[Span], max_ranges: int | None
) -> tuple[list[Finding], Coverage | None]:
    """Check every byte of both objects. The coverage is None if the log could not be read."""
    from tierd.reader.verify.content_check import check_content

    findings: list[Finding] = []
    manifest = objects.manifest()
    coverage, files = Coverage(manifest.base, manifest.next_base, lost), None

    def fail(reason: str) -> None:
        findings.append(_failure(segment, reason))

    try:
        with open_whole_log(bucket, objects, max_ranges) as stream:
            try:
                files = objects.index_files(fail)
            except CorruptFile as error:
                fail(str(error))
            findings += check_content(expected_segment(segment.stem, manifest), stream.pieces(), files, coverage)
    except (KeyMissing, ObjectArchived) as error:
        return [_not_checked(segment, error)], None
    except (NotFound, RequestRefused, CorruptFile) as error:
        if isinstance(error, RequestRefused) and error.is_server_wide:
            raise
        return [*findings, _failure(segment, str(error))], None
    objects.check_crc(ObjectKind.LOG, stream.crc if stream.ended else None, fail)
    return findings, coverage


def expected_segment(stem: str, manifest: Manifest) -> ExpectedSegment:
    from tierd.reader.verify.content_check import ExpectedSegment

    return ExpectedSegment(
        log_key=stem + ObjectKind.LOG,
        indexes_key=stem + ObjectKind.INDEXES,
        segment_id=manifest.segment_id,
        base=manifest.base,
        next_base=manifest.next_base,
        size_bytes=manifest.size_bytes,
        largest_timestamp_ms=manifest.largest_timestamp_ms,
        epochs=manifest.epochs,
    )


def _failure(segment: SegmentToVerify, reason: str) -> Finding:
    return Finding(Verdict.FAILURE, segment.base, segment.next_base, reason, segment.name.segment_id)


def _not_checked(segment: SegmentToVerify, error: Exception) -> Finding:
    return replace(_warning(segment, f"not checked: {error}"), kind=FindingKind.NOT_CHECKED)


def _warning(segment: SegmentToVerify, reason: str) -> Finding:
    return Finding(Verdict.WARNING, segment.base, segment.next_base, reason, segment.name.segment_id)


# --- Confirms that a segment's objects are still what was uploaded, before a local copy is deleted. Blocking.
# An unchanged ETag needs no request. Otherwise the checksums are compared. An object in an archive storage class cannot
# be read, and counts as confirmed by its size. The functions return a description of the fault, or None, and raise
# RemoteUnavailable.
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
