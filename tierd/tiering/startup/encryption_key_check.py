"""Startup checks that every encryption key that the bucket uses is still configured."""

import logging
from contextlib import suppress

from tierd.archive.catalog.catalog import Catalog
from tierd.archive.catalog.remote_segment import RemoteSegment
from tierd.archive.segments.segment_objects import SegmentObjects
from tierd.archive.wal.tail import WalTail
from tierd.base.errors import CorruptFile, DiskFull, StartRefused
from tierd.base.text import counted
from tierd.remote.errors import KeyMissing, NotFound, RequestRefused
from tierd.remote.segment.keyring import KeyRing
from tierd.remote.store_factory import Bucket

log = logging.getLogger(__name__)

_SAMPLE_SEGMENTS = 3
_FINGERPRINT_PREFIX = "key fingerprint/"
_FINGERPRINT_PURPOSE = b"tierd key fingerprint"
_FINGERPRINT_BYTES = 8


def require_key_ids(catalog: Catalog, ring: KeyRing) -> None:
    """Raise StartRefused if a key id that segments use is not in the key ring."""
    if any(key_id not in ring.ids for key_id in catalog.list_key_ids()):
        missing = {key_id: uses for key_id, uses in catalog.key_uses().items() if key_id not in ring.ids}
        counts = "; ".join(
            f"{counted(segments, 'segment')} under {key_id!r}" for key_id, (segments, _) in sorted(missing.items())
        )
        raise StartRefused(
            f"remote.encryption.key.files lacks keys that the bucket still needs: {counts}. Add their files again. "
            "Before removing a key, run `tierd keys rotate` to move its segments to the active key"
        )


def require_intended_plain_text(tail: WalTail, ring: KeyRing) -> None:
    """Raise StartRefused if no key is configured, but the write-ahead log is encrypted. There may be no segment yet."""
    encryption = None if tail.preamble is None else tail.preamble.header.encryption
    if encryption is not None and (reason := ring.explain_unintended_plain_text([encryption.key_id])):
        raise StartRefused(reason)


def require_keys_decrypt(catalog: Catalog, bucket: Bucket) -> None:
    """Raise StartRefused if a key is not the one that its segments need. Blocking. Raises RemoteUnavailable.

    A damaged manifest looks like a wrong key, so the catalog records the fingerprint of each key that has passed.
    """
    for key_id in sorted(bucket.ring.ids):
        fingerprint = bucket.ring.derive(key_id, _FINGERPRINT_PURPOSE)[:_FINGERPRINT_BYTES].hex()
        known = catalog.get(_FINGERPRINT_PREFIX + key_id)
        if known == fingerprint:
            continue
        rows = catalog.segments_with_key(key_id, _SAMPLE_SEGMENTS)
        with bucket.transfers.group() as group:
            tried = list(group.imap(lambda row: _can_decrypt(bucket, row.remote), rows))
        if True in tried or not (rows or catalog.pages.list_partitions()):
            with suppress(DiskFull):
                catalog.put(_FINGERPRINT_PREFIX + key_id, fingerprint)
        elif tried.count(False) == 1 and known is None:
            log.error("key %r does not decrypt the only segment that could be tried; run `tierd verify`", key_id)
        elif False in tried:
            raise StartRefused(
                f"remote.encryption.key.files: key {key_id!r} does not decrypt the segments that were written with "
                "this key id; restore the original key file and give the new key a different id"
            )


def _can_decrypt(bucket: Bucket, segment: RemoteSegment) -> bool | None:
    """Return whether the key ring can decrypt the data key in the segment's manifest; None if that is unreadable."""
    try:
        SegmentObjects(bucket, segment).decoder()
    except KeyMissing:
        return False
    except NotFound, RequestRefused, CorruptFile:
        return None
    return True
