"""Tells whether a bucket has a write-ahead log (WAL), or should have one. Blocking.

Most buckets have none, so this takes few requests and does not import the WAL's formats. An empty listing alone is not
enough: if a claim shows that a run has written or found a WAL, its absence is a loss that a reader must report.
"""

import logging
from collections.abc import Iterator, Sequence

from tierd.base.errors import CorruptFile
from tierd.remote.errors import AccessRefused, RequestTimedOut
from tierd.remote.metadata.claims import OwnerClaim, list_claimed_epochs, read_claim
from tierd.remote.metadata.corrupt_read_retry import retry_if_corrupt
from tierd.remote.metadata.json_document import NewerFormat
from tierd.remote.object_keys import WAL_START, WalKey, WalRecordKey
from tierd.remote.store import ObjectInfo
from tierd.remote.store_factory import Bucket

log = logging.getLogger(__name__)


def has_wal(bucket: Bucket) -> bool:
    """Return whether the bucket has a WAL or should have one.

    If a policy denies access, and nothing that is readable names a WAL, only warn.
    """
    denial = None
    for check in (has_wal_keys, _is_wal_claimed):
        try:
            if check(bucket):
                return True
        except AccessRefused as error:
            if not error.denied:
                raise
            denial = error
    if denial is not None:
        log.warning("cannot tell whether the bucket has newer records in a write-ahead log: %s", denial)
    return False


def has_wal_keys(bucket: Bucket) -> bool:
    """Look for the WAL record and the objects with one request. Raise RemoteUnavailable."""
    listed = list_wal_keys(bucket, bucket.keys.wal_folder.removesuffix("/"))
    return any(isinstance(bucket.keys.parse(info.key), WalKey | WalRecordKey) for info in listed)


def list_wal_keys(bucket: Bucket, prefix: str, start_after: str | None = None) -> Iterator[ObjectInfo]:
    """List a *prefix* that includes the WAL's folder. Raise RemoteUnavailable."""
    try:
        yield from bucket.store.list(prefix, start_after=start_after)
    except RequestTimedOut as error:
        raise RequestTimedOut(
            f"{error}; if other requests work, the WAL's delete markers may slow down this listing: raise "
            "remote.request.timeout.ms, and remove them (docs/bucket/protection.md)"
        ) from error


def expects_wal(claims: Sequence[OwnerClaim]) -> bool:
    """Return whether the run of any of *claims* writes a WAL, or has found objects of one."""
    return any(claim.writes_wal or claim.wal_last not in (None, WAL_START) for claim in claims)


def read_last_run(bucket: Bucket) -> list[OwnerClaim]:
    """Return the newest claim that is not a fence, if there is one. Raise RemoteUnavailable or NewerFormat."""
    for epoch in reversed(list_claimed_epochs(bucket.store, bucket.keys)):
        claim = read_intact_claim(bucket, epoch)
        if claim is not None and not claim.is_fence:
            return [claim]
    return []


def read_intact_claim(bucket: Bucket, epoch: int) -> OwnerClaim | None:
    """A corrupt claim is skipped, as it is for segments. The scan of the bucket reports it."""
    try:
        return retry_if_corrupt(lambda: read_claim(bucket.store, bucket.keys, epoch))
    except NewerFormat:
        raise
    except CorruptFile:
        return None


def _is_wal_claimed(bucket: Bucket) -> bool:
    return expects_wal(read_last_run(bucket))
