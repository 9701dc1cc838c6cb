"""Checks one segment: its manifest and object metadata or, with `--deep`, all of its bytes. Blocking."""

from collections.abc import Sequence
from dataclasses import replace

from tierd.archive.catalog.etag_check import DATA_KINDS
from tierd.archive.segments.log_stream import RANGE_BYTES, open_whole_log
from tierd.archive.segments.segment_cache import CachedSegment, read_manifest
from tierd.archive.segments.segment_objects import IndexKind, SegmentObjects, index_range, is_read_twice
from tierd.archive.verify.content_check import ExpectedSegment, check_content
from tierd.archive.verify.findings import Finding, FindingKind, Verdict
from tierd.archive.verify.missing_offsets import Coverage, LossEvidence, check_coverage, check_record_count
from tierd.archive.verify.request_budget import Cost
from tierd.archive.verify.segment_to_verify import SegmentToVerify
from tierd.base.errors import CorruptFile
from tierd.base.offset_ranges import Span
from tierd.remote.errors import KeyMismatch, KeyMissing, NotFound, ObjectArchived, RequestRefused
from tierd.remote.object_keys import ObjectKind
from tierd.remote.segment.manifest import Manifest
from tierd.remote.segment.user_metadata import SegmentExtras
from tierd.remote.store_factory import Bucket
from tierd.storage.segment.sparse_index import TimeEntries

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
