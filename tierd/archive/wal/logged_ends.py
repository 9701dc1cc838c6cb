"""What a reader of segments needs to say that newer records are in the write-ahead log. Blocking."""

import logging
from collections.abc import Sequence

from tierd.archive.wal.later_runs import LaterRuns
from tierd.base.errors import Archived, CorruptFile
from tierd.base.ids import PartitionId
from tierd.remote.errors import AccessRefused, RequestRefused
from tierd.remote.metadata.claims import OwnerClaim, list_claimed_epochs, read_claim
from tierd.remote.metadata.corrupt_read_retry import retry_if_corrupt
from tierd.remote.metadata.json_document import NewerFormat
from tierd.remote.object_keys import WAL_START, WalKey, WalRecordKey
from tierd.remote.store_factory import Bucket

log = logging.getLogger(__name__)

WAL_ADVICE = "`tierd restore` and `tierd replay` include them, and `tierd copy --roll` uploads them as segments"


def has_wal_keys(bucket: Bucket) -> bool:
    """Look for the record and the objects with one request. Raise RemoteUnavailable."""
    listed = bucket.store.list(bucket.keys.wal_folder.removesuffix("/"))
    return any(isinstance(bucket.keys.parse(info.key), WalKey | WalRecordKey) for info in listed)


def expects_wal(claims: Sequence[OwnerClaim]) -> bool:
    return any(claim.writes_wal or claim.wal_last not in (None, WAL_START) for claim in claims)


def read_last_run(bucket: Bucket) -> list[OwnerClaim]:
    """Return the newest claim that is not a fence, if there is one. Raise RemoteUnavailable or NewerFormat."""
    for epoch in reversed(list_claimed_epochs(bucket.store, bucket.keys)):
        claim = read_intact_claim(bucket, epoch)
        if claim is not None and (claim.topics or claim.wal_last is not None):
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


def _is_wal_claimed(bucket: Bucket) -> bool:
    return expects_wal(read_last_run(bucket))


def read_logged_ends(bucket: Bucket, claims: Sequence[OwnerClaim]) -> dict[PartitionId, int]:
    """Return the end offset of each partition that has undeleted records. Raise RemoteUnavailable.

    An unreadable WAL only causes a warning, because the segments do not depend on it.
    """
    from tierd.archive.wal.tail import read_wal_tail  # most buckets have no WAL

    try:
        tail = read_wal_tail(bucket, claims)
    except (Archived, CorruptFile, RequestRefused, AccessRefused) as error:
        log.warning("cannot read the write-ahead log, which may have newer records: %s", error)
        return {}
    if tail.has_unknown_end:
        log.warning("the end of the write-ahead log is missing or corrupt; run `tierd verify`")
    later = LaterRuns(claims, tail.state_position.epoch)
    ends = {}
    for part, state in tail.state.items():
        end = min(state.logged_end, later.find_first_append(part))
        if end > state.log_start:
            ends[part] = end
    return ends
