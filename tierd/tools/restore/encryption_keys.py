"""Checks that a restore has its encryption keys before it writes anything. Blocking."""

from contextlib import suppress

from tierd.archive.segments.segment_objects import SegmentObjects
from tierd.base.errors import CorruptFile
from tierd.remote.errors import KeyMissing, NotFound, ObjectArchived
from tierd.remote.store_factory import Bucket
from tierd.tools.restore.plan import RestorePlan


def check_keys(bucket: Bucket, plan: RestorePlan) -> None:
    """Raise KeyMissing if a key of the planned segments is not configured, or does not decrypt one that is tried.

    Raises RemoteUnavailable.
    """
    by_key = {key_id: segment for part in plan.partitions for key_id, segment in part.prefixes.sample_keys().items()}
    if missing := sorted(by_key.keys() - bucket.ring.ids):
        raise KeyMissing(
            f"{plan.url} has segments whose encryption key is not configured: {', '.join(map(repr, missing))}. Pass "
            "each key with -c FILE or --set remote.encryption.key.files=DIR/KEY_ID.pem; the file name is the key id"
        )
    for segment in by_key.values():
        with suppress(NotFound, CorruptFile, ObjectArchived):  # the download reports these
            SegmentObjects(bucket, segment).decoder()
