"""Copies a remote segment to another topic of the same bucket. Blocking.

The stored bytes are not decoded, so no encryption key is needed, and damage is preserved instead of ending the copy.
"""

import logging
from collections.abc import Callable
from contextlib import suppress

from tierd.archive.catalog.remote_segment import RemoteSegment
from tierd.base.errors import CorruptFile, RemoteUnavailable
from tierd.remote.crc import crc32c
from tierd.remote.errors import NotFound, TransferCorrupted
from tierd.remote.metadata.corrupt_read_retry import retry_if_corrupt
from tierd.remote.object_keys import ObjectKind, SegmentName
from tierd.remote.segment.manifest import replace_topic
from tierd.remote.store import PART_BYTES, ObjectInfo
from tierd.remote.store_factory import Bucket

log = logging.getLogger(__name__)


def copy_segment(bucket: Bucket, segment: RemoteSegment, target: SegmentName, check_stop: Callable[[], None]) -> None:
    """Copy those of the segment's objects that exist, the manifest last. A repeated call writes the same bytes.

    *check_stop* is called before each part, and may raise. Raises RemoteUnavailable, ObjectArchived, RequestRefused.
    """
    for kind, crc in ((ObjectKind.LOG, segment.log_crc), (ObjectKind.INDEXES, segment.indexes_crc)):
        with suppress(NotFound):
            source = bucket.store.head(segment.stem + kind)
            _copy_checked(bucket, source, bucket.keys.segment(target, kind), crc, check_stop)
    with suppress(NotFound):
        _copy_manifest(bucket, segment.manifest_key, target)


def _copy_checked(
    bucket: Bucket, source: ObjectInfo, key: str, recorded_crc: int | None, check_stop: Callable[[], None]
) -> None:
    """A download with a wrong CRC-32C is repeated. If the result is the same, the stored object is damaged."""
    crc = _copy_object(bucket, source, key, check_stop)
    expected = source.crc32c if recorded_crc is None else recorded_crc
    if expected in (None, crc):
        return
    repeated = _copy_object(bucket, source, key, check_stop)
    if repeated == crc:
        log.error("a damaged object was copied as it is", extra={"key": source.key, "copy": key})
    elif repeated != expected:
        raise TransferCorrupted(f"{source.key}: two downloads differ from each other and from the recorded CRC-32C")


def _copy_object(bucket: Bucket, source: ObjectInfo, key: str, check_stop: Callable[[], None]) -> int:
    """Return the CRC-32C of the copied bytes."""
    store = bucket.store
    check_stop()
    with bucket.transfers.memory.reserve(min(source.size, PART_BYTES)):
        if source.size <= PART_BYTES:
            data = store.get(source.key, 0, source.size) if source.size else b""
            crc = crc32c(data)
            store.put(key, data, crc32c=crc, metadata=source.metadata)
            return crc
        crc = 0
        upload = store.begin_upload(key, source.metadata)
        try:
            for number, start in enumerate(range(0, source.size, PART_BYTES), 1):
                check_stop()
                data = store.get(source.key, start, min(start + PART_BYTES, source.size))
                crc = crc32c(data, crc)
                upload.put_part(number, data, crc32c=crc32c(data))
            upload.complete()
        except Exception:
            with suppress(RemoteUnavailable):
                upload.abort()
            raise
        return crc


def _copy_manifest(bucket: Bucket, source_key: str, target: SegmentName) -> None:
    def read() -> tuple[ObjectInfo, bytes]:
        info, raw = bucket.store.get_with_info(source_key)
        return info, replace_topic(raw, source_key, target.topic, target.topic_id)

    try:
        info, raw = retry_if_corrupt(read)
    except CorruptFile as error:
        log.error("a damaged manifest was copied as it is: %s", error)
        info, raw = bucket.store.get_with_info(source_key)
    bucket.store.put(bucket.keys.segment(target, ObjectKind.MANIFEST), raw, crc32c=crc32c(raw), metadata=info.metadata)
